"""Read the output of ``onenth explain -o json``."""

from __future__ import annotations

import msgspec

from agent.failover.port_level import PortLevel
from agent.inspect.connections import Connection
from agent.inspect.explain_target import ServiceDestination, TargetWithoutRules
from agent.inspect.findings import Finding
from agent.inspect.reachability import Reachability
from agent.inspect.sender import Sender
from agent.plugin.reports.answers import (
    CommandOutput,
    InvalidAnswerError,
    check_endpoints,
    check_probabilities,
    decode_json,
)
from agent.plugin.reports.lines import shortened
from agent.state.addresses import parse_ip
from agent.state.model import Algorithm, Family
from agent.trace.result import Trace


class NodeTrace(msgspec.Struct, frozen=True, tag="trace"):
    """The fields of a node's ``Explanation`` that the plugin reads."""

    destination: ServiceDestination
    sender: Sender
    result: Reachability
    has_rules: bool
    trace: Trace
    hints: tuple[str, ...] = ()
    faults: tuple[Finding, ...] = ()
    failover: PortLevel | None = None
    algorithm: Algorithm = Algorithm.RANDOM
    connections: tuple[Connection, ...] = ()
    deciders: tuple[str, ...] = ()
    has_listener: bool = False
    passes_other_sources: bool = False

    def __post_init__(self) -> None:
        """Reject a trace that no agent prints."""
        if not self.trace.outcomes:
            raise ValueError("the trace has no outcome")
        if not all(table.paths for table in self.trace.tables):
            raise ValueError("a table of the trace has no path")
        if parse_ip(self.sender.source) != (self.family, self.sender.source):
            raise ValueError("invalid source")
        check_endpoints(outcome.endpoint for outcome in self.trace.outcomes)
        check_probabilities(outcome.probability for outcome in self.trace.outcomes)

    @property
    def family(self) -> Family:
        """The IP family of the packet."""
        return Family.of(self.sender.source)

    @property
    def key(self) -> tuple[Family, str, int, str]:
        """Family, address, port and protocol, which identify its destination on all nodes."""
        return destination_key(self.family, self.destination)

    @property
    def has_cilium(self) -> bool:
        """Whether Cilium translates the packet. All other ``deciders`` are queues."""
        return len(self.deciders) > len(self.trace.queues)

    @property
    def kernel_faults(self) -> dict[str, str]:
        """The remedy of each kernel setting and missing route that stops the packet."""
        return {
            shortened(fault.text): shortened(f"should be: {fault.expected}")
            for fault in self.faults
        }


def destination_key(family: Family, where: ServiceDestination) -> tuple[Family, str, int, str]:
    """Return the ``key`` that a trace to a destination has."""
    return family, where.address, where.port, where.protocol


class NodeTraces(msgspec.Struct, frozen=True):
    """The answer of a node. Without traces, ``message`` says why; otherwise it is a warning."""

    traces: list[NodeTrace]
    message: str = ""


def decode_traces(output: CommandOutput) -> NodeTraces:
    """Return the answer of a node, also for a Service without rules. Raises InvalidAnswerError."""
    results = decode_json(output, list[NodeTrace | TargetWithoutRules])
    if not results:
        raise InvalidAnswerError("the answer is invalid: it has no trace")
    if isinstance(first := results[0], TargetWithoutRules):
        text = first.message
        for hint in first.hints:
            text += f" {hint}" if text.endswith("?") else f". {hint}"
        return NodeTraces([], shortened(text))
    return NodeTraces([each for each in results if isinstance(each, NodeTrace)], output.message)
