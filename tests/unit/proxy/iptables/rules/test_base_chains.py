"""Test the iptables rules that don't depend on any Service.

These are the jumps from built-in chains, the jumps to KUBE-NODEPORTS, and the rules in *static*
chains such as KUBE-POSTROUTING and KUBE-FORWARD.
"""

from typing import Any

import pytest

from agent.addresses import Family
from agent.proxy.iptables.rules.base_chains import (
    BASE_CHAINS,
    CANARY_TABLES,
    JUMPS,
    masquerade_mark,
    needs_localnet_guard,
    node_port_jumps,
    static_chains,
)
from agent.proxy.state.model import NodeConfig
from tests.support.decoded import NODE

V4, V6 = Family.V4, Family.V6


def node(family: Family = V4, **fields: Any) -> NodeConfig:
    return NodeConfig(family, NODE, **fields)


def static_rules(config: NodeConfig, table: str, chain: str) -> list[str]:
    """Return the rules that a static chain has with the given node configuration, as strings."""
    return static_chains(config)[table, chain]


def test_jumps_from_built_in_chains_match_kube_proxy() -> None:
    external = '"kubernetes externally-visible service portals" -j KUBE-EXTERNAL-SERVICES'
    portals = '"kubernetes service portals" -j KUBE-SERVICES'
    firewall = '"kubernetes load balancer firewall" -j KUBE-PROXY-FIREWALL'
    new = "-m conntrack --ctstate NEW -m comment --comment"
    health = '"kubernetes health check service ports" -j KUBE-NODEPORTS'
    forward = '"kubernetes forwarding rules" -j KUBE-FORWARD'
    post = '"kubernetes postrouting rules" -j KUBE-POSTROUTING'

    assert sorted((jump.table, jump.source, jump.rule) for jump in JUMPS) == sorted(
        [
            ("filter", "INPUT", f"{new} {external}"),
            ("filter", "FORWARD", f"{new} {external}"),
            ("filter", "INPUT", f"-m comment --comment {health}"),
            ("filter", "FORWARD", f"{new} {portals}"),
            ("filter", "OUTPUT", f"{new} {portals}"),
            ("filter", "FORWARD", f"-m comment --comment {forward}"),
            ("filter", "INPUT", f"{new} {firewall}"),
            ("filter", "OUTPUT", f"{new} {firewall}"),
            ("filter", "FORWARD", f"{new} {firewall}"),
            ("nat", "OUTPUT", f"-m comment --comment {portals}"),
            ("nat", "PREROUTING", f"-m comment --comment {portals}"),
            ("nat", "POSTROUTING", f"-m comment --comment {post}"),
        ]
    )


def test_jump_targets_always_exist() -> None:
    """Every target is among the ``BASE_CHAINS``, which are created even without any Services."""
    for jump in JUMPS:
        target = jump.rule.rpartition("-j ")[2]
        assert target in BASE_CHAINS[jump.table]
    assert set(CANARY_TABLES) == {"mangle", "nat", "filter"}


@pytest.mark.parametrize("bit", [0, 14, 31])
def test_marked_packets_are_unmarked_and_masqueraded(bit: int) -> None:
    config = node(masquerade_bit=bit)
    mark = {0: "0x000001", 14: "0x004000", 31: "0x80000000"}[bit]

    assert masquerade_mark(config) == 2**bit
    assert static_rules(config, "nat", "KUBE-MARK-MASQ") == [f"-j MARK --or-mark {mark}"]
    assert static_rules(config, "nat", "KUBE-POSTROUTING") == [
        f"-m mark ! --mark {mark}/{mark} -j RETURN",
        f"-j MARK --xor-mark {mark}",
        (
            '-m comment --comment "kubernetes service traffic requiring SNAT"'
            " -j MASQUERADE --random-fully"
        ),
    ]


