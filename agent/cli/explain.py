"""``onenth explain``: show a Service's rules on this node, and what they do with real packets."""

import contextlib
import sys
from collections.abc import Iterator, Mapping

import click
import msgspec

from agent.addresses import Family, parse_ip
from agent.cli.common import (
    EXIT_CANNOT_INSPECT,
    EXIT_FINDINGS,
    EXIT_OK,
    EXIT_USAGE,
    Failure,
    exit_on_read_error,
    output_option,
    print_result,
)
from agent.diagnostics.explain import Explanation, NoRulesError, PortRules, explain_target
from agent.diagnostics.explain_verdict import verdict
from agent.diagnostics.node_matrix import Traffic, destination_of
from agent.diagnostics.probe.model import MAX_CONNECTIONS
from agent.diagnostics.programmed import Absence, ProgrammedDestination
from agent.diagnostics.readers.reader import detect_reader
from agent.diagnostics.target import PROTOCOLS, TargetError, describe_left_out, parse_target
from agent.errors import KernelError
from agent.linux.subprocess_runner import SubprocessRunner
from agent.proxy.config.click_options import default_config
from agent.proxy.config.loader import LoadedConfig, settings_options
from agent.text import group_by, pluralize, unique, wrap_paragraph

_ONLY_RULES = "Nothing was sent. Add --connect to see what happens to real packets."
_NOT_CHECKED = "Not checked: DNS, rules inside pods, responses, and the MTU for UDP."


def as_text(target: str, explanation: Explanation) -> Iterator[str]:
    """Yield the text output. Only the verdict, the rules and ignored IPs can exceed 80 columns."""
    yield from (*unique([verdict(target, explanation), *explanation.ignored]), "")
    for port in explanation.ports:
        yield f"{port.destinations[0].service} ({port.family.value}, {explanation.where})"
        yield from (f"  {line}" for line in port.listing)
        yield ""
        yield from _share_lines(port)
        yield ""
    if not explanation.ports:
        yield f"No rules were read for this address ({explanation.where})."

    yield from _evidence_lines(explanation)
    if not explanation.has_fault:
        yield _NOT_CHECKED if explanation.traffic else _ONLY_RULES


def _evidence_lines(explanation: Explanation) -> Iterator[str]:
    if explanation.ejected:
        yield from wrap_paragraph(f"Ejected as unreachable: {', '.join(explanation.ejected)}", 0, 2)
    for finding in explanation.findings:
        yield from wrap_paragraph(f"But {finding.text} (should be: {finding.expected})", 0, 2)
    if explanation.not_checked:
        yield from wrap_paragraph(describe_left_out(explanation.not_checked), 0, 2)
    if explanation.traffic:
        yield from _traffic_lines(explanation.traffic)
    if explanation.failures:
        yield "Connections that failed in the last hour:"
    for failure in explanation.failures:
        yield from wrap_paragraph(str(failure), 2, 4)


def _share_lines(port: PortRules) -> Iterator[str]:
    """Yield each endpoint's share, once for all the destinations that have the same ones."""
    groups = group_by(
        port.destinations,
        lambda rule: repr((rule.endpoints, rule.local_endpoints, rule.is_blocked)),
    )
    for rules in groups.values():
        labels = ", ".join(destination_of(port.family, rule).label for rule in rules)
        rule = rules[0]
        yield from wrap_paragraph(f"New connections to {labels} ({rule.algorithm}):", 0, 2)
        yield from _shares(rule.endpoints)
        if rule.endpoints and rule.local_endpoints:
            yield "From outside the cluster, as externalTrafficPolicy is Local:"
        yield from _shares(rule.local_endpoints)
        if rule.is_blocked:
            yield "  no endpoints, so they are rejected or dropped"
        elif not rule.all_endpoints:
            yield "  the rules are incomplete, and lead to no endpoint: run 'onenth verify'"
        if rule.has_affinity:
            yield "Session affinity: these shares are for new clients. Others keep their endpoint."


def _shares(endpoints: Mapping[str, str]) -> Iterator[str]:
    return (f"  {share:>6}  {endpoint}" for endpoint, share in endpoints.items())


