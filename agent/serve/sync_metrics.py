"""Measures syncs: the runs of iptables-restore, and what they wrote."""

from __future__ import annotations

import contextlib
import time
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping

    from agent.serve.metrics import Metrics
    from agent.state.model import Family
    from agent.sync.events import Synced
    from agent.sync.family_syncer import FamilySyncer

SYNC = "kubeproxy_sync_proxy_rules"


@contextlib.contextmanager
def measure_restore(metrics: Metrics, family: Family, text: str) -> Iterator[None]:
    """Measure the restore of an input."""
    started = time.monotonic()
    result = "refused"
    try:
        yield
        result = "accepted"
    finally:
        seconds = time.monotonic() - started
        metrics.update("onenth_restore_transactions_total", 1, family.value, result)
        metrics.update("onenth_restore_bytes_total", len(text), family.value)
        metrics.update("onenth_restore_duration_seconds", seconds, family.value)
        if result == "refused":
            metrics.update(f"{SYNC}_iptables_restore_failures_total", 1, family.value)


def measure_sync(
    metrics: Metrics,
    event: Synced,
    now: float,
    counts: Mapping[str, int],
    syncers: Collection[FamilySyncer],
) -> None:
    """Measure a successful sync; ``counts`` are the numbers of rules by table."""
    rules, outcome = event.syncer.rules, event.outcome
    family = event.family.value
    update = metrics.update
    update(f"{SYNC}_last_timestamp_seconds", now, family)
    for moment in event.triggers:
        seconds = max(now - moment, 0.0)
        update("kubeproxy_network_programming_duration_seconds", seconds, family)
    for table, total in counts.items():
        update(f"{SYNC}_iptables_total", total, table, family)
        update(f"{SYNC}_iptables_last", outcome.lines.get(table, 0), table, family)
    update(f"{SYNC}_no_local_endpoints_total", rules.no_local_internal, "internal", family)
    update(f"{SYNC}_no_local_endpoints_total", rules.no_local_external, "external", family)
    update("onenth_set_aside_services", len(event.syncer.quarantine.entries), family)
    services = [syncer.rules.services.keys() for syncer in syncers]
    largest = max(services, key=len)  # so that a family without Services costs nothing
    additional = sum(len(keys - largest) for keys in services if keys is not largest)
    update("onenth_services", len(largest) + additional)
    update("onenth_endpoints", sum(syncer.rules.total_endpoints for syncer in syncers))
