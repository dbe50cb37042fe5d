"""Tests for converting ``-m statistic --probability`` values.

The kernel stores a probability as a whole number of *steps* of 2^-31. A rule that picks one of n
endpoints has a probability of 1/n, so the endpoint count can be recovered from the steps.
"""

import pytest

from agent.errors import ParseError
from agent.proxy.iptables.syntax.probability import denominator


@pytest.mark.parametrize("count", [1, 2, 3, 10, 1000, 40_000, 46_340])
def test_endpoint_count_is_recovered_from_a_probability(count: int) -> None:
    """The counts stop at 46,340. Above that, 1/n and 1/(n + 1) are less than one step apart."""
    assert denominator(f"{1 / count:.10f}") == count


def test_probability_that_is_not_one_nth_has_no_endpoint_count() -> None:
    """No whole number n has 1/n = 0.4, so the count is reported as 0."""
    assert denominator("0.4") == 0


def test_endpoint_count_tolerates_a_rounding_error_of_one_step() -> None:
    """Values within one step of 2^30 (a probability of 1/2) are read as two endpoints."""
    steps = [2**30 + off for off in (-2, -1, 0, 1, 2)]

    assert [denominator(f"{step / 2**31:.11f}") for step in steps] == [0, 2, 2, 2, 0]


def test_probability_of_zero_has_no_endpoint_count() -> None:
    assert denominator("0.00000000000") == 0


@pytest.mark.parametrize("text", ["-0.1", "1.0000001", "1.5", "nan", "half", ""])
def test_invalid_probability_is_an_error(text: str) -> None:
    with pytest.raises(ParseError) as caught:
        denominator(text)
    assert str(caught.value) == f"{text!r} is not a probability"
