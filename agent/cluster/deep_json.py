"""Decodes JSON that may be nested more deeply than Python can follow.

kube-apiserver accepts 10,000 levels in ``metadata.managedFields``, from anyone who may write the
object. Python's decoders recurse, also through a field that they skip, and raise RecursionError.
From Python 3.12 on, no setting raises that limit.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable

    import msgspec

T = TypeVar("T")

#: Levels that are kept. In a list, the deepest field that onenth reads is at level 8.
_MAX_DEPTH = 32
_TOKEN = re.compile(rb'"[^"]*"|(?P<open>[\[{])|(?P<close>[\]}])')


def decode_json(decode: Callable[[bytes], T], text: bytes | bytearray | msgspec.Raw) -> T:
    """Return ``decode(text)``. If the text is too deep for that, its deepest values become null.

    Raises:
        ValueError: as ``decode`` raises it for an invalid text.
    """
    whole = bytes(text)
    try:
        return decode(whole)
    except RecursionError:
        return decode(_without_deep_values(whole))


def _without_deep_values(text: bytes) -> bytes:
    """Replace each object and array below ``_MAX_DEPTH`` with null."""
    # Without escaped quotes, each string ends at the next quote. Positions stay the same.
    unescaped = text.replace(b"\\\\", b"__").replace(b'\\"', b"__")
    parts = []
    depth = start = 0
    for token in _TOKEN.finditer(unescaped):
        if token.lastgroup == "open":
            depth += 1
            if depth == _MAX_DEPTH + 1:
                parts.append(text[start : token.start()])
        elif token.lastgroup == "close":
            depth -= 1
            if depth == _MAX_DEPTH:
                start = token.end()
    parts.append(text[start:] if depth <= _MAX_DEPTH else b"")
    return b"null".join(parts)
