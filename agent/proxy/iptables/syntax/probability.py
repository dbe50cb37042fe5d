"""Convert ``-m statistic --probability`` values, which the kernel stores in steps of 2^-31."""

import functools

from agent.errors import ParseError

#: The number of steps that represents a probability of 1.
_STEPS = 2**31


@functools.lru_cache(maxsize=4096)
def denominator(text: str) -> int:
    """Return the integer n for which a probability such as ``0.5`` is 1/n, or 0 if there is none.

    A difference of one step is tolerated because the value is rounded twice: to ten decimal places
    in the rule, and then to a whole number of steps.

    Raises:
        ParseError: ``text`` is not a number between 0 and 1.
    """
    try:
        probability = float(text)
    except ValueError:
        probability = -1.0
    if not 0 <= probability <= 1:
        raise ParseError(f"{text!r} is not a probability")
    steps = round(probability * _STEPS)
    if not steps:
        return 0
    one_in = round(_STEPS / steps)
    return one_in if abs(_STEPS / one_in - steps) <= 1 else 0