def test_random_fully_is_omitted_if_unsupported() -> None:
    plain = static_rules(node(random_fully=False), "nat", "KUBE-POSTROUTING")

    assert plain[2].endswith(" -j MASQUERADE")


@pytest.mark.parametrize(
    ("fields", "first"),
    [
        ({"drop_invalid": True}, ["-m conntrack --ctstate INVALID -j DROP"]),
        (
            {"drop_invalid": True, "count_invalid": True},
            [
                (
                    "-m conntrack --ctstate INVALID -m nfacct"
                    " --nfacct-name ct_state_invalid_dropped_pkts -j DROP"
                )
            ],
        ),
        ({"drop_invalid": False}, []),
        ({"drop_invalid": False, "count_invalid": True}, []),
    ],
)
def test_invalid_packets_are_dropped_first_if_enabled(
    fields: dict[str, Any], first: list[str]
) -> None:
    """With ``drop_invalid``, the first rule in KUBE-FORWARD drops packets in state INVALID.

    ``count_invalid`` adds an nfacct counter to the DROP rule, and has no effect by itself.
    """
    assert static_rules(node(**fields), "filter", "KUBE-FORWARD") == [
        *first,
        (
            '-m comment --comment "kubernetes forwarding rules" -m mark --mark 0x004000/0x004000'
            " -j ACCEPT"
        ),
        (
            '-m comment --comment "kubernetes forwarding conntrack rule" -m conntrack'
            " --ctstate RELATED,ESTABLISHED -j ACCEPT"
        ),
    ]


def test_localnet_guard_exists_only_with_ipv4_localhost_node_ports() -> None:
    guard = (
        '-m comment --comment "block incoming localnet connections" -d 127.0.0.0/8'
        " ! -s 127.0.0.0/8 -m conntrack ! --ctstate RELATED,ESTABLISHED,DNAT -j DROP"
    )

    assert static_rules(node(localhost_node_ports=True), "filter", "KUBE-FIREWALL")[0] == guard
    assert needs_localnet_guard(node(localhost_node_ports=True))
    for config in (node(), node(V6, localhost_node_ports=True)):
        assert ("filter", "KUBE-FIREWALL") not in static_chains(config)
        assert not needs_localnet_guard(config)


LAST_RULE_COMMENT = (
    '-m comment --comment "kubernetes service nodeports; NOTE: this must be the last rule'
    ' in this chain"'
)


@pytest.mark.parametrize(
    ("config", "expected"),
    [
        (node(localhost_node_ports=True), ["-m addrtype --dst-type LOCAL"]),
        (node(), ["-m addrtype --dst-type LOCAL ! -d 127.0.0.0/8"]),
        (node(V6), ["-m addrtype --dst-type LOCAL ! -d ::1/128"]),
        (node(V6, localhost_node_ports=True), ["-m addrtype --dst-type LOCAL ! -d ::1/128"]),
        (node(node_port_ips=("192.0.2.2", "192.0.2.3")), ["-d 192.0.2.2", "-d 192.0.2.3"]),
        (node(node_port_ips=()), []),
        (node(node_port_ips=("127.0.0.1", "192.0.2.2")), ["-d 192.0.2.2"]),
        (
            node(node_port_ips=("127.0.0.1", "192.0.2.2"), localhost_node_ports=True),
            ["-d 127.0.0.1", "-d 192.0.2.2"],
        ),
        (node(V6, node_port_ips=("::1", "2001:db8::2")), ["-d 2001:db8::2"]),
    ],
)
def test_node_port_jumps_match_the_configured_addresses(
    config: NodeConfig, expected: list[str]
) -> None:
    """Each IP in ``node_port_ips`` gets its own jump. By default, one jump covers all local IPs.

    IPv4 loopback IPs are included only if localhost node ports are enabled. ``::1`` never is.
    """
    assert node_port_jumps(config) == [
        f"{LAST_RULE_COMMENT} {match} -j KUBE-NODEPORTS" for match in expected
    ]
