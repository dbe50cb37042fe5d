"""Merge the addresses and ports that the nodes refuse to serve, for ``status`` and ``verify``."""

from collections.abc import Iterable, Mapping

from agent.report.status.document import UnservedPart
from agent.text import abbreviate_list, truncate, unique
from kubectl_onenth.reports.cluster_report import NodeNote, group_notes


def merge_unserved(by_node: Mapping[str, Iterable[UnservedPart]]) -> tuple[str, list[NodeNote]]:
    """Return a clause for the verdict, or "" if everything is served, and a note for each part."""
    parts = [part for parts in by_node.values() for part in parts]
    names = unique(truncate(f"{part.subject} of {part.object}") for part in parts)
    notes = group_notes({node: map(str, parts) for node, parts in by_node.items()})
    return f"not served: {abbreviate_list(names)}" if names else "", notes
