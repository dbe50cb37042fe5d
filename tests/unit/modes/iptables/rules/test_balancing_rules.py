from __future__ import annotations

from fractions import Fraction

import pytest

from tests.support.cascade import cascade


def shares(count: int) -> tuple[str, ...]:
    """The rules for so many endpoints, without the names of their chains."""
    return tuple(text.partition("KUBE-SEP-")[0] for text in cascade(count))


def probability(text: str) -> Fraction:
    """The probability as it stands in the text of a rule; 1 for a rule without one."""
    written = text.partition("--probability ")[2].partition(" -j")[0]
    return Fraction(written or 1)


def probabilities(count: int) -> list[Fraction]:
    return list(map(probability, shares(count)))


def taken(probabilities: list[Fraction]) -> list[Fraction]:
    """How many of all connections each rule takes."""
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
    assert shares(count) == texts


def test_each_endpoint_gets_exactly_one_nth() -> None:
    """Rule i of n says 1/(n-i), which multiplies out to 1/n each."""
    half = Fraction(1, 2 * 10**10)
    for n in (1, 2, 3, 7, 100, 999, 1000):
        for index, written in enumerate(probabilities(n)):
            assert abs(written - Fraction(1, n - index)) <= half
        assert taken([Fraction(1, left) for left in range(n, 0, -1)]) == [Fraction(1, n)] * n


@pytest.mark.parametrize("count", [3, 319, 320, 400, 1000])
def test_ten_decimals_keep_the_shares_even(count: int) -> None:
    """Five decimals repeat from 319 endpoints on; ten keep shares within 0.002 %."""
    values = probabilities(count)

    assert len(set(values)) == len(values)
    assert all(abs(share * count - 1) < Fraction(2, 100_000) for share in taken(values))


def test_rounding_in_the_kernel_keeps_the_shares_even() -> None:
    """Rounded to a multiple of 2^-31, shares stay within 0.1 % for 1000 endpoints."""
    step = Fraction(1, 2**31)
    kept = [round(probability / step) * step for probability in probabilities(1000)]

    assert all(abs(share * 1000 - 1) < Fraction(1, 1000) for share in taken(kept))
