"""Find mistakes in YAML that people write, which PyYAML overlooks or describes poorly."""

import re
from typing import Any

import yaml

#: Maps a pattern for the start of a line to what is wrong with that line.
_TYPING_MISTAKES = {
    r" *\t": "is indented with a tab; use spaces",
    r"[^#]*\u00a0": "has a no-break space; replace it with an ordinary one",
    r"```": "is a Markdown code fence; remove it",
    r"\s*//": "is a comment, which must start with #",
    r".*\\u[dD][89abAB]": "has an escaped surrogate pair; write the character itself",
}


class UniqueKeyLoader(getattr(yaml, "CSafeLoader", yaml.SafeLoader)):  # type: ignore[misc]
    """A safe loader that notices duplicate keys, of which PyYAML silently keeps the last."""

    def on_duplicate(self, key: yaml.Node) -> None:
        """Handle a key that its mapping already has. Overriding a merged key doesn't count."""
        raise NotImplementedError

    def flatten_mapping(self, node: Any) -> None:
        """Check a mapping's own keys, and then add those that it merges with ``<<``."""
        # PyYAML comes back each time that the mapping is itself merged into another.
        if hasattr(node, "is_flat"):
            return
        node.is_flat = True
        names: set[str] = set()
        for key, _ in node.value:
            name = str(key.value)
            if name in names:
                self.on_duplicate(key)
            names.add(name)
        super().flatten_mapping(node)


def typing_hint(data: bytes) -> str:
    """Describe a mistake that is invisible in an editor or that YAML's errors obscure, if any.

    The result is a suffix for an error message. It never quotes ``data``, which may be secret.
    """
    try:
        reader = yaml.reader.Reader(data)
    except yaml.reader.ReaderError:
        return " (the file has control characters or another encoding; save it as UTF-8 text)"
    text = reader.buffer.removeprefix("\ufeff")
    if text.lstrip().startswith(("{", "[")):
        text = text.expandtabs()  # JSON may be indented with tabs
    for number, line in enumerate(text.split("\n"), start=1):
        for pattern, mistake in _TYPING_MISTAKES.items():
            if re.match(pattern, line):
                return f" (line {number} {mistake})"
    return ""
