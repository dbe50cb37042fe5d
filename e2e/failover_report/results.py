"""Turn k6's request logs into the figures in failover-results.json, and format them as Markdown.

The report compares kube-proxy with onenth at different failover *levels* (values of ``--failover``)
in several *scenarios*, such as a rollout or a node's power failure. A *target* is an upper limit
that one of the figures must meet.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

#: Column headings for kube-proxy and for each of onenth's failover levels.
PROXIES = {
    "kube-proxy": "kube-proxy",
    "none": "`none`",
    "eject": "`eject` (default)",
    "full": "`full`",
}
#: Row headings for the clients in image/load.js.
CLIENTS = {
    "new-connection": "New connections",
    "keep-alive": "HTTP/1.1 keep-alive",
    "http2": "HTTP/2",
}
SLOW_SECONDS = 0.25
#: A client has recovered only if the measurement ends with this many seconds free of errors.
_STABLE_SECONDS = 10

#: One scenario's results: its ``title``, and a ``requests`` dict that maps each proxy to the result
#: of ``count``. The power failure scenario adds a ``seconds`` dict with the time until each event:
#:
#: - ``endpoint removal``: Kubernetes marked the dead node's endpoints unready.
#: - ``ejection``: onenth detected the dead node on its own and stopped using its endpoints.
#: - ``http2 recovery``: HTTP/2 requests stopped failing (one value per proxy).
Scenario = dict[str, Any]


class Request(NamedTuple):
    """One line of k6's request log.

    Attributes:
        client: A key of ``CLIENTS``.
        user: The index of k6's virtual user. With HTTP/2, each user has a single connection.
        start: The Unix time when the request was issued.
        end: The Unix time of the response or error.
        pod: The pod that responded, or empty if the request failed.
        error: Why the request failed, or empty if it succeeded.
    """

    client: str
    user: int
    start: float
    end: float
    pod: str
    error: str


class Target(NamedTuple):
    """A measurement and its upper limit. ``value`` is None if the run produced no such figure."""

    name: str
    value: float | None
    limit: float

    @property
    def is_met(self) -> bool:
        return self.value is not None and self.value <= self.limit


def count(requests: Iterable[Request]) -> dict[str, dict[str, int]]:
    """Count each client's ``total`` requests, ``failed`` ones, and ``slow`` successful ones."""
    counts = {client: {"total": 0, "failed": 0, "slow": 0} for client in CLIENTS}
    for request in requests:
        tally = counts[request.client]
        tally["total"] += 1
        if request.error:
            tally["failed"] += 1
        elif request.end - request.start > SLOW_SECONDS:
            tally["slow"] += 1
    return counts


def http2_recovery(requests: Iterable[Request], outage: float) -> float | None:
    """Return the seconds from the Unix time ``outage`` until the last HTTP/2 error.

    Returns None if requests were still failing when the measurement ended.
    """
    http2 = [request for request in requests if request.client == "http2"]
    last_error = max((request.end for request in http2 if request.error), default=outage)
    if max(request.start for request in http2) - last_error < _STABLE_SECONDS:
        return None
    return round(last_error - outage, 1)


def targets(scenarios: Mapping[str, Scenario]) -> list[Target]:
    """Return the targets that apply to the scenarios that ran."""
    found = []
    if "power-failure" in scenarios:
        seconds = scenarios["power-failure"]["seconds"]
        for level, event, limit in (("eject", "endpoint removal", 15), ("full", "ejection", 10)):
            start, end = seconds[event], seconds["http2 recovery"][level]
            name = f"Power failure, `{level}`: seconds from {event} until HTTP/2 recovers"
            found.append(Target(name, None if None in {start, end} else end - start, limit))
    if "reboot" in scenarios:
        requests = scenarios["reboot"]["requests"]
        for outcomes in (["failed"], ["failed", "slow"]):
            eject, none = (
                sum(requests[level]["new-connection"][outcome] for outcome in outcomes)
                for level in ("eject", "none")
            )
            name = f"Reboot, `eject`: {' or '.join(outcomes)} new connections, relative to `none`"
            found.append(Target(name, eject / none if none else None, 0.25))
    return found


def markdown(results: Mapping[str, Any]) -> str:
    """Format the contents of failover-results.json as Markdown tables."""
    scenarios = results["scenarios"]
    legend = (
        "Each cell shows the number of failed requests and, in parentheses, the number that"
        f" succeeded but took more than {SLOW_SECONDS * 1000:.0f} ms."
    )
    blocks = [legend, _requests_table(scenarios.values())]
    if "power-failure" in scenarios:
        seconds = scenarios["power-failure"]["seconds"]
        recoveries = (seconds["http2 recovery"][proxy] for proxy in PROXIES)
        cells = ["still failing" if value is None else f"{value} s" for value in recoveries]
        blocks += [
            f"Kubernetes removed the dead node's endpoints after {seconds['endpoint removal']} s.",
            _table(["After a power failure", *PROXIES.values()], [["HTTP/2 recovers", *cells]]),
        ]
    if rows := [_target_row(target) for target in targets(scenarios)]:
        blocks.append(_table(["Target", "Measured", "Limit", "Met"], rows))
    blocks.append(f"Measured on {results['date']} with {', '.join(results['environment'])}.")
    return "\n\n".join(blocks) + "\n"


def _requests_table(scenarios: Iterable[Scenario]) -> str:
    rows = []
    for scenario in scenarios:
        title = scenario["title"]
        for client, heading in CLIENTS.items():
            counts = [scenario["requests"][proxy][client] for proxy in PROXIES]
            # The proxies share one "Requests" column. Their totals can differ by a few requests at
            # the start or end of the measurement, so show the smallest.
            total = min(tally["total"] for tally in counts)
            cells = [f"{tally['failed']:,} ({tally['slow']:,})" for tally in counts]
            rows.append([title, heading, f"{total:,}", *cells])
            title = ""
    return _table(["Scenario", "Client", "Requests", *PROXIES.values()], rows)


def _target_row(target: Target) -> list[str]:
    value = "no result" if target.value is None else f"{target.value:.3g}"
    return [target.name, value, str(target.limit), "yes" if target.is_met else "**no**"]


def _table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return "\n".join(f"| {' | '.join(row)} |" for row in (headings, ["---"] * len(headings), *rows))
