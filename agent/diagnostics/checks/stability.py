"""Keep ``explain`` from raising false alarms when the cluster changes under them.

These commands read API objects, rules and routes at slightly different times. If a pod is deleted
in between, for example, they may see its endpoint but no route to it. A *finding* (a detected
problem) is therefore checked again, and is confirmed if it recurs while the Service ports and
endpoints involved stay unchanged.
"""

from __future__ import annotations

import itertools
import time
from typing import TYPE_CHECKING

from agent.node.findings import Finding, missing_route

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

#: How long to wait for a change to reach the rules. By default, the agent batches changes for up to
#: a second before applying them.
SETTLE_SECONDS = 2.0
#: Wait at most this long for the agent's next sync, even if its ``minSyncPeriod`` is longer. The
#: command has to finish within 30 s, the default timeout when onenth's kubectl plugin runs it.
_MAX_SYNC_PERIOD_SECONDS = 15.0
#: The state recorded for a pod that is being deleted. Such a pod always counts as changed, since
#: its server and its route can disappear at any moment.
TERMINATING = "terminating"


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

    if not (finding.endpoints and finding.family):
        return finding
    endpoints = tuple(ip for ip in finding.endpoints if ip not in changed)
    return missing_route(finding.family, endpoints, finding.example_route) if endpoints else None
