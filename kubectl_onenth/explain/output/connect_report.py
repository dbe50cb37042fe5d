"""The report section on the real connections that ``kubectl onenth explain --connect`` makes."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

import msgspec

from agent.text import pluralize
from kubectl_onenth.explain.facts.attempts import Attempt
from kubectl_onenth.reports.lines import Line, paragraph
from kubectl_onenth.reports.responses import successful_responses

if TYPE_CHECKING:
    from collections.abc import Iterator

    from kubectl_onenth.explain.facts.model import Facts


class ConnectReport(msgspec.Struct, frozen=True):
    """The results of connecting from a sample of the nodes to a sample of the endpoints.

    ``nodes`` and ``endpoints`` are the totals that the samples were drawn from.
    """

    attempts: list[Attempt]
    nodes: int
    endpoints: int

    def lines(self, *, wide: bool) -> Iterator[Line]:
        """Yield a summary that counts the attempts by result. ``wide`` also lists each attempt."""
        if not self.attempts:
            if self.endpoints:
                yield Line("No connection to an endpoint gave a usable result")
            else:
                yield Line("No connection was opened: there is no endpoint to try")
            return

        tried_nodes = {attempt.node for attempt in self.attempts}
        tried_endpoints = {attempt.connection.probe for attempt in self.attempts}
        nodes = _format_sample_size(len(tried_nodes), self.nodes, "node")
        endpoints = _format_sample_size(len(tried_endpoints), self.endpoints, "endpoint")
        yield Line(f"Connections from {nodes} to {endpoints}", "bold")

        results = Counter(attempt.connection.result.value for attempt in self.attempts)
        yield Line("  " + ", ".join(f"{result}: {count}" for result, count in results.items()))
        if wide:
            for attempt in self.attempts:
                result = attempt.connection.result.value
                yield from paragraph(f"{attempt.node} to {attempt.label}: {result}", 2)


def connect_report(facts: Facts) -> ConnectReport | None:
    """Build the section, or return None if ``--connect`` wasn't given.

    Also returns None if no onenth agent could be queried on the client-side nodes: those whose
    Service rules handle the connection being explained.
    """
    connections = facts.connections
    if not (connections.is_requested and successful_responses(facts.client_responses)):
        return None
    nodes = {node for node, _ in connections.responses}.union(facts.client_responses)
    return ConnectReport(connections.attempts, len(nodes), connections.endpoint_count)


def _format_sample_size(count: int, total: int, noun: str) -> str:
    return f"{count} of {pluralize(total, noun)}" if count < total else pluralize(count, noun)
