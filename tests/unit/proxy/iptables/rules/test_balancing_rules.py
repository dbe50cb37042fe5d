"""Test that the probabilities in a KUBE-SVC chain spread connections evenly over the endpoints.

The chain has one rule per endpoint. The kernel tries them in order, so each rule's probability
applies only to the connections that the earlier rules didn't match.
"""

from fractions import Fraction

import pytest

from tests.unit.proxy.iptables.cascade import cascade


def balancing_rules(count: int) -> tuple[str, ...]:
    """Return the rules for ``count`` endpoints, each cut off before its jump target's name."""
    return tuple(text.partition("KUBE-SEP-")[0] for text in cascade(count))


def probability(text: str) -> Fraction:
    """Return a rule's ``--probability``, or 1 if the rule is unconditional."""
    written = text.partition("--probability ")[2].partition(" -j")[0]
    return Fraction(written or 1)


def probabilities(count: int) -> list[Fraction]:
    return list(map(probability, balancing_rules(count)))


def traffic_shares(probabilities: list[Fraction]) -> list[Fraction]:
    """Return the fraction of all connections that each rule matches when tried in order."""
    left, fractions = Fraction(1), []
    for probability in probabilities:
        fractions.append(left * probability)
        left *= 1 - probability
    return fractions


@pytest.mark.parametrize(
    ("count", "texts"),
    [
        (0, ()),
        (1, ("-j ",)),
        (2, ("-m statistic --mode random --probability 0.5000000000 -j ", "-j ")),
        (
            4,
            (
                "-m statistic --mode random --probability 0.2500000000 -j ",
                "-m statistic --mode random --probability 0.3333333333 -j ",
                "-m statistic --mode random --probability 0.5000000000 -j ",
                "-j ",
            ),
        ),
    ],
)
def test_probabilities_have_ten_decimals_and_the_last_rule_has_none(
    count: int, texts: tuple[str, ...]
) -> None:
    assert balancing_rules(count) == texts


def test_each_endpoint_gets_exactly_one_nth() -> None:
    """Rule i of n (counting from 0) has probability 1/(n-i), rounded to ten decimals.

    Ignoring the rounding, (n-i)/n of the connections reach rule i, so it matches 1/n of the total.
    """
    half = Fraction(1, 2 * 10**10)
    for n in (1, 2, 3, 7, 100, 999, 1000):
        for index, written in enumerate(probabilities(n)):
            assert abs(written - Fraction(1, n - index)) <= half
        assert (
            traffic_shares([Fraction(1, left) for left in range(n, 0, -1)]) == [Fraction(1, n)] * n
        )


@pytest.mark.parametrize("count", [3, 319, 320, 400, 1000])
def test_ten_decimals_keep_the_shares_even(count: int) -> None:
    """Each rule has a distinct probability, and each share is within 0.002% of the ideal one.

    Five decimals wouldn't be enough: 1/319 and 1/320 both round to 0.00313.
    """
    values = probabilities(count)

    assert len(set(values)) == len(values)
    assert all(abs(share * count - 1) < Fraction(2, 100_000) for share in traffic_shares(values))


def test_rounding_in_the_kernel_keeps_the_shares_even() -> None:
    """The kernel stores probabilities as multiples of 2^-31, which skews shares by under 0.1%."""
    step = Fraction(1, 2**31)
    kept = [round(probability / step) * step for probability in probabilities(1000)]

    assert all(abs(share * 1000 - 1) < Fraction(1, 1000) for share in traffic_shares(kept))
