"""Tests for the nftables chains, sets and maps that all Services share.

An *entry chain* DNATs a packet to one of a Service's endpoints. It picks a random number, called a
*slot*, and looks it up in a map of endpoints. Slots 0, 1, ... list the endpoints in the whole
cluster. Under a Local traffic policy, slots 10000, 10001, ... list those on this node.

The expected rules are written by hand.
"""

import pytest
from msgspec.structs import replace

from agent.addresses import Family
from agent.linux.nft.chain import NftChain
from agent.nftables.rules.chains import EntryChain, base_chains, declarations, masquerade_internal
from agent.proxy.state.model import DetectLocal, NodeConfig
from tests.support.nftables.table_updates import NODE

MARK = "meta mark set meta mark | 0x4000"
PODS = "ip saddr 10.64.0.0/16"
MARK_EXTERNAL = f"ip saddr != 10.64.0.0/16 {MARK}"
LOOKUP = "dnat ip to ip daddr . udp dport . numgen random mod"
ANY_1, ANY_2 = (f"{LOOKUP} {n} map @udp-endpoints" for n in (1, 2))
LOCAL_1, LOCAL_2 = (f"{LOOKUP} {n} offset 10000 map @udp-endpoints" for n in (1, 2))
FROM_NODE = (f"fib saddr type local {MARK}", f"fib saddr type local {ANY_2}")


@pytest.mark.parametrize(("family", "ip"), [(Family.V4, "ip"), (Family.V6, "ip6")])
def test_sets_and_maps_are_declared_with_typeof(family: Family, ip: str) -> None:
    port = "meta l4proto . tcp dport : verdict"
    expected = [
        f"set cluster-ips {{ typeof {ip} daddr ; }}",
        f"set node-port-ips {{ typeof {ip} daddr ; }}",
        f"set hairpin {{ typeof {ip} saddr . {ip} daddr ; }}",
        f"map services {{ typeof {ip} daddr . {port} ; }}",
        f"map node-ports {{ typeof {port} ; }}",
        f"map unavailable-services {{ typeof {ip} daddr . {port} ; }}",
        f"map unavailable-node-ports {{ typeof {port} ; }}",
        f"map restricted-services {{ typeof {ip} daddr . {port} ; }}",
    ]
    for name in ("tcp", "udp", "sctp"):
        rest = f"{name} dport . numgen random mod 4096 : {ip} daddr . {name} dport ; counter ;"
        expected.append(f"map {name}-endpoints {{ typeof {ip} daddr . {rest} }}")
        expected.append(f"map {name}-node-port-endpoints {{ typeof {rest} }}")

    assert declarations(family) == {text.split()[1]: text for text in expected}


def test_a_node_with_node_port_addresses_gets_the_expected_base_chains() -> None:
    port = "meta l4proto . th dport vmap"
    translate = ("jump translate",)
    ranges = ("ct state new jump source-ranges",)
    unavailable = ("ct state new jump unavailable", "ct state new jump unavailable-cluster-ips")
    invalid = 'ct state invalid counter name "ct_state_invalid_dropped_pkts" drop'

    assert base_chains(NODE) == {
        "loopback-guard-drop": NftChain(
            ("ct state established,related accept", "ct status dnat accept", "drop")
        ),
        "loopback-guard": NftChain(
            (
                'ip saddr 127.0.0.0/8 iifname != "lo" iifname != "loopback0" drop',
                (
                    'ip daddr 127.0.0.0/8 iifname != "lo" iifname != "loopback0"'
                    " goto loopback-guard-drop"
                ),
            ),
            "type filter hook prerouting priority -120",
        ),
        "reject-connection": NftChain(("reject",)),
        "translate": NftChain(
            (f"ip daddr . {port} @services", f"ip daddr @node-port-ips {port} @node-ports")
        ),
        "unavailable": NftChain((f"ip daddr . {port} @unavailable-services",)),
        "unavailable-cluster-ips": NftChain(("ip daddr @cluster-ips reject",)),
        "unavailable-on-node": NftChain(
            (f"ip daddr @node-port-ips {port} @unavailable-node-ports",)
        ),
        "source-ranges": NftChain((f"ip daddr . {port} @restricted-services",)),
        "nat-prerouting": NftChain(translate, "type nat hook prerouting priority -102"),
        "nat-prerouting-retry": NftChain(translate, "type nat hook prerouting priority -101"),
        "nat-output": NftChain(translate, "type nat hook output priority -102"),
        "nat-output-retry": NftChain(translate, "type nat hook output priority -101"),
        "nat-postrouting": NftChain(
            (
                "meta mark & 0x4000 != 0 meta mark set meta mark ^ 0x4000 masquerade fully-random",
                "ct status dnat ip saddr . ip daddr @hairpin masquerade fully-random",
            ),
            "type nat hook postrouting priority 99",
        ),
        "filter-prerouting": NftChain(ranges, "type filter hook prerouting priority -110"),
        "filter-output-before-nat": NftChain(ranges, "type filter hook output priority -110"),
        "filter-input": NftChain(
            ("ct state new jump unavailable-on-node", unavailable[0]),
            "type filter hook input priority 0",
        ),
        "filter-forward": NftChain((invalid, *unavailable), "type filter hook forward priority 0"),
        "filter-output": NftChain(unavailable, "type filter hook output priority 0"),
    }


