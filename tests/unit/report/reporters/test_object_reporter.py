"""Test how invalid objects are reported, and Services that exceed a size limit."""

import msgspec
import structlog.testing

from agent.proxy.cluster.objects import Kind
from agent.proxy.cluster.source import Deleted, ObjectRejected
from agent.proxy.state.services import Problem
from agent.proxy.sync.events import ListChecked, ObjectChecked, OversizedChanged
from agent.report.conditions import ProxyCondition
from tests.support import decoded as cluster
from tests.support.fakes.controller_harness import V4, dual, upsert


def test_invalid_objects_are_reported_until_they_are_valid(harness) -> None:
    """Each problem is observed twice but logged only once."""
    report = harness.reporter.observe
    with structlog.testing.capture_logs() as logged:
        for _ in range(2):
            report(ObjectRejected(Kind.SERVICE, cluster.key("bad"), "no good"))
            problems = [Problem(cluster.key("odd"), text) for text in ("one part", "another")]
            report(ObjectChecked(Kind.SLICE, cluster.key("odd"), problems))

    assert [
        (entry.kind, entry.object, entry.reasons) for entry in harness.status.invalid_objects
    ] == [
        ("Service", "shop/bad", ("no good",)),
        ("EndpointSlice", "shop/odd", ("one part", "another")),
    ]
    assert [line["reason"] for line in logged] == ["no good", "one part", "another"]
    assert harness.metric("onenth_invalid_objects", kind="Service") == 1

    report(ObjectChecked(Kind.SLICE, cluster.key("odd"), []))
    report(ListChecked(Kind.SERVICE, ()))
    assert harness.status.invalid_objects == ()
    assert harness.metric("onenth_invalid_objects", kind="Service") == 0


def test_the_status_lists_only_current_problems(harness) -> None:
    """Each update of an object replaces its earlier problems instead of adding to them."""

    def reasons() -> list[tuple[str, ...]]:
        return [entry.reasons for entry in harness.status.invalid_objects]

    for text in ("x", "y"):
        harness.handle(upsert(cluster.service("odd", "10.96.0.9", externalIPs=[text])))
        assert reasons() == [(f"external IP {text!r} is not an IP address",)]
    harness.handle(ObjectRejected(Kind.SERVICE, cluster.key("odd"), "no good"))
    assert reasons() == [("no good",)]
    harness.handle(upsert(cluster.service("odd", "10.96.0.9")))
    assert reasons() == []


def test_a_service_over_a_limit_is_reported_as_oversized_until_it_shrinks(
    harness,
) -> None:
    """A Service with 10,001 external IPs, one over the limit, is still served on its cluster IP."""
    ips = [f"198.18.{n // 250}.{n % 250}" for n in range(10001)]
    reason = "it has 10001 external IPs, of which 10000 are read"
    harness.list_all(cluster.service(externalIPs=ips), cluster.endpoint_slice("10.0.0.1"))
    harness.wait()

    assert "10.96.0.1" in harness.nat()
    assert harness.details(ProxyCondition.SERVICES_OVERSIZED) == (
        f"shop/web is partially served: {reason}",
    )
    assert harness.metric("onenth_quarantined_services", ip_family="IPv4") == 0
    assert harness.metric("onenth_oversized_services", ip_family="IPv4") == 1
    assert [notice.reason for notice in harness.notices] == ["ServiceTooLarge"]
    (logged,) = harness.events("Service too large, only partially served")
    assert logged["reason"] == reason

    harness.handle(upsert(cluster.service()))
    harness.wait()

    assert harness.details(ProxyCondition.SERVICES_OVERSIZED) == ()
    assert harness.metric("onenth_oversized_services", ip_family="IPv4") == 0


def test_too_many_endpoints_are_no_longer_reported_once_another_slice_is_deleted(
    harness, monkeypatch
) -> None:
    """The dual-stack Service may have two IPv4 endpoints, and a second slice adds a third."""
    monkeypatch.setattr("agent.proxy.state.limits.MAX_SERVICE_ENDPOINTS", 4)
    (first,) = harness.store.keys(Kind.SLICE)
    harness.handle(upsert(cluster.endpoint_slice("10.64.0.3", name="more")), upsert(dual()))
    assert harness.details(ProxyCondition.SERVICES_OVERSIZED)

    harness.handle(Deleted(Kind.SLICE, first))

    assert (harness.details(ProxyCondition.SERVICES_OVERSIZED), harness.status.invalid_objects) == (
        (),
        (),
    )


def test_a_conflict_is_no_longer_reported_once_the_node_loses_the_contested_ip(
    harness,
) -> None:
    """A load balancer on the node's IP covers a health check node port. No rule depends on that."""
    balancer = cluster.service("lb", "10.96.0.2", ports=[{"port": 32000}], ingress=["192.0.2.10"])
    local = cluster.service(
        "local",
        "10.96.0.3",
        type="LoadBalancer",
        externalTrafficPolicy="Local",
        healthCheckNodePort=32000,
    )
    harness.handle(upsert(balancer), upsert(local))
    assert [entry.object for entry in harness.status.invalid_objects] == ["shop/local"]

    harness.facts = msgspec.structs.replace(harness.facts, addresses=("192.0.2.11/24",))
    harness.later(30.0)

    assert harness.status.invalid_objects == ()


def test_a_rejected_oversized_service_counts_in_both_metrics(harness) -> None:
    harness.kernels[V4].refuse("10.96.0.7")
    harness.handle(upsert(dual("bad", 7)), upsert(cluster.endpoint_slice(service="bad")))
    for _ in range(3):
        harness.later(5.0)

    harness.reporter.observe(OversizedChanged({cluster.key("bad"): (frozenset({V4}), "too big")}))

    assert harness.metric("onenth_quarantined_services", ip_family="IPv4") == 1
    assert harness.metric("onenth_oversized_services", ip_family="IPv4") == 1


def test_problems_of_one_kind_share_a_cluster_wide_event(harness) -> None:
    """Intercepting one of the node's own ports is a problem of that node, though."""
    key = cluster.key("odd")
    problems = [
        Problem(key, "first", "InvalidAnnotation"),
        Problem(key, "second", "InvalidAnnotation"),
        Problem(key, "third", "HostPortCovered"),
    ]
    harness.reporter.observe(ObjectChecked(Kind.SERVICE, key, problems))

    assert [notice.note for notice in harness.notices] == [
        "Service shop/odd: first; second",
        "Service shop/odd: third",
    ]


def test_a_problem_with_a_long_message_gets_one_event(harness) -> None:
    """A repeated problem must be recognized even though its stored message was truncated.

    The reporter keeps only the first 500 characters of each message.
    """
    key = cluster.key("odd")
    checked = ObjectChecked(Kind.SERVICE, key, [Problem(key, "x" * 600, "InvalidAnnotation")])

    harness.reporter.observe(checked)
    harness.reporter.observe(checked)

    assert [notice.reason for notice in harness.notices] == ["InvalidAnnotation"]


def test_a_deleted_invalid_object_is_not_logged_as_valid(harness) -> None:
    harness.controller.handle(upsert(cluster.endpoint_slice("not-an-ip", name="odd")))

    with structlog.testing.capture_logs() as lines:
        harness.controller.handle(Deleted(Kind.SLICE, cluster.key("odd")))

    assert [line["event"] for line in lines] == ["invalid object fixed or deleted"]