def _traffic_lines(traffic: Traffic) -> Iterator[str]:
    cells = traffic.cells
    for path, row in group_by(cells, lambda cell: cell.path.unaimed).items():
        yield f"Probes to {path.destination.label}, from {path.source.label}:"
        # The address's own probe usually ends like the one aimed at the endpoint that it got.
        results = unique((c.path.aim or c.fate.endpoint, c.text, c.fate.rule) for c in row)
        for endpoint, text, rule in results:
            yield from wrap_paragraph(f"to {endpoint}: {text}" if endpoint else text, 2, 5)
            if rule:
                yield f"     {rule}"

    if traffic.connections:
        yield f"Connections to {pluralize(len(traffic.connections), 'endpoint')} on this node:"
    for connection in sorted(traffic.connections, key=lambda each: not each.has_failed):
        yield f"  {connection.target}: {connection.result.value}"
    for sentence in traffic.skipped:
        yield from wrap_paragraph(sentence, 0, 2)


def complete_target(_: click.Context, __: click.Parameter, incomplete: str) -> list[str]:
    """Tab-complete TARGET from the Service port names in the rules, if those can be read."""
    names: set[str] = set()

    def record(rule: ProgrammedDestination) -> bool:
        names.add(rule.service)
        return False  # don't read its chains

    with contextlib.suppress(KernelError):
        reader = detect_reader(default_config(), SubprocessRunner())
        for family in Family:
            if not isinstance(reader, Absence):
                reader.destinations(family, record)
    return sorted(name for name in names if name.startswith(incomplete) and name.isprintable())


def _client(_: click.Context, __: click.Parameter, text: str) -> str:
    if parsed := parse_ip(text):
        return parsed[1]
    if text not in {"", "node", "outside"}:
        raise click.BadParameter(f"{text!r} is not an IP address, node or outside")
    return text


@click.command
@click.argument("target", shell_complete=complete_target)
@click.option(
    "-n", "--namespace", default="default", help="Namespace to use if TARGET doesn't include one."
)
@click.option(
    "--from",
    "client",
    metavar="IP|node|outside",
    default="",
    callback=_client,
    help="The client. Default: this node and one of its pods, or outside for external addresses.",
)
@click.option("--proto", type=click.Choice(PROTOCOLS), help="Check only this protocol.")
@click.option(
    "--connect",
    is_flag=True,
    help=f"Send probes to each address, and test up to {MAX_CONNECTIONS} endpoints.",
)
@output_option
@settings_options("iptables.backend")
def explain(
    *,
    loaded: LoadedConfig,
    target: str,
    namespace: str,
    client: str,
    proto: str | None,
    connect: bool,
    output: str,
) -> None:
    """Show a Service's rules, and what they do with real packets.

    TARGET is a Service (shop/web, svc/web, web.shop.svc), an IP address, or a node port number.
    Append :PORT to select a port by name or number; the default is all ports. The command prints
    the rules as the kernel lists them, and each endpoint's share of new connections. With
    --connect, it sends probes and names the rule that stops them, whichever program wrote it. It
    never reads the Kubernetes API.

    The exit status is 1 if some or all connections fail or the target has no rules, and 2 if the
    rules cannot be read, no path could be tested, every probe of an address failed without a proven
    cause, or full-size packets are lost. Otherwise it is 0, even if some paths are not known.

    \b
    Example: onenth explain svc/web -n shop
    Example: onenth explain shop/web:http --connect
    Example: onenth explain 30080 --from 203.0.113.7 --connect
    """
    try:
        parsed = parse_target(target, proto or "", namespace)
        with exit_on_read_error():
            runner = SubprocessRunner()
            explanation = explain_target(parsed, client, loaded.config, runner, connect=connect)
    except TargetError as error:
        raise Failure(str(error), EXIT_USAGE) from error
    except NoRulesError as error:
        lines = [
            *error.ignored,
            *wrap_paragraph(str(error), 2 if error.ignored else len("Error: "), 2),
        ]
        raise Failure("\n".join(lines).lstrip(), EXIT_FINDINGS) from error

    status = EXIT_CANNOT_INSPECT if explanation.is_undecided else EXIT_OK
    status = EXIT_FINDINGS if explanation.has_fault else status
    result = {"ok": status == EXIT_OK, **msgspec.to_builtins(explanation)}
    print_result(output, result, as_text(parsed.text, explanation))
    sys.exit(status)
