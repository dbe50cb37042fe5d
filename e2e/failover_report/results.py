"""Turn k6's request logs into the figures in failover-results.json, and format them as Markdown.

The report compares kube-proxy with onenth at different failover *levels* (values of ``--failover``)
in several *scenarios*, such as a rollout or a node's power failure. A *target* is an upper limit
that one of the figures must meet. The file maps each scenario's name to a list of *runs*, and the
tables give their medians and ranges.
"""

import math
import statistics
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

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

#: One run of a scenario: its ``title``, and a ``requests`` dict that maps each proxy to the result
#: of ``count``. The power failure scenario adds a ``seconds`` dict with the time until each event:
#:
#: - ``endpoint removal``: Kubernetes marked the dead node's endpoints unready.
#: - ``ejection``: onenth at ``full`` detected the dead node and stopped using its endpoints.
#: - ``http2 recovery``: HTTP/2 requests stopped failing (one value per proxy, or None if they never
#:   stopped).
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
    """A measurement in each run, and its upper limit. A run without a result counts as infinity."""

    name: str
    values: list[float]
    limit: float

    @property
    def is_met(self) -> bool:
        """Whether every run stayed within the limit."""
        return max(self.values) <= self.limit


def count(requests: Iterable[Request]) -> dict[str, dict[str, int]]:
    """Count ``total``, ``failed`` and ``slow`` successful requests for each client that ran."""
    counts: dict[str, dict[str, int]] = {}
    for request in requests:
        tally = counts.setdefault(request.client, {"total": 0, "failed": 0, "slow": 0})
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


def targets(scenarios: Mapping[str, Sequence[Scenario]]) -> list[Target]:
    """Return the targets that apply to the scenarios that ran."""
    found = []
    if runs := scenarios.get("power-failure"):
        name = "Power failure, `full`, no other client: seconds until HTTP/2 recovers"
        found.append(Target(name, [_recovery_seconds(run, "full") for run in runs], 10))
    if runs := scenarios.get("reboot"):
        for outcomes in (["failed"], ["failed", "slow"]):
            name = f"Reboot, `eject`: {' or '.join(outcomes)} new connections, relative to `none`"
            found.append(Target(name, [_eject_to_none_ratio(run, outcomes) for run in runs], 0.25))
    return found


def _recovery_seconds(run: Scenario, proxy: str) -> float:
    seconds: float | None = run["seconds"]["http2 recovery"][proxy]
    return math.inf if seconds is None else seconds


def _eject_to_none_ratio(run: Scenario, outcomes: Sequence[str]) -> float:
    eject, none = (
        float(sum(run["requests"][level]["new-connection"][outcome] for outcome in outcomes))
        for level in ("eject", "none")
    )
    return eject / none if none else math.inf


def _median_count(runs: Iterable[Scenario], proxy: str, client: str, outcome: str) -> int:
    """Return the median of one of ``count``'s figures, such as ``failed``, over several runs."""
    return round(statistics.median(_counts(runs, proxy, client, outcome)))


def median_failed_percent(runs: Iterable[Scenario], proxy: str, client: str) -> float:
    """Return the median percentage of a client's requests that failed, over several runs."""
    tallies = (run["requests"][proxy][client] for run in runs)
    percentages: list[float] = [100 * tally["failed"] / tally["total"] for tally in tallies]
    return statistics.median(percentages)


def _counts(runs: Iterable[Scenario], proxy: str, client: str, outcome: str) -> list[int]:
    return [run["requests"][proxy][client][outcome] for run in runs]


def median_and_range(values: Sequence[float], spec: str, *, infinity: str = "no result") -> str:
    """Format values like ``5 (2 to 9)``, or just ``5`` if they all look the same.

    ``spec`` is the format specification for each number, and ``infinity`` replaces infinite ones.
    """
    median, low, high = (
        infinity if math.isinf(value) else format(value, spec)
        for value in (statistics.median(values), min(values), max(values))
    )
    return median if low == high else f"{median} ({low} to {high})"


def markdown(results: Mapping[str, Any]) -> str:
    """Format the contents of failover-results.json as Markdown tables."""
    scenarios = results["scenarios"]
    legend = (
        "Each cell shows the number of failed requests, followed by the number that succeeded but"
        f" took more than {SLOW_SECONDS * 1000:.0f} ms."
    )
    if any(len(runs) > 1 for runs in scenarios.values()):
        legend += " Of several runs, it shows the median and the range."
    blocks = [legend, _requests_table(scenarios.values())]
    if runs := scenarios.get("power-failure"):
        removal = median_and_range([run["seconds"]["endpoint removal"] for run in runs], ".1f")
        cells = [_recovery_cell(runs, proxy) for proxy in PROXIES]
        blocks += [
            f"Kubernetes removed the dead node's endpoints after {removal} seconds.",
            _table(
                ["After a power failure", *PROXIES.values()],
                [["Seconds until HTTP/2 recovers", *cells]],
            ),
        ]
    if rows := [_target_row(target) for target in targets(scenarios)]:
        blocks.append(_table(["Target", "Measured", "Limit", "Met in every run"], rows))
    blocks.append(f"Measured on {results['date']} with {', '.join(results['environment'])}.")
    return "\n\n".join(blocks) + "\n"


def _requests_table(scenarios: Iterable[Sequence[Scenario]]) -> str:
    rows = []
    for runs in scenarios:
        title = f"{runs[0]['title']} ({len(runs)} {'run' if len(runs) == 1 else 'runs'})"
        for client, heading in CLIENTS.items():
            # The proxies share one "Requests" column. Their totals can differ by a few requests at
            # the start or end of the measurement.
            total = _median_count(runs, "kube-proxy", client, "total")
            cells = [_requests_cell(runs, proxy, client) for proxy in PROXIES]
            rows.append([title, heading, f"{total:,}", *cells])
            title = ""
    return _table(["Scenario", "Client", "Requests", *PROXIES.values()], rows)


def _requests_cell(runs: Sequence[Scenario], proxy: str, client: str) -> str:
    if client not in runs[0]["requests"][proxy]:
        return "not run"
    failed = median_and_range(_counts(runs, proxy, client, "failed"), ",.0f")
    slow = _median_count(runs, proxy, client, "slow")
    return f"{failed}; {slow:,} slow" if slow else failed


def _recovery_cell(runs: Sequence[Scenario], proxy: str) -> str:
    if proxy not in runs[0]["seconds"]["http2 recovery"]:
        return "not run"
    seconds = [_recovery_seconds(run, proxy) for run in runs]
    return median_and_range(seconds, ".1f", infinity="still failing")


def _target_row(target: Target) -> list[str]:
    measured = median_and_range(target.values, ".3g")
    return [target.name, measured, str(target.limit), "yes" if target.is_met else "**no**"]


def _table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return "\n".join(f"| {' | '.join(row)} |" for row in (headings, ["---"] * len(headings), *rows))
