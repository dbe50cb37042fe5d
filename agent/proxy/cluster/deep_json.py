"""Decode JSON that may be nested deeply enough to exceed Python's recursion limit.

kube-apiserver accepts 10,000 levels of nesting in ``metadata.managedFields`` from anyone who can
write the object. Python's JSON decoders recurse even into fields that they skip, and so raise
RecursionError. The limit for C code depends on the size of the thread's stack.
"""

import re
from collections.abc import Callable

import msgspec

#: Nesting levels to keep. The deepest field that onenth reads is at level 8 of a list response.
_MAX_DEPTH = 32
_TOKEN = re.compile(rb'"[^"]*"|(?P<open>[\[{])|(?P<close>[\]}])')


def decode_json[T](decode: Callable[[bytes], T], text: bytes | bytearray | msgspec.Raw) -> T:
    """Return ``decode(text)``. On RecursionError, retry with deeply nested values set to null.

    Raises:
        ValueError: ``decode`` rejected the input.
    """
    data = bytes(text)
    try:
        return decode(data)
    except RecursionError:
        return decode(_without_deep_values(data))


def _without_deep_values(text: bytes) -> bytes:
    """Replace each object and array nested deeper than ``_MAX_DEPTH`` with null."""
    # Replace the escapes \\ and \" with two underscores, so that every JSON string ends at the next
    # quote. The length stays the same, so offsets in ``masked`` are also valid in ``text``.
    masked = text.replace(b"\\\\", b"__").replace(b'\\"', b"__")

    # Collect the stretches of text between the values that are too deep.
    parts = []
    depth = start = 0
    for token in _TOKEN.finditer(masked):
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
