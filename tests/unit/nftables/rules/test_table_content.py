"""Test the table contents and nft(8) commands that nftables mode generates for Services.

For most Services, the ``services`` map sends each IP and port to a shared *entry chain*, such as
``tcp-cluster-2`` for TCP cluster IPs with two endpoints. That chain picks a numbered *slot* at
random, and looks up its endpoint in the ``tcp-endpoints`` map. The expected commands were worked
out by hand.
"""

from typing import Any

from agent.nftables.rules.service_content import assign_slots
from agent.proxy.state.model import Endpoint
from tests.support.nftables.table_updates import TableUpdates
from tests.support.objects import endpoint_slice, service


def test_services_with_the_same_endpoint_count_share_a_chain() -> None:
    """The first Service creates the entry chain, so the second only adds map and set elements."""
    table = TableUpdates()
    first = table.put(
        service("a", "10.96.0.1"), endpoint_slice("a", "10.64.1.1", "10.64.1.2", name="a")
    )
    second = table.put(
        service("b", "10.96.0.2"), endpoint_slice("b", "10.64.1.3", "10.64.1.4", name="b")
    )

    lookup = "dnat ip to ip daddr . tcp dport . numgen random mod"
    assert first == [
        "add chain ip onenth tcp-cluster-2",
        "flush chain ip onenth tcp-cluster-2",
        (
            "add rule ip onenth tcp-cluster-2 ip saddr != 10.64.0.0/16"
            " meta mark set meta mark | 0x4000"
        ),
        f"add rule ip onenth tcp-cluster-2 {lookup} 2 map @tcp-endpoints",
        f"add rule ip onenth tcp-cluster-2 {lookup} 1 map @tcp-endpoints",
        (
            "add element ip onenth services"
            ' { 10.96.0.1 . tcp . 80 comment "default/a" : goto tcp-cluster-2 }'
        ),
        "add element ip onenth tcp-endpoints { 10.96.0.1 . 80 . 0 : 10.64.1.1 . 8080,",
        "10.96.0.1 . 80 . 1 : 10.64.1.2 . 8080 }",
        "add element ip onenth cluster-ips { 10.96.0.1 }",
    ]
    assert second == [
        (
            "add element ip onenth services"
            ' { 10.96.0.2 . tcp . 80 comment "default/b" : goto tcp-cluster-2 }'
        ),
        "add element ip onenth tcp-endpoints { 10.96.0.2 . 80 . 0 : 10.64.1.3 . 8080,",
        "10.96.0.2 . 80 . 1 : 10.64.1.4 . 8080 }",
        "add element ip onenth cluster-ips { 10.96.0.2 }",
    ]


def test_replacing_an_endpoint_changes_one_element() -> None:
    """The new endpoint takes the removed one's slot, wherever it appears in the EndpointSlice."""
    table = TableUpdates()
    table.put(
        service("a", "10.96.0.1"),
        endpoint_slice("a", "10.64.1.1", "10.64.1.2", "10.64.1.3", name="a"),
    )

    assert table.put(endpoint_slice("a", "10.64.1.0", "10.64.1.1", "10.64.1.3", name="a")) == [
        "delete element ip onenth tcp-endpoints { 10.96.0.1 . 80 . 1 }",
        "add element ip onenth tcp-endpoints { 10.96.0.1 . 80 . 1 : 10.64.1.0 . 8080 }",
    ]


def test_a_service_without_endpoints_rejects_connections() -> None:
    """The Service moves to the map of unavailable Services, and its unused chain is deleted."""
    table = TableUpdates()
    table.put(service("a", "10.96.0.1"), endpoint_slice("a", "10.64.1.1", name="a"))

    assert table.put(endpoint_slice("a", name="a")) == [
        'delete element ip onenth services { 10.96.0.1 . tcp . 80 comment "default/a" }',
        "delete element ip onenth tcp-endpoints { 10.96.0.1 . 80 . 0 }",
        (
            "add element ip onenth unavailable-services"
            ' { 10.96.0.1 . tcp . 80 comment "default/a" : goto reject-connection }'
        ),
        "flush chain ip onenth tcp-cluster-1",
        "delete chain ip onenth tcp-cluster-1",
    ]


