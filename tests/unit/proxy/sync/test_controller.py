"""Tests for how the controller turns Service, EndpointSlice and Node events into rules.

A *rejected* object is one that could not be decoded.

``ControllerHarness`` runs the controller against fake iptables, with a manual clock that starts at
100 s. The minimum sync period is 1 s, and audits run every 30 s. ``harness.notes`` records the
events that the controller reports, and ``harness.restores()`` counts writes to the nat table.
"""

import itertools
import math
from collections.abc import Sequence
from typing import Any

import pytest

from agent.proxy.cluster.objects import Key, Kind, Node
from agent.proxy.cluster.source import Deleted, ListReplaced, ObjectRejected, Upserted
from agent.proxy.state.node import KernelFacts, NodeInfo
from agent.proxy.sync.events import (
    ListChecked,
    NodeChanged,
    NodeConfigChanged,
    ObjectsChanged,
    Synced,
    SyncRequested,
)
from tests.support import decoded as cluster
from tests.support.decoded import NODE
from tests.support.fakes.controller_harness import (
    V4,
    V6,
    ControllerHarness,
    annotate,
    dual,
    lists,
    upsert,
)
from tests.support.objects import convert

# Startup ----------------------------------------------------------------------------------


@pytest.mark.parametrize("order", list(itertools.permutations(range(3))))
def test_nothing_is_written_before_all_lists_are_complete(order: Sequence[int]) -> None:
    """The first sync waits for the Service, EndpointSlice and Node lists, in any order."""
    harness = ControllerHarness()
    events = lists(cluster.service(), cluster.endpoint_slice("10.0.0.1"))
    for position in order[:2]:
        harness.handle(events[position])
        harness.later(3600)
    before = harness.controller.ready, harness.controller.next_due_at(), harness.restores()
    harness.handle(events[order[2]])

    assert before == (False, math.inf, 0)
    assert harness.controller.ready
    assert "DNAT --to-destination 10.0.0.1:8080" in harness.nat()
    assert harness.notes.families(Synced) == [V4, V6]


def test_changes_before_the_lists_are_complete_are_not_lost() -> None:
    """A slice update that arrives before the Node list is included in the first sync."""
    harness = ControllerHarness()
    services, slices, node = lists(cluster.service(), cluster.endpoint_slice("10.0.0.1"))
    harness.handle(services, slices, upsert(cluster.endpoint_slice("10.0.0.9")), node)

    assert "10.0.0.9:8080" in harness.nat()
    assert "10.0.0.1:8080" not in harness.nat()


def test_slices_that_are_listed_before_their_services_are_counted() -> None:
    """``ObjectsChanged``, which feeds the change metrics, must not depend on the list order."""
    harness = ControllerHarness()
    services, slices, _ = lists(cluster.service(), cluster.endpoint_slice("10.0.0.1"))
    harness.handle(slices, services)

    counted = {kind: number for kind, _, number in harness.notes.of(ObjectsChanged)}
    assert counted == {Kind.SLICE: 1, Kind.SERVICE: 1}


def test_first_sync_uses_the_zone_of_the_node() -> None:
    """Zone hints apply from the start, even though the Node list is the last to arrive."""
    harness = ControllerHarness()
    zones = {"here": "10.0.0.1", "there": "10.0.0.2"}
    near = [
        cluster.endpoint(ip, node="n", hints=cluster.hints(zones=[zone]))
        for zone, ip in zones.items()
    ]
    service = cluster.service(trafficDistribution="PreferSameZone")
    services, slices, _ = lists(service, cluster.endpoint_slice(*near))
    labels = {"topology.kubernetes.io/zone": "here"}
    harness.handle(services, slices, ListReplaced(Kind.NODE, (cluster.node(labels=labels),)))

    assert "10.0.0.1:8080" in harness.nat()
    assert "10.0.0.2:8080" not in "".join(harness.kernels[V4].inputs)


def test_missing_node_is_reported_and_does_not_prevent_the_first_sync() -> None:
    """If the Node list doesn't include this node, ``NodeChanged`` is reported with None."""
    harness = ControllerHarness()
    services, slices, _ = lists(cluster.service())
    harness.handle(services, slices, ListReplaced(Kind.NODE, (cluster.node("another"),)))

    assert harness.notes.of(NodeChanged) == [(None,)]
    assert harness.notes.families(Synced) == [V4, V6]


def test_node_config_is_reported_even_if_the_node_does_not_change_it() -> None:
    """Other components rely on ``NodeConfigChanged`` at startup to learn the node port IPs."""
    harness = ControllerHarness(ips=("192.0.2.10",), node_port_addresses=("192.0.2.0/24",))
    harness.list_all()
    views = {view.family: view.node_port_ips for (view,) in harness.notes.of(NodeConfigChanged)}

    assert views == {V4: ("192.0.2.10",), V6: ()}


# Service and EndpointSlice changes --------------------------------------------------------


