"""``onenth explain``: simulate a packet's path through the node's rules, and print the result.

The simulation is called a *trace*. It has one or more *outcomes*, such as reaching a particular
endpoint or being dropped. ``agent.diagnostics.commands.explain`` does the tracing, and returns one
``Explanation`` per packet. This module has the options and the output formatting.
"""

from __future__ import annotations

import sys
from fractions import Fraction
from typing import TYPE_CHECKING, Any

import click
import msgspec

from agent.cli.common import (
    DESIRED_STATE_SETTINGS,
    EXIT_FINDINGS,
    EXIT_OK,
    EXIT_USAGE,
    Failure,
    output_option,
    print_notes,
    print_result,
)
from agent.cli.node_settings import resolve_node_config
from agent.cli.rule_source_options import rule_source_options
from agent.config.click_options import default_config
from agent.config.loader import settings_options
from agent.diagnostics.checks.connections import MAX_ENDPOINTS, Connection, ConnectTarget
from agent.diagnostics.checks.explain_target import (
    PROTOCOLS,
    TargetError,
    TargetWithoutRules,
    parse_target,
)
from agent.diagnostics.checks.sender import Origin, SenderError
from agent.diagnostics.commands.actual_state import RuleSource, read_actual
from agent.diagnostics.commands.explain import explain_packet, explain_until_stable
from agent.diagnostics.commands.explanation import ExplainQuery, Explanation
from agent.diagnostics.trace.result import PathEnd, Trace
from agent.diagnostics.trace.text import MAX_SHOWN, outcome_text, trace_text
from agent.errors import InspectionError, KernelError
from agent.state.model import Algorithm
from agent.text import pluralize, probability_text, wrap_paragraph

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from agent.config.loader import LoadedConfig

#: If no problem was found, the output ends with one of these three notes on what wasn't checked.
_NEVER_CHECKED = "Not checked: NetworkPolicies, DNS, the MTU, and responses (no request was sent)."
_ONLY_RULES_CHECKED = "Only rules and settings were checked; --connect also tries the endpoints."
_ONLY_FILE_CHECKED = "Only rules were checked; on the node, --connect also tries the endpoints."
_CILIUM = (
    "Cilium handles cluster IPs for pods, so their connections bypass these rules, get no"
    " failover, and don't appear in top"
)
_REMOTE_FAILURE = (
    "Pods may still be able to connect: a NetworkPolicy can deny this node but allow its pods."
    " `kubectl onenth explain --connect` reads the policies and compares the nodes."
)


def as_text(explanations: Sequence[Explanation], *, connect: bool) -> Iterator[str]:
    """Yield the text output, wrapped to 80 columns.

    If ``connect`` is set, the results of the ``--connect`` test connections precede the traces.
    """
    if connect:
        yield from _connection_lines(explanations)
        yield ""

    for number, explanation in enumerate(explanations):
        if number:
            yield ""
        yield from _heading(explanation)
        yield ""
        yield from trace_text(explanation.trace)
        yield ""
        yield from _summary(explanation)

    if not _found_no_problem(explanations):
        return
    if connect:
        yield _NEVER_CHECKED
    else:
        yield _ONLY_RULES_CHECKED if explanations[0].node else _ONLY_FILE_CHECKED


def _found_no_problem(explanations: Sequence[Explanation]) -> bool:
    """Return whether neither the traces nor the test connections show a definite problem.

    The test connections (``--connect``) always come from this node. If the trace simulates a
    different sender, such as a pod, failed connections to endpoints on other nodes don't count: a
    NetworkPolicy may block this node yet allow that sender.
    """
    for explanation in explanations:
        if explanation.is_fault:
            return False
        is_from_node = explanation.sender.origin is Origin.NODE
        for connection in explanation.connections:
            if connection.has_failed and (connection.is_local or is_from_node):
                return False
    return True


def _connection_lines(explanations: Sequence[Explanation]) -> Iterator[str]:
    """Yield the ``--connect`` section: the result for each tested endpoint, failures first."""
    connections: dict[Connection, None] = {}
    probes: set[ConnectTarget] = set()
    for explanation in explanations:
        connections |= dict.fromkeys(explanation.connections)
        probes.update(explanation.probes)
    total = len(probes)
    if not connections:
        yield "No connection was opened: there is no TCP or UDP endpoint."
        return

    tested = f"{len(connections)} of " if len(connections) < total else ""
    yield f"Connections from this node to {tested}{pluralize(total, 'endpoint')}:"
    for connection in sorted(connections, key=lambda connection: not connection.has_failed):
        endpoint = connection.endpoint if connection.protocol == "tcp" else connection.probe
        yield from wrap_paragraph(
            f"{endpoint}: {connection.result.value}{_connection_detail(connection)}", 2, 6
        )
    if any(connection.has_failed for connection in connections) and _found_no_problem(explanations):
        yield from wrap_paragraph(_REMOTE_FAILURE, 0, 0)