def test_affinity_set_is_flushed_only_when_the_timeout_is_shortened() -> None:
    """With session affinity, each endpoint has a set of client IPs that expire after the timeout.

    Without a flush, clients already in the set would keep their old, longer timeout.
    """
    table = TableUpdates()

    def sticky(seconds: int) -> dict[str, Any]:
        obj = service("a", "10.96.0.1")
        config = {"clientIP": {"timeoutSeconds": seconds}}
        obj["spec"] |= {"sessionAffinity": "ClientIP", "sessionAffinityConfig": config}
        return obj

    table.put(sticky(60), endpoint_slice("a", "10.64.1.1", name="a"))
    name = "endpoint-default/a/tcp//10.64.1.1/8080"
    shorter, longer = table.put(sticky(30)), table.put(sticky(90))
    key = "numgen inc mod 1 offset 141560950 timeout 300s"
    dnat = "meta l4proto tcp dnat ip to 10.64.1.1:8080"

    assert shorter == [
        f"add chain ip onenth {name}",
        f"flush chain ip onenth {name}",
        f"add rule ip onenth {name} update @{name} {{ ip saddr timeout 30s }} {dnat}",
        f"add rule ip onenth {name} update @affinity-overflows {{ {key} }} {dnat}",
        f"flush set ip onenth {name}",
    ]
    assert [line for line in longer if "flush set" in line] == []
    assert len(longer) == 4


def test_affinity_rules_do_not_depend_on_the_order_of_changes() -> None:
    """Incrementally updated chains must match chains that are compiled from scratch."""
    table, other = TableUpdates(), TableUpdates()
    sticky = service("a", "10.96.0.1")
    sticky["spec"]["sessionAffinity"] = "ClientIP"
    table.put(sticky, endpoint_slice("a", "10.64.1.2", name="a"))
    table.put(endpoint_slice("a", "10.64.1.1", "10.64.1.2", name="a"))
    other.put(sticky, endpoint_slice("a", "10.64.1.1", "10.64.1.2", name="a"))

    name = "everywhere-default/a/tcp/"
    assert table.rules.content().chains[name] == other.rules.content().chains[name]


def test_partial_updates_give_the_same_table_as_a_full_update() -> None:
    table, other = TableUpdates(), TableUpdates()
    table.put(service("a", "10.96.0.1"), endpoint_slice("a", "10.64.1.1", "10.64.1.2", name="a"))
    table.put(service("b", "10.96.0.2"), endpoint_slice("b", "10.64.1.3", name="b"))
    table.put(endpoint_slice("a", "10.64.1.1", name="a"))
    other.put(
        service("a", "10.96.0.1"),
        endpoint_slice("a", "10.64.1.1", name="a"),
        service("b", "10.96.0.2"),
        endpoint_slice("b", "10.64.1.3", name="b"),
    )

    ours, theirs = table.rules.content(), other.rules.content()
    assert (ours.elements, ours.chains) == (theirs.elements, theirs.chains)


def test_endpoints_keep_their_slots_where_possible() -> None:
    """A vacated slot goes to a new endpoint if there is one, or else to the last endpoint."""
    a, b, c, d = (Endpoint(f"10.64.1.{number}", 80) for number in range(4))
    first = assign_slots((), [a, b, c])

    assert first == ("10.64.1.0 . 80", "10.64.1.1 . 80", "10.64.1.2 . 80")
    assert assign_slots(first, [b, c]) == ("10.64.1.2 . 80", "10.64.1.1 . 80")
    assert assign_slots(first, [a, c, d]) == (first[0], "10.64.1.3 . 80", first[2])
    assert assign_slots(first, [d, a, b, c]) == (*first, "10.64.1.3 . 80")
    assert assign_slots(first, []) == ()


def test_service_with_many_ips_does_not_repeat_its_endpoints_per_ip() -> None:
    """The table grows with the number of IPs plus the number of endpoints, not their product.

    The ``tcp-endpoints`` map would repeat the endpoints for every IP, so this Service gets its own
    chains instead. It needs one map element for each of the 101 IPs, one rule for each of the 50
    endpoints, and four rules in its entry chains.
    """
    table, obj = TableUpdates(), service("a", "10.96.0.1")
    obj["spec"]["externalIPs"] = [f"198.51.100.{number}" for number in range(100)]

    table.put(obj, endpoint_slice("a", *(f"10.64.1.{number}" for number in range(50)), name="a"))

    assert [each.size for each in table.rules.services.values()] == [101 + 50 + 4]


def test_external_ip_equal_to_the_cluster_ip_does_not_override_it() -> None:
    """As in iptables mode, the internal traffic policy still applies to that IP."""
    table, obj = TableUpdates(), service("a", "10.96.0.1")
    obj["spec"]["externalIPs"] = ["10.96.0.1"]

    table.put(obj, endpoint_slice("a", "10.64.1.1", name="a"))

    assert list(table.rules.content().elements["services"].values()) == ["goto tcp-cluster-1"]
