"""``onenth status``: fetch a running agent's ``/statusz`` and print a one-screen summary."""

import http
import sys
from collections.abc import Iterable, Iterator

import click
import msgspec

from agent.cli.common import (
    EXIT_CANNOT_INSPECT,
    EXIT_RUNTIME_ERROR,
    Failure,
    Seconds,
    output_option,
    print_result,
)
from agent.proxy.config.loader import LoadedConfig, settings_options
from agent.report.conditions import FailoverCondition, ProxyCondition
from agent.report.http.local_http import LocalHttpError, fetch
from agent.report.status.client import agent_url, decode, fetch_status
from agent.report.status.document import (
    UNANSWERED_ADVICE,
    FailingService,
    FamilyStatus,
    LoggedEvent,
    OtherNodes,
    Status,
    family_remedy,
)
from agent.report.status.statements import status_line
from agent.text import abbreviate_list, pluralize, wrap_paragraph

#: Long lists, such as those of events and node names, are truncated to this many items.
_MAX_SHOWN = 5
#: Text for the "dispatch" row, which says how the rules find the Service that a packet is for.
_DISPATCH_DESCRIPTIONS = {
    "flat": "flat (one list of rules, as in kube-proxy)",
    "tree": "tree (rules grouped by destination prefix)",
    "map": "map (one lookup, however many Services there are)",
}


def as_text(status: Status) -> Iterator[str]:
    """Yield the text output, wrapped to 80 columns after the first line."""
    yield status_line(status)
    yield from failure_lines(status.failing_services)
    yield from _section("earlier failures", map(str, status.past_failures))
    yield ""
    for name, value in status.facts.items():
        yield from _field(name, value)
    yield from _field("running since", status.started)
    pending = ", ".join(pluralize(number, kind) for kind, number in status.pending.items())
    yield from _field("pending", pending)
    ejected = abbreviate_list(status.other_nodes.ejected, _MAX_SHOWN)
    yield from _condition_lines(status, "", shown=ejected)
    if status.failures_not_counted:
        yield from _field("not counted", f"failed connections, as {status.failures_not_counted}")
    yield from _other_node_lines(status.other_nodes)
    for family in status.families:
        failover_error = "".join(status.details(FailoverCondition.UNAVAILABLE, family.family))
        yield from _family_lines(family, failover_error)
        yield from _condition_lines(status, family.family, shown=failover_error)
        if status.details(ProxyCondition.UNUSED_FAMILY_FAILING, family.family):
            yield from _field("  remedy", family_remedy(family.family))

    yield from _section("latest INVALID packets", map(str, status.invalid_flows))
    yield from _section("latest events", map(_format_event, status.events))
    problems = (
        f"{item.kind} {item.object}: {'; '.join(item.reasons)}" for item in status.invalid_objects
    )
    yield from _section("invalid objects", problems)
    counts = ", ".join(f"{name} {number:,}" for name, number in status.event_counts.items())
    yield from ("", *wrap_paragraph(f"events since startup: {counts or 'none'}", 0, 2))


def failure_lines(rows: Iterable[FailingService]) -> Iterator[str]:
    """Yield the section about the last minute's failed connections, if there were any."""
    return _section("failed connections", map(str, rows))


def _other_node_lines(nodes: OtherNodes) -> Iterator[str]:
    """Yield the results of probing the other nodes."""
    unprotected = sum(group.count for group in nodes.unprotected)
    if total := nodes.answering + len(nodes.ejected) + nodes.unanswered + unprotected:
        yield from _field("other nodes", f"{nodes.answering:,} of {total:,} answer probes")
    if nodes.ejected:
        yield from _field("  ejected", abbreviate_list(nodes.ejected, _MAX_SHOWN))
    if nodes.unanswered:
        names = abbreviate_list(nodes.unanswered_names, _MAX_SHOWN, total=nodes.unanswered)
        yield from _field("  unanswered", f"{names}: {UNANSWERED_ADVICE}")
    for group in nodes.unprotected:
        names = abbreviate_list(group.names, _MAX_SHOWN, total=group.count)
        yield from _field("  unprotected", f"{names}: {group.advice}")


