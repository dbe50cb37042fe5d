"""Format Kubernetes labels for messages and API queries."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Mapping


def labels_text(labels: Mapping[str, str]) -> str:
    """Format labels as a selector sorted by key, such as ``app=web,tier=front``."""
    return ",".join(f"{key}={value}" for key, value in sorted(labels.items()))
