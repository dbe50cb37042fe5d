"""Tests for the Kubernetes Events about Services, and for the Local Services in the status."""

from typing import Any

import msgspec
import pytest

from agent.cli.status import as_text
from agent.errors import RestoreError, RestoreErrorKind
from agent.proxy.cluster.event_recorder import NodeEvent
from agent.proxy.cluster.objects import Kind, Object, Service
from agent.proxy.cluster.source import Deleted, Event
from agent.proxy.state.limits import MAX_PORTS
from agent.proxy.state.services import AddressPolicy
from agent.proxy.state.store import Store
from agent.proxy.sync.events import SyncFailed
from agent.report.conditions import ProxyCondition
from agent.report.http.http_server import Listener
from agent.report.service_events import ServiceEvents, count_nodes
from kubectl_onenth.objects.nodes import ClusterNode
from kubectl_onenth.reports.pod_names import PodNames
from kubectl_onenth.reports.status_report import status_report
from tests.support import decoded as cluster
from tests.support.fakes.controller_harness import V4, upsert
from tests.support.report.reporting_harness import ReportingHarness

WEB = cluster.key()
IPS = ["198.51.100.1", "198.51.100.2"]
LOCAL: dict[str, Any] = {
    "type": "LoadBalancer",
    "externalTrafficPolicy": "Local",
    "healthCheckNodePort": 31000,
    "ingress": ["203.0.113.1"],
}


def web(uid: str = "uid-1", annotation: str = "", **spec: Any) -> Service:
    service = cluster.service(**spec)
    annotations = {"onenth.dev/failover": annotation} if annotation else {}
    metadata = msgspec.structs.replace(service.metadata, uid=uid, annotations=annotations)
    return msgspec.structs.replace(service, metadata=metadata)


def started(*objects: Object, **settings: Any) -> ReportingHarness:
    harness = ReportingHarness(**settings)
    harness.list_all(*objects)
    return harness


def identities(*harnesses: ReportingHarness) -> set[str]:
    return {notice.identity for harness in harnesses for notice in harness.notices}


def test_an_unchanged_problem_is_reported_once() -> None:
    harness = started(web(annotation="odd"))
    harness.handle(upsert(web(annotation="odd", ip="10.96.0.2")))
    harness.list_all(web(annotation="odd"))

    assert [notice.uid for notice in harness.notices] == ["uid-1"]


@pytest.mark.parametrize(
    ("change", "is_current"),
    [
        (upsert(web(annotation="odd", ip="10.96.0.2")), True),
        (upsert(web()), False),
        (upsert(web("uid-2", "odd")), False),
        (Deleted(Kind.SERVICE, WEB), False),
    ],
)
def test_an_event_is_current_while_its_problem_lasts(change, is_current):
    harness = started(web(annotation="odd"))
    harness.handle(change)

    assert harness.reporter.is_current(harness.notices[0]) is is_current


def test_a_changed_problem_gets_another_event() -> None:
    harness = started(web(annotation="odd"))
    harness.handle(upsert(web(annotation="odder")))

    assert len(identities(harness)) == 2


def test_a_service_that_was_recreated_between_two_lists_gets_another_event() -> None:
    harness = started(web("uid-1", "odd"))
    harness.list_all(web("uid-2", "odd"))

    assert [notice.uid for notice in harness.notices] == ["uid-1", "uid-2"]
    assert len(identities(harness)) == 2


def test_a_recreated_oversized_service_gets_another_event() -> None:
    ports = [{"name": f"p{n}", "port": n + 1} for n in range(MAX_PORTS + 1)]
    harness = started(web("uid-1", ports=ports))
    harness.list_all(web("uid-2", ports=ports))

    assert [(notice.reason, notice.uid) for notice in harness.notices] == [
        ("ServiceTooLarge", "uid-1"),
        ("ServiceTooLarge", "uid-2"),
    ]


@pytest.mark.parametrize("port", [22, 10250])
@pytest.mark.parametrize(
    ("cluster_ip", "template"), [("10.96.0.1", "192.0.2.{}"), ("fd00:96::1", "2001:db8::{}")]
)
def test_nodes_agree_on_a_problem_with_their_own_ips(
    cluster_ip: str, template: str, port: int
) -> None:
    ips = [template.format(number) for number in range(1, 4)]
    events: list[NodeEvent] = []
    for ip in ips:
        store = Store("node", AddressPolicy(host_ports=frozenset({port})))
        store.set_host_ips([ip])
        change = store.put_service(web(ip=cluster_ip, externalIPs=ips, ports=[{"port": port}]))
        ServiceEvents(store, events.append).set_problems(WEB, change.problems[WEB])

    assert len({event.note for event in events}) == 3
    assert len({event.identity for event in events}) == 1


