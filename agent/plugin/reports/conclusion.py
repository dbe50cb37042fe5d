"""What the plugin concludes from pods and from real connections, beyond the rules."""

from __future__ import annotations

import msgspec


class Conclusion(msgspec.Struct, frozen=True):
    """A reason why connections fail, in a phrase that can be the verdict.

    Attributes:
        notes: sentences with the evidence and the remedy.
        is_certain: False if clients can work nevertheless.
    """

    text: str
    notes: tuple[str, ...] = ()
    is_certain: bool = True
