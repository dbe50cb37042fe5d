"""The failures of real connections that the agent has counted, as ``explain`` reports them."""

from collections.abc import Iterable

from agent.diagnostics.target import Destination
from agent.first_line import Rank, Statement
from agent.proxy.state.failures import OUTAGE_REASONS
from agent.report.status.document import QUIET_SECONDS, FailingService, FailureCount
from agent.text import pluralize


def failures_at(
    destinations: Iterable[Destination], failures: Iterable[FailingService]
) -> tuple[FailingService, ...]:
    """Select the failures at the destinations' Service ports, or at IPs that no Service has."""
    targets = {destination.service or destination.address for destination in destinations}
    return tuple(each for each in failures if each.target in targets)


def outage_statements(failures: Iterable[FailureCount]) -> list[Statement]:
    """Return what the first line says about an outage that hasn't ended, if there is one.

    It is in the past tense, because the probes are more recent than the counters.
    """
    ongoing = [f for f in failures if f.reason in OUTAGE_REASONS and f.idle <= QUIET_SECONDS]
    if not ongoing:
        return []
    count = pluralize(sum(each.connections for each in ongoing), "connection")
    latest = min(ongoing, key=lambda each: each.idle)
    text = f"{count} failed, the last {latest.idle}s ago ({latest.reason})"
    return [Statement(Rank.PROBLEM, text)]