def test_a_conflict_at_another_address_gets_another_event() -> None:
    older = cluster.service(
        "db", "10.96.0.2", namespace="payroll", created="2000-01-01T00:00:00Z", externalIPs=IPS
    )
    harness = started(older)
    for ip in IPS:
        harness.handle(upsert(web(created="2020-01-01T00:00:00Z", externalIPs=[ip])))

    assert len(identities(harness)) == 2
    assert "payroll" not in str(harness.notices)


def test_nodes_agree_on_a_health_check_port_that_they_cannot_bind() -> None:
    nodes = [started(web(**LOCAL)) for _ in range(3)]
    for number, node in enumerate(nodes):
        node.reporter.node = f"node-{number}"
        node.reporter.port_failed(Listener(WEB, f"192.0.2.{number}", 31000), f"error {number}")

    assert len(identities(*nodes)) == 1
    assert nodes[0].notices[0].uid == "uid-1"


def test_a_quarantine_event_does_not_quote_the_kernels_error() -> None:
    harness = started()
    harness.kernels[V4].refuse("10.96.0.1")
    harness.handle(upsert(web()), upsert(cluster.endpoint_slice("10.64.0.1")))
    harness.later(5.0)

    (notice,) = harness.notices
    assert (notice.reason, notice.service, notice.uid) == ("ServiceQuarantined", WEB, "uid-1")
    assert harness.status.families[0].quarantined[0].reason not in notice.note


def test_an_event_about_the_node_does_not_quote_a_rule(monkeypatch: pytest.MonkeyPatch) -> None:
    harness = started(web())
    monkeypatch.setattr(harness.reporter.health, "overdue_families", lambda: [V4])
    error = RestoreError('--comment "payroll/db cluster IP"', RestoreErrorKind.INPUT)
    harness.publish(SyncFailed(V4, error, seconds=0.1, retry_seconds=1.0, full=True))

    (notice,) = harness.notices
    assert notice.reason == "RulesOutOfDate"
    assert "payroll" not in notice.note


def test_a_node_is_counted_once_however_many_endpoints_it_has() -> None:
    store = Store("node-0")
    for service, first in (("web", 0), ("db", 2)):
        pods = [
            {"addresses": [f"10.64.{first}.{n + 1}"], "nodeName": f"node-{first + n % 3}"}
            for n in range(9)
        ]
        store.put_slice(cluster.endpoint_slice(*pods, service=service))

    assert count_nodes(store) == 5


# Local Services ------------------------------------------------------------------------------


def test_local_services_are_named_if_pods_are_not_recognized() -> None:
    harness = started(web(**LOCAL), cluster.service("other", "10.96.0.2"))
    status = harness.status

    assert [(each.reason, each.family) for each in status.conditions] == [
        ("PodsUnrecognized", "IPv4")
    ]
    assert "affected shop/web: pods are not" in " ".join(" ".join(as_text(status)).split())
    (row,) = status_report(
        {ClusterNode(name="node"): status}, PodNames(lambda *_, **__: ()), {}
    ).nodes
    assert row.notes[0].startswith("shop/web: pods are not recognized")
    assert harness.metric("onenth_unreachable_local_services", ip_family="IPv4") == 1
    assert len(harness.events("pods are not recognized, which affects Local Services")) == 1


@pytest.mark.parametrize(("cidr", "named"), [("10.64.0.0/16", ()), ("fd00::/48", ("shop/web",))])
def test_only_a_cidr_of_the_services_family_helps(cidr: str, named: tuple[str, ...]) -> None:
    harness = started(web(**LOCAL), cluster_cidrs=(cidr,))

    details = harness.details(ProxyCondition.PODS_UNRECOGNIZED)
    assert tuple(text.partition(":")[0] for text in details) == named


@pytest.mark.parametrize("change", [upsert(web()), Deleted(Kind.SERVICE, WEB)])
def test_a_service_that_stops_being_local_is_not_named(change: Event) -> None:
    harness = started(web(**LOCAL))
    harness.handle(change)
    harness.later(5.0)

    assert harness.details(ProxyCondition.PODS_UNRECOGNIZED) == ()