def test_node_ports_use_all_addresses_but_loopback_if_none_is_selected() -> None:
    chains = base_chains(NodeConfig(Family.V4, "node-1"))

    assert chains["translate"].rules[1] == (
        "fib daddr type local ip daddr != 127.0.0.0/8 meta l4proto . th dport vmap @node-ports"
    )


def test_invalid_packets_are_forwarded_if_configured() -> None:
    chains = base_chains(replace(NODE, drop_invalid=False))

    assert chains["filter-forward"].rules == chains["filter-output"].rules


@pytest.mark.parametrize(
    ("kind", "endpoints", "local_endpoints", "expected"),
    [
        ("cluster", 1, 0, (MARK_EXTERNAL, ANY_1)),
        ("cluster", 0, 1, (MARK_EXTERNAL, LOCAL_1)),
        ("cluster", 0, 2, (MARK_EXTERNAL, LOCAL_2, LOCAL_1)),
        ("external", 1, 0, (MARK, ANY_1)),
        ("external", 2, 0, (MARK, ANY_2, ANY_1)),
        ("local", 2, 0, (f"{PODS} {ANY_2}", *FROM_NODE)),
        ("local", 2, 1, (f"{PODS} {ANY_2}", *FROM_NODE, LOCAL_1)),
        ("local", 2, 2, (f"{PODS} {ANY_2}", *FROM_NODE, LOCAL_2, LOCAL_1)),
        ("local", 0, 1, (LOCAL_1,)),
    ],
)
def test_an_entry_chain_selects_endpoints_according_to_the_traffic_policy(
    kind: str, endpoints: int, local_endpoints: int, expected: tuple[str, ...]
) -> None:
    """Each kind of entry chain picks only among the endpoints that its traffic may use.

    A ``cluster`` chain handles cluster IPs, and an ``external`` chain handles other traffic. A
    ``local`` chain is for ``externalTrafficPolicy: Local``, which doesn't restrict connections from
    pods or from the node itself.

    The map lookup can fail if a concurrent update removes the chosen slot. If the traffic policy
    allows several endpoints, the chain therefore ends with a rule that falls back to the first
    endpoint.
    """
    chain = EntryChain(
        kind, "udp", node_port=False, endpoints=endpoints, local_endpoints=local_endpoints
    )

    assert chain.rules(NODE) == expected


def test_node_port_lookup_ignores_the_destination_ip() -> None:
    chain = EntryChain("external", "tcp", node_port=True, endpoints=1)

    assert chain.rules(NodeConfig(Family.V6, "node-1", masquerade_bit=0)) == (
        "meta mark set meta mark | 0x1",
        "dnat ip6 to tcp dport . numgen random mod 1 map @tcp-node-port-endpoints",
    )


@pytest.mark.parametrize(
    ("node", "expected"),
    [
        (replace(NODE, masquerade_all=True), (MARK,)),
        (replace(NODE, detect_local=None), ()),
        (
            replace(NODE, detect_local=DetectLocal.BRIDGE, detect_value="cni0"),
            (f'iifname != "cni0" {MARK}',),
        ),
        (
            replace(NODE, detect_local=DetectLocal.PREFIX, detect_value="veth"),
            (f'iifname != "veth*" {MARK}',),
        ),
    ],
)
def test_clients_other_than_pods_are_masqueraded(
    node: NodeConfig, expected: tuple[str, ...]
) -> None:
    assert masquerade_internal(node) == expected
