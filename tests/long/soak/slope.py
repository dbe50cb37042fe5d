"""Detect a resource leak in a series of readings, using linear regression.

The readings are split into twenty consecutive blocks, and a line is fitted to the blocks' minimums.
A leak raises the minimum, but temporary buffers and pipes do not. Fitting every reading would give
too narrow a confidence interval: regression assumes independent samples, and consecutive memory
readings are correlated.
"""

import dataclasses
import itertools
import math
import statistics
from collections.abc import Sequence

BLOCKS = 20
#: 97.5% quantile of Student's t with ``BLOCKS - 2`` degrees of freedom.
_T = 2.101


@dataclasses.dataclass(frozen=True)
class Slope:
    """The estimated growth over a series of readings, in the same unit as the readings.

    Attributes:
        growth: How much the fitted line rises between the first and the last reading.
        error: Half the width of the 95% confidence interval for ``growth``.
        level: The typical value, computed as the mean of the block minimums.
    """

    growth: float
    error: float
    level: float

    def flat(self, tolerance: float) -> bool:
        """Return True if the growth is at most ``tolerance``, with 97.5% confidence."""
        return self.growth + self.error <= tolerance


def measure(places: Sequence[float], values: Sequence[float]) -> Slope:
    """Estimate how much ``values`` grow by fitting a line to their block minimums.

    Args:
        places: The x coordinate of each reading, in ascending order, such as the elapsed time or
            the number of reconnects so far.
        values: The readings, such as memory usage in bytes.

    Raises:
        ValueError: There are fewer than ``BLOCKS`` readings.
    """
    if len(values) < BLOCKS:
        raise ValueError(f"{len(values)} readings; {BLOCKS} are needed")
    edges = [round(i * len(values) / BLOCKS) for i in range(BLOCKS + 1)]
    blocks = [slice(a, b) for a, b in itertools.pairwise(edges)]
    x = [statistics.fmean(places[block]) for block in blocks]
    y = [float(min(values[block])) for block in blocks]
    slope, intercept = statistics.linear_regression(x, y)
    squared_residuals = sum((b - intercept - slope * a) ** 2 for a, b in zip(x, y, strict=True))
    mean_x = statistics.fmean(x)
    spread = sum((a - mean_x) ** 2 for a in x)
    error = _T * math.sqrt(squared_residuals / (BLOCKS - 2) / spread)
    span = places[-1] - places[0]
    return Slope(slope * span, error * span, statistics.fmean(y))
