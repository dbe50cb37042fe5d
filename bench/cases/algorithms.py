"""Measure the CPU cost of the load-balancing algorithms, with up to 1,000 Services.

Each algorithm gets its own node, on which every Service uses it. The results cover a new TCP
connection, and replacing or removing one endpoint.
"""

import contextlib
import dataclasses
import io
from collections.abc import Iterator, Mapping

from agent import logs
from agent.proxy.config.settings import MODE_ALGORITHMS
from agent.proxy.state.model import Algorithm, FailoverLevel
from bench import limits
from bench.harness import changes
from bench.harness.figures import Figure
from bench.harness.scale import Scale
from bench.harness.variants import VariantNode, change_rounds, compared, connection_rounds

_SERVICES = 1000
_RANDOM, _ROUND_ROBIN, _SOURCE_HASH = Algorithm


def measure(scale: Scale) -> Iterator[Figure]:
    """In each proxy mode, compare ``random`` with every other algorithm that the mode supports."""
    logs.setup("json", stream=io.StringIO())
    scale = dataclasses.replace(scale, services=min(scale.services, _SERVICES))
    for mode in MODE_ALGORITHMS:
        size = f"{mode} mode, {scale.services} x {scale.endpoints}"
        yield from _connections(mode, scale, size)
        with contextlib.ExitStack() as stack:
            nodes = _new_nodes(stack, mode)
            for node in nodes.values():
                node.first_sync(scale.services, scale.endpoints)
            yield from _changes(nodes, scale, size)


def _new_nodes(stack: contextlib.ExitStack, mode: str) -> dict[Algorithm, VariantNode]:
    return {
        algorithm: VariantNode(stack, mode, FailoverLevel.NONE, algorithm)
        for algorithm in MODE_ALGORITHMS[mode]
    }


def _connections(mode: str, scale: Scale, size: str) -> Iterator[Figure]:
    rounds = connection_rounds(
        lambda stack: _new_nodes(stack, mode), services=scale.services, endpoints=scale.endpoints
    )
    for algorithm in MODE_ALGORITHMS[mode][1:]:
        yield compared(
            f"new connection, {size}",
            rounds,
            (algorithm, _RANDOM),
            limit=limits.ALGORITHM_CONNECTION,
            unit="us",
        )


def _changes(nodes: Mapping[Algorithm, VariantNode], scale: Scale, size: str) -> Iterator[Figure]:
    for kind in (changes.Endpoint, changes.RemovedEndpoint):
        name = f"one {kind.name}, {size}"
        rounds = change_rounds(nodes, kind(scale), scale.turns // 2)
        yield compared(name, rounds, (_ROUND_ROBIN, _RANDOM), limit=limits.ROUND_ROBIN_CHANGE)
        if _SOURCE_HASH in nodes:
            yield compared(name, rounds, (_SOURCE_HASH, _RANDOM), limit=None)
