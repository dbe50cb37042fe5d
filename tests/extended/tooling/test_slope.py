"""Tests for the linear regression that the soak test uses to detect resource leaks.

``measure`` splits the readings into 20 blocks (of five readings here) and fits a line through the
block minimums. ``growth`` is the line's rise over the whole run, ``error`` is the margin of error
of that rise, and ``level`` is the mean of the minimums. A series is *flat* if growth plus error is
within a given tolerance.
"""

from __future__ import annotations

import pytest

from tests.long.soak.slope import BLOCKS, measure

POSITIONS = [float(position) for position in range(100)]


def test_a_straight_line_is_fitted_exactly() -> None:
    """The readings at positions 0 to 99 rise by 3 each, so ``growth`` is 3 * 99 = 297.

    The block minimums are at positions 0, 5, ..., 95. Those positions average 47.5, so ``level`` is
    the line's value at 47.5.
    """
    slope = measure(POSITIONS, [1000 + 3 * position for position in POSITIONS])
    assert slope.growth == pytest.approx(297)
    assert slope.error == pytest.approx(0, abs=1e-6)
    assert slope.level == pytest.approx(1000 + 3 * 47.5)
    assert slope.flat(298)
    assert not slope.flat(296)


def test_an_oscillating_value_is_flat() -> None:
    """The value swings between 5 and 9, but the minimum of every block is 5."""
    slope = measure(POSITIONS, [5.0, 9.0, 7.0, 7.0, 7.0] * BLOCKS)
    assert (slope.growth, slope.error, slope.level) == (0, 0, 5)
    assert slope.flat(0)


def test_a_slope_with_a_large_error_is_not_flat() -> None:
    """Blocks that alternate between 0 and 10 are too noisy to rule out a leak.

    The fitted line rises by only 1.49 over the run, which alone would be within a tolerance of 2.
    However, the margin of error is more than 5.
    """
    slope = measure(POSITIONS, ([0.0] * 5 + [10.0] * 5) * (BLOCKS // 2))
    assert slope.growth == pytest.approx(50 / 665 * 99 / 5)
    assert slope.error > 5
    assert not slope.flat(2)


def test_temporary_usage_is_not_growth() -> None:
    """Spikes, such as a subprocess's open pipes, are ignored even if most readings include them.

    A permanent increase of just 1 halfway through the run is still detected.
    """
    slope = measure(POSITIONS, [12.0, 12.0, 7.0, 12.0, 12.0] * BLOCKS)
    assert (slope.growth, slope.level) == (0, 7)
    leaking = measure(POSITIONS, [12.0 + position // 50 for position in POSITIONS])
    assert leaking.growth > 1
    assert not leaking.flat(0.5)


def test_too_few_readings_are_an_error() -> None:
    """Each of the 20 blocks needs at least one reading."""
    with pytest.raises(ValueError, match="19 readings"):
        measure(POSITIONS[:19], POSITIONS[:19])
