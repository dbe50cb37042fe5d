"""Report ejected endpoints: those that onenth avoids because their node is unreachable.

Ejection hides the failure from clients, so the user might not notice it otherwise.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.text import abbreviate_list
from kubectl_onenth.explain.checks.conclusion import Conclusion, Severity

if TYPE_CHECKING:
    from collections.abc import Iterator

    from kubectl_onenth.explain.facts.model import Facts


def check(facts: Facts) -> Iterator[Conclusion]:
    """Yield one note listing the IPs ejected by the nodes that handle the client's connections."""
    ips: set[str] = set()
    for trace in facts.client_traces():
        ips.update(trace.ejected)
    if ips:
        yield Conclusion(
            f"ejected as unreachable: {abbreviate_list(sorted(ips))}", severity=Severity.NOTE
        )