def _connection_detail(connection: Connection) -> str:
    """Return any detail to print after a test connection's result, such as why it failed."""
    if connection.shows_no_listener:
        return "; nothing is listening on that port"
    if connection.dns:
        return f"; {', '.join(connection.dns.addresses) or connection.dns.code}"
    if connection.rule:
        return f"; {connection.rule} may be the cause"
    if not connection.has_failed or connection.is_local:
        return ""
    return "; compare with the endpoint's own node"


def _heading(explanation: Explanation) -> Iterator[str]:
    """Yield the lines above a trace, which describe the packet and the Service's settings."""
    destination = explanation.destination
    sender = explanation.sender
    name = f"{destination.service} = " if destination.service else ""
    yield from wrap_paragraph(f"{name}{destination.label}, from {sender.label}", 0, 2)
    if sender.interface is None:
        interface = "arrives on an unknown interface (--interface)"
    else:
        interface = f"arrives on {sender.interface}" if sender.interface else "sent by a process"
    node = f"node {explanation.node}, " if explanation.node else ""
    yield from wrap_paragraph(f"{node}{explanation.where}; {interface}", 0, 2)
    if sender.assumed:
        yield from wrap_paragraph(sender.assumed, 0, 2)
    if explanation.other_addresses:
        yield from wrap_paragraph(
            f"also reachable at {', '.join(explanation.other_addresses)}", 0, 2
        )

    if destination.service and not destination.is_health_check:
        yield from wrap_paragraph(_algorithm_text(explanation.algorithm), 0, 2)
    if failover := explanation.failover:
        reason = f", because {failover.reason}" if failover.reason else ""
        yield from wrap_paragraph(f"failover: {failover.level}{reason}", 0, 2)
        for note in failover.notes:
            yield from wrap_paragraph(note, 2, 4)
        if failover.ejected:
            yield from wrap_paragraph(f"ejected endpoints: {', '.join(failover.ejected)}", 0, 2)


def _algorithm_text(algorithm: Algorithm) -> str:
    if algorithm is Algorithm.SOURCE_HASH:
        return f"algorithm: {algorithm}; each client IP maps to one endpoint (--from ADDRESS)"
    return f"algorithm: {algorithm}"


def _summary(explanation: Explanation) -> Iterator[str]:
    """Yield the lines below a trace: outcomes by probability, then any hints and problems."""
    if explanation.trace.conditional_outcomes:
        yield from _conditional_outcome_lines(explanation.trace)
    elif explanation.algorithm is Algorithm.SOURCE_HASH and explanation.sender.is_example:
        yield "Across all client IPs:"
    else:
        yield "Each new connection:"

    probabilities: dict[str, Fraction] = {}
    for outcome in sorted(explanation.trace.default_outcomes, key=lambda outcome: outcome.endpoint):
        text = outcome_text(outcome)  # outcomes that read the same are merged
        probabilities[text] = probabilities.get(text, Fraction()) + outcome.probability
    ordered = sorted(probabilities.items(), key=lambda item: -item[1])
    shown = ordered if len(ordered) <= MAX_SHOWN + 1 else ordered[:MAX_SHOWN]
    for text, probability in shown:
        yield from wrap_paragraph(f"{probability_text(probability):>6}  {text}", 2, 10)
    if len(shown) < len(ordered):
        yield f"          ... and {len(ordered) - len(shown)} more"

    for hint in (*_program_notes(explanation), *explanation.hints):
        yield from wrap_paragraph(hint, 0, 2)
    for fault in explanation.faults:
        yield from wrap_paragraph(f"But {fault.text} (should be: {fault.expected})", 0, 2)


def _program_notes(explanation: Explanation) -> Iterator[str]:
    """Yield warnings that Cilium or a userspace program (via NFQUEUE) may change the outcome."""
    if explanation.has_cilium:
        yield _CILIUM
    for rule in explanation.trace.queues:
        yield f"Another program may drop connections: {rule} queues them"


def _conditional_outcome_lines(result: Trace) -> Iterator[str]:
    """Yield the outcomes that depend on state the trace can't know, such as session affinity.

    Outcomes in which the packet gets through come first. The last line is the heading "If none of
    these conditions holds:", under which the caller lists the remaining outcomes.
    """
    unknowns = ", ".join(result.unknowns) or "session affinity"
    yield from wrap_paragraph(f"Each new connection depends on {unknowns}:", 0, 2)
    outcomes = sorted(
        result.conditional_outcomes, key=lambda outcome: outcome.end is not PathEnd.PASSED
    )
    examples: dict[str, str] = {}  # outcome text -> one example of when that outcome occurs
    for outcome in outcomes:
        conditions = " and ".join(dict.fromkeys(condition.text for condition in outcome.conditions))
        examples.setdefault(outcome_text(outcome), conditions)
    for text, conditions in list(examples.items())[:MAX_SHOWN]:
        yield from wrap_paragraph(f"it {text}, for example if {conditions}", 2, 4)
    if len(examples) > MAX_SHOWN:
        yield f"  ... and {len(examples) - MAX_SHOWN} more"
    yield "If none of these conditions holds:"


