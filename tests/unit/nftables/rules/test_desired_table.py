"""Tests for ``DesiredTable``: the nftables table's content, nft commands and statistics.

A *full sync* rewrites the whole table. To test incremental updates instead, the helper
``TableUpdates.put`` adds or updates API objects and returns the nft commands for just that change.

With session affinity, each endpoint has an *affinity set*, which holds its clients' IPs.
"""

from collections import Counter
from typing import Any

import pytest
from msgspec.structs import replace

from agent.addresses import Family
from agent.nftables.rules.table_content import DesiredTable
from agent.proxy.cluster.objects import Key
from agent.proxy.state.model import NodeConfig
from tests.support.nftables.table_updates import NODE, TableUpdates
from tests.support.objects import OTHER_NODE, endpoint, endpoint_slice, port, service

CLIENT_SET = "endpoint-default/a/tcp//10.64.1.1/8080"


def table_with_affinity(seconds: int = 60) -> TableUpdates:
    """Return a table with one Service: ``a``, with session affinity and the endpoint 10.64.1.1."""
    table = TableUpdates()
    config = {"clientIP": {"timeoutSeconds": seconds}}
    table.put(
        service("a", "10.96.0.1", sessionAffinity="ClientIP", sessionAffinityConfig=config),
        endpoint_slice("a", "10.64.1.1"),
    )
    return table


def test_a_full_sync_declares_and_flushes_everything_before_it_writes() -> None:
    lines = DesiredTable(NODE).full_sync_commands().split("\n")

    assert lines[:5] == [
        "add table ip onenth",
        "add counter ip onenth ct_state_invalid_dropped_pkts",
        "flush table ip onenth",
        "add set ip onenth cluster-ips { typeof ip daddr ; }",
        "flush set ip onenth cluster-ips",
    ]
    assert "flush map ip onenth services" in lines
    assert (
        "add chain ip onenth nat-output { type nat hook output priority -102 ; policy accept ; }"
        in lines
    )
    assert lines[-2:] == ["add element ip onenth node-port-ips { 192.0.2.10 }", ""]


def test_node_ports_never_use_a_loopback_address() -> None:
    table = DesiredTable(replace(NODE, node_port_ips=("127.0.0.1", "192.0.2.10")))

    assert table.content().elements["node-port-ips"] == {"192.0.2.10": ""}


def test_a_full_sync_deletes_only_unknown_chains_and_sets() -> None:
    table = table_with_affinity().rules

    lines = table.full_sync_commands(
        {"translate", "old"}, {"services", CLIENT_SET, "old"}
    ).splitlines()

    assert (
        f"add set ip onenth {CLIENT_SET} {{ typeof ip saddr ; flags dynamic,timeout ; }}" in lines
    )
    assert lines[-3:] == [
        "flush chain ip onenth old",
        "delete chain ip onenth old",
        "delete set ip onenth old",
    ]
    assert sum(line.startswith("delete") for line in lines) == 2
    assert f"flush set ip onenth {CLIENT_SET}" not in lines


def test_a_full_sync_flushes_an_affinity_set_whose_timeout_was_lowered() -> None:
    """Without a flush, clients already in the set would keep their old, longer timeout."""
    table = table_with_affinity(60).rules

    table.update(table_with_affinity(30).store)

    assert table.full_sync_commands().splitlines()[-1] == f"flush set ip onenth {CLIENT_SET}"


def test_the_set_of_a_removed_endpoint_is_deleted_but_not_flushed() -> None:
    lines = table_with_affinity().put(endpoint_slice("a", "10.64.1.2"))

    assert lines[-1] == f"delete set ip onenth {CLIENT_SET}"
    assert not any(line.startswith("flush set") for line in lines)


def test_adding_an_endpoint_keeps_the_existing_affinity_set() -> None:
    lines = table_with_affinity().put(endpoint_slice("a", "10.64.1.1", "10.64.1.2"))

    assert not any(line.startswith(("flush set", "delete set")) for line in lines)


def test_content_for_a_subset_of_services_has_only_their_cluster_ips() -> None:
    table = TableUpdates()
    table.put(service("a", "10.96.0.1"), service("b", "10.96.0.2"))

    assert table.rules.content([Key("default", "b")]).elements["cluster-ips"] == {"10.96.0.2": ""}
    assert len(table.rules.content().elements["cluster-ips"]) == 2


def test_a_new_node_config_updates_the_service_rules() -> None:
    table = table_with_affinity()

    table.rules.recompile(table.store, replace(NODE, masquerade_all=True, masquerade_bit=1))

    rules = table.rules.content().chains["cluster-default/a/tcp/"].rules
    assert rules[0] == "meta mark set meta mark | 0x2"


