"""Keep ``verify`` and ``explain`` from raising false alarms when the cluster changes under them.

These commands read API objects, rules and routes at slightly different times. If a pod is deleted
in between, for example, they may see its endpoint but no route to it. A *finding* (a detected
problem) is therefore checked again, and is confirmed if it recurs while the Service ports and
endpoints involved stay unchanged.
"""

from __future__ import annotations

import itertools
import time
from typing import TYPE_CHECKING, NamedTuple

from agent.node.findings import Finding, FindingKind, missing_route

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping, Sequence

#: How long to wait for a change to reach the rules. By default, the agent batches changes for up to
#: a second before applying them.
SETTLE_SECONDS = 2.0
#: Wait at most this long for the agent's next sync, even if its ``minSyncPeriod`` is longer. The
#: command has to finish within 30 s, the default timeout when onenth's kubectl plugin runs it.
_MAX_SYNC_PERIOD_SECONDS = 15.0
#: The state recorded for a pod that is being deleted. Such a pod always counts as changed, since
#: its server and its route can disappear at any moment.
TERMINATING = "terminating"
#: Maximum number of checks after the initial one. More than one is needed only if objects change.
_MAX_RECHECKS = 3
#: Kinds of findings whose messages contain totals or examples, which vary as endpoints come and go.
#: The message is ignored when deciding whether such a finding has recurred.
_SUMMARIES = {
    FindingKind.SERVICE_MISSING,
    FindingKind.SERVICE_UNEXPECTED,
    FindingKind.FIREWALL,
    FindingKind.KERNEL_SETTING,
    FindingKind.ROUTE_MISSING,
    FindingKind.CLUSTER_IP_UNROUTABLE,
}
#: Kinds of findings that can have the same message for different rules. Such a finding has recurred
#: only if both the message and the rule match.
_RULE_KINDS = {FindingKind.RULE_MISSING, FindingKind.RULE_UNEXPECTED, FindingKind.RULE_DIFFERS}
_CHAIN_KINDS = {FindingKind.CHAIN_MISSING, FindingKind.CHAIN_UNEXPECTED}


class Observation(NamedTuple):
    """The findings from one check of a node, with a snapshot of the objects that they involve.

    ``states`` maps each Service port (``namespace/name:port``) or endpoint IP to an opaque value
    that changes when the object does.
    """

    findings: Sequence[Finding]
    states: Mapping[str, object]


def wait_for_sync(min_sync_period: float | None) -> None:
    """Sleep long enough that the agent should have applied any pending changes.

    ``min_sync_period`` is the agent's ``minSyncPeriod`` in seconds, or None for the default.
    """
    seconds = SETTLE_SECONDS
    if min_sync_period and min_sync_period > 1:
        seconds += min(min_sync_period, _MAX_SYNC_PERIOD_SECONDS) - 1
    time.sleep(seconds)


def changed_objects(readings: Sequence[Mapping[str, object]]) -> set[str]:
    """Return the keys of the objects that were added, removed or modified between snapshots.

    ``readings`` holds the snapshots, oldest first. Each maps an object's name or IP to its state.
    Objects that are ``TERMINATING`` count as modified.
    """
    changed = set()
    for before, after in itertools.pairwise(readings):
        for name in before.keys() | after.keys():
            if before.get(name) != after.get(name) or after.get(name) == TERMINATING:
                changed.add(name)
    return changed


def stable_part(finding: Finding, changed: Collection[str]) -> Finding | None:
    """Remove the endpoints that changed between checks from a finding.

    ``changed`` holds endpoint IPs and Service ports (``namespace/name:port``). Returns None if the
    changes could explain the whole finding, for example if its Service port changed.
    """
    if finding.service in changed:
        return None

    # In nftables mode, Services with the same number of endpoints share a chain, so any change
    # could explain why a shared chain is missing or unexpected.
    if changed and finding.kind in _CHAIN_KINDS and not finding.service:
        return None

    if not finding.endpoints:
        return finding
    endpoints = tuple(ip for ip in finding.endpoints if ip not in changed)
    return missing_route(finding.family, endpoints, finding.example_route) if endpoints else None


def persistent_findings(
    earlier: Observation, check_again: Callable[[], Observation]
) -> list[Finding]:
    """Repeat a check up to three times, and return the findings from ``earlier`` that persist.

    A finding persists if it recurs in every check. If the Service port or endpoints involved
    changed between two checks, the change may have caused the finding, so another check is run.

    If the objects are still changing at the last check, findings about specific endpoints, such as
    a missing route, are dropped because pod churn alone can cause them. Other findings are kept, so
    that a constantly changing Service can't hide a wrong rule.
    """
    for _ in range(_MAX_RECHECKS):
        latest = check_again()
        known = set(map(_identity, earlier.findings))
        repeated = [finding for finding in latest.findings if _identity(finding) in known]
        changed = changed_objects([earlier.states, latest.states])

        confirmed = []
        unconfirmed = []
        for finding in repeated:
            if part := stable_part(finding, changed):
                confirmed.append(part)
            else:
                unconfirmed.append(finding)
        if not unconfirmed:
            break
        earlier = Observation(repeated, latest.states)
    return confirmed + [finding for finding in unconfirmed if not finding.endpoints]


def _identity(finding: Finding) -> tuple[object, ...]:
    """Return a key that identifies the same problem from one check to the next."""
    place = finding.kind, finding.family, finding.table, finding.chain, finding.service
    if finding.kind in _SUMMARIES:
        return place
    if finding.kind in _RULE_KINDS:
        return *place, finding.text, finding.rule or finding.expected
    return *place, finding.text if finding.service else ""
