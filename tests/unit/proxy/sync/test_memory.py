"""Check that the main loop lets go of API objects once they are deleted."""

import gc
import tracemalloc

import structlog.testing

from agent.proxy.cluster.objects import Kind, key_of
from agent.proxy.cluster.source import Deleted
from tests.support import decoded as cluster
from tests.support.fakes.controller_harness import upsert
from tests.support.report.reporting_harness import ReportingHarness

PADDING = 100_000


def create_and_delete(harness: ReportingHarness, number: int) -> None:
    """Sync and then delete a Service and a slice that have long strings in many fields."""
    name = f"padded-{number}"
    zeros = "0" * PADDING
    service = cluster.service(
        name,
        f"10.96.0.{number}",
        type="LoadBalancer",
        externalIPs=[f"{zeros}198.51.100.{number}"],
        ingress=[f"203.0.113.{number}", f"{zeros}203.0.113.{number}"],
        loadBalancerSourceRanges=[f"192.0.{number}.0/24{' ' * PADDING}"],
    )
    endpoints = cluster.endpoint_slice(
        cluster.endpoint("10.0.0.1", node=f"{zeros}{number}"),
        f"{zeros}10.0.1.{number}",
        service=name,
    )
    harness.handle(upsert(service), upsert(endpoints))
    harness.later(1.0)
    harness.handle(Deleted(Kind.SERVICE, key_of(service)), Deleted(Kind.SLICE, key_of(endpoints)))
    harness.later(1.0)


def test_long_strings_of_deleted_objects_are_released() -> None:
    """Keeping any one of the padded fields would cost ten times ``PADDING`` bytes."""
    harness = ReportingHarness()
    with structlog.testing.capture_logs():
        harness.list_all()
        tracemalloc.start()
        try:
            for number in range(1, 11):
                create_and_delete(harness, number)
            gc.collect()
            retained, _ = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()

    assert retained < 5 * PADDING
