"""Read the output of ``onenth explain -o json``."""

from __future__ import annotations

import functools
import re
from fractions import Fraction
from typing import Any

import msgspec

from agent.failover.port_level import PortLevel
from agent.inspect.explain_target import ServiceDestination
from agent.inspect.reachability import Reachability
from agent.inspect.sender import Sender
from agent.plugin.reports.answers import (
    CommandOutput,
    InvalidAnswerError,
    check_endpoints,
    decode_json,
)
from agent.plugin.reports.lines import shortened
from agent.state.model import Algorithm, Family
from agent.trace.result import Condition, Outcome, Step, TableTrace, Trace

#: The beginning of the error for a Service without rules.
_NO_RULE = "no rule contains"
#: A hint about a kernel setting or a missing route. The bounds limit backtracking.
_KERNEL_FAULT = re.compile(r"But (?P<fault>.{1,500}) \((?P<remedy>should be: .{1,500})\)")


class _Table(msgspec.Struct, frozen=True):
    """A ``TableTrace``. Steps and conditions have no tag, so msgspec cannot decode their union."""

    table: str
    hook: str
    paths: list[tuple[list[dict[str, Any]], Fraction]]

    def decoded(self) -> TableTrace:
        paths = [(tuple(map(_step, steps)), probability) for steps, probability in self.paths]
        return TableTrace(self.table, self.hook, paths)


def _step(fields: dict[str, Any]) -> Step | Condition:
    if "rule" in fields:
        return msgspec.convert(fields, Step)
    return msgspec.convert(fields, Condition)


class _Trace(msgspec.Struct, frozen=True):
    tables: list[_Table]
    outcomes: list[Outcome]


class NodeTrace(msgspec.Struct, frozen=True, dict=True):
    """The fields of a node's ``Explanation`` that the plugin reads."""

    destination: ServiceDestination
    sender: Sender
    result: Reachability
    has_rules: bool
    encoded_trace: _Trace = msgspec.field(name="trace")
    hints: tuple[str, ...] = ()
    failover: PortLevel | None = None
    algorithm: Algorithm = Algorithm.RANDOM

    def __post_init__(self) -> None:
        """Decode the trace at once, so that an invalid one invalidates the answer."""
        if not self.trace.outcomes:
            raise ValueError("the trace has no outcome")
        check_endpoints(outcome.endpoint for outcome in self.trace.outcomes)

    @functools.cached_property
    def trace(self) -> Trace:
        """The paths of the packet."""
        tables = [table.decoded() for table in self.encoded_trace.tables if table.paths]
        return Trace(tables, self.encoded_trace.outcomes)

    @property
    def family(self) -> Family:
        """The IP family of the packet."""
        return Family.of(self.sender.source)

    @property
    def kernel_faults(self) -> dict[str, str]:
        """The remedy of each kernel setting and missing route that stops the packet."""
        matches = filter(None, map(_KERNEL_FAULT.fullmatch, self.hints))
        return {shortened(match["fault"]): shortened(match["remedy"]) for match in matches}

    @property
    def other_hints(self) -> list[str]:
        """The hints that are not about the kernel."""
        return [shortened(hint) for hint in self.hints if not _KERNEL_FAULT.fullmatch(hint)]


class NodeTraces(msgspec.Struct, frozen=True):
    """The answer of a node. Without traces, ``message`` says why; otherwise it is a warning."""

    traces: list[NodeTrace]
    message: str = ""


def decode_traces(output: CommandOutput) -> NodeTraces:
    """Return the answer of a node, also for a Service without rules. Raises InvalidAnswerError."""
    if output.exit_code == 1 and not output.stdout and _NO_RULE in output.message:
        _, start, rest = output.message.partition(_NO_RULE)
        return NodeTraces([], start + rest)
    traces = decode_json(output, list[NodeTrace])
    if not traces:
        raise InvalidAnswerError("the answer is invalid: it has no trace")
    return NodeTraces(traces, output.message)