def test_a_change_syncs_only_the_affected_ip_family() -> None:
    """Adding an IPv6 endpoint to a dual-stack Service doesn't rewrite the IPv4 rules."""
    harness = ControllerHarness()
    harness.list_all(dual(), cluster.endpoint_slice("10.0.0.1"))
    before = harness.restores(V4), harness.restores(V6)
    harness.now += 5
    harness.handle(upsert(cluster.endpoint_slice("fd00::1", name="web-6", family="IPv6")))

    assert (harness.restores(V4), harness.restores(V6)) == (before[0], before[1] + 1)
    assert "[fd00::1]:8080" in harness.nat(V6)


def test_irrelevant_annotation_requests_no_sync() -> None:
    harness = ControllerHarness()
    harness.list_all(cluster.service(), cluster.endpoint_slice("10.0.0.1"))
    requests = len(harness.notes.of(SyncRequested))
    noise = {"control-plane.alpha.kubernetes.io/leader": "node-b"}
    harness.handle(upsert(annotate(cluster.endpoint_slice("10.0.0.1"), noise)))

    assert len(harness.notes.of(SyncRequested)) == requests
    assert harness.controller.next_due_at() == 130.0  # only the periodic audit is scheduled


def test_changes_within_the_minimum_period_cause_one_restore() -> None:
    harness = ControllerHarness()
    harness.list_all(cluster.service())
    before = harness.restores()
    for number in range(1, 51):
        harness.now += 0.01
        harness.handle(upsert(cluster.endpoint_slice(f"10.0.0.{number}")))

    assert harness.restores() == before
    assert harness.wait() == pytest.approx(0.5)
    assert harness.restores() == before + 1
    assert "10.0.0.50:8080" in harness.nat()


def test_objects_missing_from_a_relist_are_deleted() -> None:
    harness = ControllerHarness()
    harness.list_all(
        cluster.service("a", "10.96.0.1"),
        cluster.service("b", "10.96.0.2"),
        cluster.endpoint_slice("10.0.0.1", service="a"),
        cluster.endpoint_slice("10.0.0.2", service="b"),
    )
    harness.now += 5
    harness.handle(ListReplaced(Kind.SERVICE, (cluster.service("a", "10.96.0.1"),)))

    assert "10.0.0.1:8080" in harness.nat()
    assert "10.0.0.2:8080" not in harness.nat()
    assert "10.96.0.2" not in harness.nat()


def test_a_rejected_service_is_treated_as_deleted() -> None:
    """The object is reported and loses its rules. Other objects keep their rules."""
    harness = ControllerHarness()
    harness.list_all(
        cluster.service("a", "10.96.0.1"),
        cluster.service("b", "10.96.0.2"),
        cluster.endpoint_slice("10.0.0.1", service="a"),
        cluster.endpoint_slice("10.0.0.2", service="b"),
    )
    harness.now += 5
    rejected = ObjectRejected(Kind.SERVICE, cluster.key("b"), "garbled")
    harness.handle(rejected)

    assert harness.notes.of(ObjectRejected) == [(rejected,)]
    assert "10.0.0.1:8080" in harness.nat()
    assert "10.0.0.2:8080" not in harness.nat()


def test_rejected_node_is_reported_and_the_previous_one_is_kept() -> None:
    """If a watch event has an undecodable Node, the agent keeps using the last good version.

    If the Node is undecodable in a relist, however, the agent treats it as missing.
    """
    harness = ControllerHarness()
    harness.list_all()
    rejected = ObjectRejected(Kind.NODE, Key("", NODE), "garbled")
    harness.handle(rejected)
    nodes = len(harness.notes.of(NodeChanged))
    harness.handle(ListReplaced(Kind.NODE, (), (rejected,)))

    assert harness.notes.of(ObjectRejected) == [(rejected,), (rejected,)]
    assert nodes == 1
    assert harness.notes.of(NodeChanged)[1:] == [(NodeInfo(exists=False),)]


def test_list_reports_exactly_its_invalid_objects() -> None:
    harness = ControllerHarness()
    bad = cluster.service("bad", "10.96.0.7", externalIPs=["nonsense"])
    services = (cluster.service("good", "10.96.0.1"), bad)
    rejected = (ObjectRejected(Kind.SERVICE, Key("shop", "worse"), "garbled"),)
    harness.handle(ListReplaced(Kind.SERVICE, services, rejected))
    harness.handle(ListReplaced(Kind.SERVICE, services[:1]))

    assert harness.notes.problems() != []
    assert harness.notes.of(ListChecked) == [
        (Kind.SERVICE, {cluster.key("bad"), cluster.key("worse")}),
        (Kind.SERVICE, set()),
    ]


def test_corrected_or_deleted_object_is_reported_as_valid() -> None:
    harness = ControllerHarness()
    harness.list_all()
    bad = cluster.service("web", externalIPs=["nonsense"])
    harness.handle(upsert(bad))
    settled = list(harness.notes.valid())
    harness.handle(upsert(cluster.service("web")), Deleted(Kind.SERVICE, cluster.key("web")))

    assert settled == []
    assert harness.notes.valid() == [(Kind.SERVICE, cluster.key("web"))] * 2


