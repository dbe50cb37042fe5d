"""Derive the gauges about each IP family's problems from its conditions, at each scrape."""

import threading
from collections.abc import Callable, Collection
from typing import Any

from agent.addresses import Family
from agent.conditions import Condition
from agent.report.condition_tracker import ConditionTracker
from agent.report.conditions import FailoverCondition, ProxyCondition
from agent.report.metrics.catalog import Metrics
from agent.report.metrics.metric_set import ScrapedMetric


def derive_gauges(
    metrics: Metrics, tracker: ConditionTracker, families: Collection[Family], lock: threading.Lock
) -> None:
    """Have the gauges read ``tracker``, which ``lock`` guards."""

    def derive(gauge: ScrapedMetric, measure: Callable[[Any], int], *sources: Condition) -> None:
        def cases(family: Family) -> list[object]:
            with lock:
                return [case for each in sources for case in tracker.cases(each, family).values()]

        gauge.read_from(lambda: {(family.value,): measure(cases(family)) for family in families})

    derive(metrics.quarantined_services, len, ProxyCondition.SERVICES_QUARANTINED)
    derive(metrics.oversized_services, len, ProxyCondition.SERVICES_OVERSIZED)
    derive(metrics.kernel_problems, len, ProxyCondition.KERNEL_PROBLEM)
    conflicts = ProxyCondition.RULES_CONTESTED, ProxyCondition.KUBE_PROXY_RUNNING
    derive(metrics.rules_contested, any, *conflicts)
    unwritable = FailoverCondition.UNAVAILABLE, ProxyCondition.FAILOVER_TABLE_LEFT
    derive(metrics.failover_available, lambda cases: not cases, *unwritable)
    derive(
        metrics.unreachable_from_pods,
        lambda cases: sum(case["count"] for case in cases),
        ProxyCondition.PODS_UNRECOGNIZED,
    )
    derive(
        metrics.failover_full_sets,
        lambda cases: sum(len(case["sets"]) for case in cases),
        FailoverCondition.SETS_FULL,
    )