def test_ipv6_addresses_in_chain_names_use_dots_instead_of_colons() -> None:
    table = TableUpdates()
    table.rules = DesiredTable(NodeConfig(Family.V6, "node-1"))

    lines = table.put(
        service("a", "fd00:96::1", sessionAffinity="ClientIP"), endpoint_slice("a", "fd00:64::1")
    )

    name = "endpoint-default/a/tcp//fd00.64..1/8080"
    remember = f"update @{name} {{ ip6 saddr timeout 10800s }}"
    dnat = "meta l4proto tcp dnat ip6 to [fd00:64::1]:8080"
    assert f"add rule ip6 onenth {name} {remember} {dnat}" in lines


def test_zone_hints_select_the_endpoints_for_this_zone() -> None:
    table = TableUpdates()
    table.rules = DesiredTable(replace(NODE, zone="b"))
    endpoints = [
        endpoint(ip, OTHER_NODE, hints={"forZones": [{"name": zone}]})
        for ip, zone in (("10.64.1.1", "a"), ("10.64.1.2", "b"))
    ]

    table.put(service("a", "10.96.0.1"), endpoint_slice("a", *endpoints))

    assert list(table.rules.content().elements["tcp-endpoints"].values()) == ["10.64.1.2 . 8080"]


def test_node_hints_select_the_endpoints_for_this_node() -> None:
    table = TableUpdates()
    endpoints = [
        endpoint(ip, OTHER_NODE, hints={"forNodes": [{"name": node}]})
        for ip, node in (("10.64.1.1", OTHER_NODE), ("10.64.1.2", "node-1"))
    ]

    table.put(service("a", "10.96.0.1"), endpoint_slice("a", *endpoints))

    assert list(table.rules.content().elements["tcp-endpoints"].values()) == ["10.64.1.2 . 8080"]


def test_statistics_track_added_and_removed_endpoints() -> None:
    table = TableUpdates()
    rules = table.rules
    policies: dict[str, Any] = {"internalTrafficPolicy": "Local", "externalTrafficPolicy": "Local"}
    for number, name in enumerate("ab", 1):
        ports = [port(node_port=30080 + number)]
        table.put(
            service(name, f"10.96.0.{number}", ports=ports, type="NodePort", **policies),
            endpoint_slice(name, "10.64.2.1", "10.64.2.2"),
        )
    assert (rules.total_endpoints, rules.no_local_internal, rules.no_local_external) == (4, 2, 2)

    table.put(endpoint_slice("a"))

    assert (rules.total_endpoints, rules.no_local_internal, rules.no_local_external) == (2, 1, 1)
    # Service "a" now has no endpoints, so its 2 map elements reject its cluster IP and node port.
    # Service "b" has only remote endpoints, and needs 5 elements: 2 to drop traffic under its Local
    # policies, 1 to send its node port to a chain, and 1 for each of its two endpoints.
    assert sum(each.size for each in rules.services.values()) == 2 + 5
    assert rules.counts() == {"onenth": rules.content().size}


def test_an_unchanged_service_needs_no_command() -> None:
    table = table_with_affinity()

    table.rules.update(table.store)

    assert not table.rules.pending
    assert table.rules.changes() == ""


def test_the_table_has_the_affinity_sets_of_all_services() -> None:
    table = table_with_affinity()

    table.put(service("b", "10.96.0.2"))

    assert table.rules.content().sets == {CLIENT_SET, "affinity-overflows"}


def test_a_service_of_the_other_ip_family_causes_no_pending_change() -> None:
    table = TableUpdates()
    table.put(service("a", "fd00:96::1"))

    table.rules.update(table.store)

    assert not table.rules.pending


def test_a_full_sync_recreates_the_endpoint_maps_before_any_rule_uses_them() -> None:
    """The kernel would walk a flushed map's old elements once for every chain that uses it."""
    table = TableUpdates()
    table.put(service("a", "10.96.0.1"), endpoint_slice("a", "10.64.1.1"))

    commands = table.rules.full_sync_commands(existing_sets={"tcp-endpoints"})

    steps = ("delete set ip onenth tcp-endpoints", "add map ip onenth tcp-endpoints", "add rule")
    assert sorted(steps, key=commands.index) == list(steps)


@pytest.mark.parametrize("policy", ["Cluster", "Local"])
def test_the_chains_that_use_one_endpoint_map_are_bounded(policy: str) -> None:
    """Service n has n endpoints, all on this node, so no two Services can share a chain."""
    table = TableUpdates()
    for n in range(1, 101):
        pods = [endpoint(f"10.64.1.{last}", NODE.name) for last in range(1, n + 1)]
        spec = service(f"s{n}", f"10.96.0.{n}", internalTrafficPolicy=policy)
        table.put(spec, endpoint_slice(f"s{n}", *pods))

    last_rules = [chain.rules[-1] for chain in table.rules.content().chains.values()]
    users = Counter(rule.rpartition("@")[2] for rule in last_rules if rule.startswith("dnat"))

    assert users.pop("tcp-endpoints") == (64 if policy == "Cluster" else 2)
    assert max(users.values()) == 32
