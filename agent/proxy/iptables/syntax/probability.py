"""Convert ``-m statistic --probability`` values, which the kernel stores in units of 2^-31."""

import functools

from agent.errors import ParseError

#: The number of units that represents a probability of 1.
_UNITS = 2**31


@functools.lru_cache(maxsize=4096)
def denominator(text: str) -> int:
    """Return the integer n for which a probability such as ``0.5`` is 1/n, or 0 if there is none.

    A difference of one unit is tolerated because the value is rounded twice: to ten decimal places
    in the rule, and then to a whole number of units.

    Raises:
        ParseError: ``text`` is not a number between 0 and 1.
    """
    try:
        probability = float(text)
    except ValueError:
        probability = -1.0
    if not 0 <= probability <= 1:
        raise ParseError(f"{text!r} is not a probability")
    units = round(probability * _UNITS)
    if not units:
        return 0
    one_in = round(_UNITS / units)
    return one_in if abs(_UNITS / one_in - units) <= 1 else 0
