"""Tests for choosing a Service's load balancing algorithm from its annotation or the default."""

import pytest

from agent.proxy.state.algorithms import AlgorithmPolicy, choose_algorithm
from agent.proxy.state.model import Algorithm

RANDOM, ROUND_ROBIN, SOURCE_HASH = Algorithm


def test_service_without_the_annotation_uses_the_configured_default() -> None:
    assert choose_algorithm(None, AlgorithmPolicy(ROUND_ROBIN)) == (ROUND_ROBIN, "")


@pytest.mark.parametrize("algorithm", Algorithm)
def test_annotation_takes_precedence(algorithm: Algorithm) -> None:
    choice = choose_algorithm(algorithm.value, AlgorithmPolicy(ROUND_ROBIN))
    assert choice == (algorithm, "")


def test_unknown_value_falls_back_to_random_regardless_of_the_default() -> None:
    algorithm, problem = choose_algorithm("lc", AlgorithmPolicy(ROUND_ROBIN))
    assert algorithm is RANDOM
    assert problem == (
        "annotation onenth.dev/algorithm has unknown value 'lc'; use random or round-robin or"
        " source-hash. Falling back to random"
    )


def test_algorithm_unsupported_by_the_proxy_mode_falls_back_to_random() -> None:
    policy = AlgorithmPolicy(supported=(RANDOM, ROUND_ROBIN))
    algorithm, problem = choose_algorithm("source-hash", policy)
    assert algorithm is RANDOM
    assert "source-hash requires nftables mode" in problem
