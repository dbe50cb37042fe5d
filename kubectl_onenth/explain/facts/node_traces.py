"""Decode and validate the ``onenth explain -o json`` output that the plugin gets from each node.

The output is a list of *traces*, each the simulated path of a packet through the node's rules.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from agent.diagnostics.checks.explain_target import ServiceDestination, TargetWithoutRules
from agent.diagnostics.commands.explanation import Explanation
from agent.state.addresses import parse_ip
from agent.state.model import Family
from agent.text import truncate
from kubectl_onenth.reports.responses import (
    CommandOutput,
    InvalidResponseError,
    NoResponse,
    check_endpoints,
    check_probabilities,
    decode_json,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from agent.diagnostics.checks.connections import Connection

#: IP family, address, port and protocol.
DestinationKey = tuple[Family, str, int, str]


class NodeTrace(Explanation, frozen=True, tag="trace"):
    """A trace received from a node. It is validated because the node could be compromised."""

    def __post_init__(self) -> None:
        """Raise ValueError if the trace is malformed and can't have come from a genuine agent."""
        if not self.trace.outcomes:
            raise ValueError("the trace has no outcome")
        if not all(table.paths for table in self.trace.tables):
            raise ValueError("a table in the trace has no path")
        if parse_ip(self.sender.source) != (self.family, self.sender.source):
            raise ValueError("invalid source")
        check_endpoints(self.trace.endpoints)
        check_probabilities(outcome.probability for outcome in self.trace.outcomes)

    @property
    def key(self) -> DestinationKey:
        """A key for matching this trace with other nodes' traces to the same destination."""
        return destination_key(self.family, self.destination)

    @property
    def ejected(self) -> Sequence[str]:
        """The endpoint IPs taken out of rotation because their nodes are unreachable."""
        return self.failover.ejected if self.failover else ()

    @property
    def kernel_faults(self) -> dict[str, str]:
        """Map each sysctl, route or tunnel problem that breaks connections to a suggested fix."""
        return {
            truncate(fault.text): truncate(f"should be: {fault.expected}") for fault in self.faults
        }


def destination_key(family: Family, destination: ServiceDestination) -> DestinationKey:
    """Return the ``NodeTrace.key`` of any trace to ``destination``."""
    return family, destination.address, destination.port, destination.protocol


def service_of(destination: ServiceDestination) -> str:
    """Return the Service (``namespace/name``) that owns a destination, or "" if none is known."""
    return destination.service.partition(":")[0]


class NodeTraces(msgspec.Struct, frozen=True):
    """One node's response to ``onenth explain``.

    ``message`` holds any warning that the command printed to stderr or, if ``traces`` is empty, the
    reason why there are no traces. In that case, ``hints`` may suggest similar Service names.
    """

    traces: list[NodeTrace]
    message: str = ""
    hints: tuple[str, ...] = ()


def decode_traces(output: CommandOutput) -> NodeTraces:
    """Decode a node's output. A node with no rules for the Service or address yields no traces.

    Raises:
        InvalidResponseError: The command failed or its output is malformed.
    """
    results = decode_json(output, list[NodeTrace | TargetWithoutRules])
    if not results:
        raise InvalidResponseError("invalid response: it has no trace")

    first = results[0]
    if isinstance(first, TargetWithoutRules):
        return NodeTraces([], truncate(first.message), tuple(map(truncate, first.hints)))
    return NodeTraces(
        [result for result in results if isinstance(result, NodeTrace)], output.message
    )


def traces_of(response: NodeTraces | NoResponse) -> list[NodeTrace]:
    """Return the traces in a node's response, or an empty list for ``NoResponse``."""
    return [] if isinstance(response, NoResponse) else response.traces


def connections_of(response: NodeTraces | NoResponse) -> list[Connection]:
    """Return the results of the real connection attempts and DNS queries that a node made."""
    connections: list[Connection] = []
    for trace in traces_of(response):
        connections += trace.connections
    return connections
