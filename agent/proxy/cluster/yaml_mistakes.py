"""Find mistakes in YAML that people write, which PyYAML overlooks or describes poorly."""

from typing import Any

import yaml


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