def _family_lines(family: FamilyStatus, failover_error: str) -> Iterator[str]:
    services = pluralize(family.services, "Service")
    endpoints = pluralize(family.endpoints, "endpoint")
    yield ""
    yield f"{family.family}: {services}, {endpoints}"
    rules = ", ".join(f"{number:,} {table}" for table, number in family.rules.items())
    yield from _field("  rules", rules or "none")
    dispatch = _DISPATCH_DESCRIPTIONS.get(family.dispatch, family.dispatch)
    yield from _field("  dispatch", dispatch or "no rules yet")
    yield from _field("  node address", family.node_ip or "none")
    yield from _field("  pod traffic", family.pod_detection)
    yield from _failover_lines(family, failover_error)
    yield from _field("  last sync", family.last_sync or "never")
    yield from _field("  last audit", family.last_audit or "never")

    if family.pending_seconds is not None:
        yield from _field("  pending", f"the oldest change is {family.pending_seconds:g} s old")
    if family.failures:
        yield from _field("  failing", f"{pluralize(family.failures, 'sync')} in a row")


def _condition_lines(status: Status, family: str, *, shown: str) -> Iterator[str]:
    """Yield a row for each case of the conditions of an IP family or, with "", of the node.

    ``shown`` is a detail that another row includes.
    """
    indent = "  " if family else ""
    for condition in status.conditions:
        for detail in condition.details:
            if condition.family == family and detail != shown:
                yield from _field(indent + condition.label, detail)


def _failover_lines(family: FamilyStatus, failover_error: str) -> Iterator[str]:
    error = f", but unavailable: {failover_error}" if failover_error else ""
    pending = ", but its table is not written yet" if family.failover_pending else ""
    if family.failover:
        yield from _field("  failover", f"{family.failover}{error}{pending}")
    for service, ips in list(family.ejected.items())[:_MAX_SHOWN]:
        yield from _field("  ejected", f"{service}: {', '.join(ips)}")
    if len(family.ejected) > _MAX_SHOWN:
        more = pluralize(len(family.ejected) - _MAX_SHOWN, "more Service")
        yield from _field("  ejected", f"endpoints of {more} (-o json shows all)")


def _format_event(event: LoggedEvent) -> str:
    details = []
    for name, value in event.details.items():
        text = "; ".join(map(str, value)) if isinstance(value, list) else value
        details.append(f"{name}={text}")
    return f"{event.at} {event.event}: {', '.join(details)}"


def _section(title: str, items: Iterable[str]) -> Iterator[str]:
    """Yield a heading and up to ``_MAX_SHOWN`` items, or nothing if there are no items."""
    texts = list(items)
    if texts:
        yield from ("", title)
    for text in texts[:_MAX_SHOWN]:
        yield from wrap_paragraph(text, 2, 4)
    if len(texts) > _MAX_SHOWN:
        yield f"  ... and {len(texts) - _MAX_SHOWN} more"


def _field(name: str, value: str) -> Iterator[str]:
    """Yield a wrapped two-column row. Leading spaces in ``name`` indent the label."""
    indent = len(name) - len(name.lstrip())
    yield from wrap_paragraph(f"{name:<16}{value}".lstrip(), indent, 16)


@click.command
@click.option("--url", default="", help="URL of the agent. Default: its local bind address.")
@click.option(
    "--probe",
    type=click.Choice(["healthz", "livez", "readyz"]),
    help="Query this health endpoint instead. The exit status is 0 if the check passes.",
)
@click.option(
    "--timeout",
    type=Seconds(0.001),
    default="3s",
    show_default=True,
    help="How long to wait for a response.",
)
@output_option
@settings_options("metricsBindAddress", "healthzBindAddress")
def status(
    *, loaded: LoadedConfig, url: str, probe: str | None, timeout: float, output: str
) -> None:
    """Show the state of a running agent.

    Shows the Services at which connections fail, versions, pending changes, failover, quarantined
    Services (whose rules the kernel rejected), invalid objects, and the latest syncs with their
    reasons. The same information is served at /statusz.

    The exit status is 0 if the agent responds, even if it reports problems, and 2 otherwise.

    \b
    Example: onenth status
    Example: onenth status --url http://127.0.0.1:10249 -o json
    Example: onenth status --probe livez
    """
    config = loaded.config
    try:
        if probe:
            url = url or agent_url(config.healthz_bind_address, "healthzBindAddress")
            code, body = fetch(url, f"/{probe}", timeout)
            click.echo(body.decode(errors="replace").rstrip())
            sys.exit(0 if code == http.HTTPStatus.OK else EXIT_RUNTIME_ERROR)

        code, body = fetch_status(config.metrics_bind_address, timeout, url=url)
        lines = as_text(decode(code, body))
    except LocalHttpError as error:
        raise Failure(str(error), EXIT_RUNTIME_ERROR if probe else EXIT_CANNOT_INSPECT) from error
    print_result(output, msgspec.json.decode(body), lines)