def as_json(explanations: Sequence[Explanation]) -> list[dict[str, Any]]:
    """Return the data for ``-o json`` and ``-o yaml``, with one dict per traced packet."""
    return [
        {"has_rules": explanation.has_rules, "external_programs": list(_program_notes(explanation))}
        | msgspec.to_builtins(explanation, enc_hook=str)
        for explanation in explanations
    ]


def complete_target(ctx: click.Context, _: click.Parameter, incomplete: str) -> list[str]:
    """Tab-complete TARGET from the Service port names that appear in the rules.

    Returns an empty list if the rules can't be read.
    """
    try:
        actual = read_actual(RuleSource(ctx.params.get("from_file") or ""), default_config())
    except (InspectionError, KernelError):
        return []
    known = {name for rules in actual for name in rules.services.service_ports()}
    return sorted(name for name in known if name.startswith(incomplete) and name.isprintable())


def _format_target_error(error: TargetWithoutRules) -> str:
    """Word-wrap the error and its hints, leaving room for Click's ``Error:`` prefix."""
    lines = wrap_paragraph(error.message, len("Error: "), 2)
    for hint in error.hints:
        lines += wrap_paragraph(hint, 0, 2)
    return "\n".join(lines).lstrip()


@click.command
@click.argument(
    "targets", metavar="TARGET...", nargs=-1, required=True, shell_complete=complete_target
)
@click.option(
    "-n", "--namespace", default="default", help="Namespace to use if TARGET doesn't include one."
)
@click.option(
    "--from",
    "sender",
    metavar="ADDR|pod|node|outside",
    default="",
    help="Source of the packet. Default: pod, or outside for externally facing addresses.",
)
@click.option(
    "--proto",
    type=click.Choice(PROTOCOLS),
    help="Protocol. Default: inferred from the target's rules.",
)
@click.option("--interface", default="", help="Interface on which the packet arrives.")
@click.option(
    "--connect",
    is_flag=True,
    help=f"Also connect from this node to up to {MAX_ENDPOINTS} endpoints. No data is sent.",
)
@click.option(
    "--resolve",
    metavar="NAME",
    default="",
    help="Like --connect, but send UDP endpoints a DNS query for this name.",
)
@click.option(
    "--no-wait",
    is_flag=True,
    help="Report an endpoint that has no route immediately, instead of checking again.",
)
# These two options are for the kubectl plugin, which reads the Kubernetes objects itself.
@click.option("--no-objects", is_flag=True, hidden=True)
@click.option("--pod-cidr", multiple=True, hidden=True)
@rule_source_options
@output_option
@settings_options(*DESIRED_STATE_SETTINGS)
def explain(
    *,
    loaded: LoadedConfig,
    options: RuleSource,
    targets: tuple[str, ...],
    namespace: str,
    sender: str,
    proto: str | None,
    interface: str,
    connect: bool,
    resolve: str,
    no_wait: bool,
    no_objects: bool,
    pod_cidr: tuple[str, ...],
    output: str,
) -> None:
    """Show the endpoints that a packet can reach, and why.

    TARGET is a Service (shop/web, svc/web, web.shop.svc), an IP address, or a node port number.
    Append :PORT to select a port by name or number; the default is all ports. The packet is traced
    through the node's actual rules, including those of other programs. Given an API server or
    manifests, the command also explains why a Service has no endpoints.

    The exit status is 1 if some or all connections fail or no rule matches the target, and 2 if the
    rules cannot be read. Otherwise it is 0, even if the result is inconclusive.

    \b
    Example: onenth explain svc/web -n shop
    Example: onenth explain shop/web:http --connect
    Example: onenth explain 30080 --from 203.0.113.7 --from-file saved.txt
    """
    connect = connect or bool(resolve)
    if connect and options.file:
        raise click.UsageError("--connect only works on a live node; omit --from-file")

    run = explain_packet if no_wait else explain_until_stable
    try:
        parsed = tuple(parse_target(target, proto or "", namespace) for target in targets)
        question = ExplainQuery(
            parsed, sender, interface, connect, resolve, not no_objects, pod_cidr
        )
        explanations = run(question, options, resolve_node_config(loaded).config, print_notes)
    except (TargetError, SenderError) as error:
        raise Failure(str(error), EXIT_USAGE) from error

    if isinstance(explanations, TargetWithoutRules):
        if output == "text":
            raise Failure(_format_target_error(explanations), EXIT_FINDINGS)
        print_result(output, [{"has_rules": False, **msgspec.to_builtins(explanations)}], ())
        sys.exit(EXIT_FINDINGS)
    print_result(output, as_json(explanations), as_text(explanations, connect=connect))
    sys.exit(EXIT_OK if _found_no_problem(explanations) else EXIT_FINDINGS)