# Node changes -----------------------------------------------------------------------------


def test_new_address_causes_a_sync_only_if_node_ports_use_it() -> None:
    harness = ControllerHarness(node_port_addresses=("192.0.2.0/24",))
    harness.list_all()
    before = harness.restores(V4), harness.restores(V6)
    harness.facts = KernelFacts(addresses=("192.0.2.10/24", "198.51.100.1/24", "2001:db8::10/64"))
    harness.later(30)
    unchanged = harness.restores(V4), harness.restores(V6)
    harness.facts = KernelFacts(addresses=("192.0.2.10/24", "192.0.2.77/24", "2001:db8::10/64"))
    harness.later(30)

    assert unchanged == before
    assert (harness.restores(V4), harness.restores(V6)) == (before[0] + 1, before[1])
    assert "-d 192.0.2.77" in harness.nat()


def test_zone_change_causes_a_full_sync() -> None:
    """Both IP families are synced. A later update that only adds another label causes no sync."""
    label = "topology.kubernetes.io/zone"
    harness = ControllerHarness()
    harness.list_all(cluster.service())
    harness.now += 5
    harness.handle(Upserted(Kind.NODE, cluster.node(labels={label: "here"})))
    after = [(args[0], args[1].full) for args in harness.notes.of(Synced)[2:]]
    harness.now += 5
    harness.handle(Upserted(Kind.NODE, cluster.node(labels={label: "here", "app": "x"})))

    assert after == [(V4, True), (V6, True)]
    assert len(harness.notes.of(Synced)) == 4


def test_node_deletion_and_recreation_are_reported_once() -> None:
    """Events for other Nodes are ignored."""
    harness = ControllerHarness()
    harness.list_all()
    other = Deleted(Kind.NODE, Key("", "another"))
    gone = Deleted(Kind.NODE, Key("", NODE))
    harness.handle(other, gone, gone, Upserted(Kind.NODE, cluster.node()))

    assert harness.notes.of(NodeChanged) == [
        (NodeInfo(),),
        (NodeInfo(exists=False),),
        (NodeInfo(),),
    ]


def test_a_node_keeps_its_last_known_addresses_and_pod_cidrs() -> None:
    """The rules don't change when the Node is deleted, or recreated without IPs and pod CIDRs.

    Both states are reported as problems. Once the Node has new values, the rules use them.
    """
    harness = ControllerHarness(
        detect_mode="NodeCIDR", node_port_addresses=("primary",), ips=("192.0.2.10",)
    )

    def node(last: int) -> Node:
        address = {"type": "InternalIP", "address": f"192.0.2.{last}"}
        spec = {"podCIDR": f"10.64.{last}.0/24"}
        return cluster.node(spec=spec, status={"addresses": [address]})

    def problems() -> list[str]:
        return [problem.text for kind, problem in harness.notes.problems() if kind is Kind.NODE]

    services, slices, _ = lists(cluster.service(), cluster.endpoint_slice("10.0.0.1"))
    harness.handle(services, slices, ListReplaced(Kind.NODE, (node(10),)))
    before = harness.nat()
    harness.now += 5
    harness.handle(Deleted(Kind.NODE, Key("", NODE)))
    deleted = harness.nat(), problems()
    harness.handle(Upserted(Kind.NODE, cluster.node()))
    empty = harness.nat(), problems()
    settled = (Kind.NODE, Key("", NODE)) in harness.notes.valid()
    harness.now += 5
    harness.handle(Upserted(Kind.NODE, node(11)))

    last_known = "using its last known addresses and pod CIDRs"
    assert "10.64.10.0/24" in before
    assert deleted == (before, [f"it was deleted; {last_known}"])
    assert empty == (
        before,
        [*deleted[1], f"its addresses or pod CIDRs are missing; {last_known}"],
    )
    assert not settled
    assert "10.64.11.0/24" in harness.nat()
    assert (Kind.NODE, Key("", NODE)) in harness.notes.valid()


def test_sysctls_are_read_again_at_each_audit() -> None:
    """Enabling ``nf_conntrack_tcp_be_liberal`` removes the rule that drops INVALID packets."""
    harness = ControllerHarness()
    harness.list_all()
    before = "--ctstate INVALID" in str(harness.kernels[V4].texts("filter"))
    harness.facts = KernelFacts(tcp_liberal=True, addresses=harness.facts.addresses)
    harness.later(31)

    assert before
    assert "--ctstate INVALID" not in str(harness.kernels[V4].texts("filter"))


def test_object_of_the_wrong_kind_is_an_error() -> None:
    alien: Any = Upserted(Kind.SERVICE, convert(Kind.NODE, {"metadata": {"name": "x"}}))
    with pytest.raises(TypeError, match="Node"):
        ControllerHarness().handle(alien)
