"""Test the exact iptables rules that are generated for one Service port, ``shop/web:http``.

The chains are named as in kube-proxy. SVC balances over all endpoints and SVL over those on this
node. SEP DNATs to one endpoint, EXT handles traffic to node ports, external IPs and load balancer
IPs, and FW enforces ``loadBalancerSourceRanges``. *Dispatch rules* are the port's rules in chains
that all Services share, such as KUBE-SERVICES.

The hashes in the expected chain names were computed independently with sha256sum and base32.
"""

from typing import Any

import pytest

from agent.addresses import Family
from agent.proxy.iptables.rules.service_chains import (
    CompiledServicePort,
    DispatchChain,
    compile_port,
)
from agent.proxy.state.model import DetectLocal, Endpoint, NodeConfig, ServicePort
from agent.proxy.state.topology import select
from tests.support.decoded import NODE, key

SUFFIX = "67NZLRHBNDSAWJRO"
SVC, SVL, EXT, FW = (f"KUBE-{kind}-{SUFFIX}" for kind in ("SVC", "SVL", "EXT", "FW"))
EP1, EP2 = "KUBE-SEP-CABXVTEVWWXCT3SI", "KUBE-SEP-MPXWHJSGYP7ZOTSA"
EP6 = "KUBE-SEP-PRTWWW33BNMHRNLL"
CM = "-m comment --comment"  # "comment match", abbreviated to keep the expected rules short
EP1_RULES = [
    f"{CM} shop/web:http -s 10.0.0.1 -j KUBE-MARK-MASQ",
    f"{CM} shop/web:http -m tcp -p tcp -j DNAT --to-destination 10.0.0.1:8080",
]
EP2_RULES = [
    f"{CM} shop/web:http -s 10.0.0.2 -j KUBE-MARK-MASQ",
    f"{CM} shop/web:http -m tcp -p tcp -j DNAT --to-destination 10.0.0.2:8080",
]
BALANCING = [
    (
        f'{CM} "shop/web:http -> 10.0.0.1:8080" -m statistic --mode random'
        f" --probability 0.5000000000 -j {EP1}"
    ),
    f'{CM} "shop/web:http -> 10.0.0.2:8080" -j {EP2}',
]
LOCAL_EP, REMOTE_EP = Endpoint("10.0.0.1", 8080, local=True), Endpoint("10.0.0.2", 8080)
NODE_CONFIG = NodeConfig(Family.V4, NODE, ip="192.0.2.2")


def build(
    *endpoints: Endpoint,
    node: NodeConfig = NODE_CONFIG,
    comments: bool = True,
    **fields: Any,
) -> CompiledServicePort:
    """Compile TCP port 10.96.0.1:80. ``fields`` overrides the fields of its ``ServicePort``."""
    values: dict[str, Any] = {
        "cluster_ip": "10.96.0.1",
        "port": 80,
        "protocol": "tcp",
        "port_name": "http",
    }
    port = ServicePort(key(), **(values | fields))
    selection = select(port, endpoints, NODE, "")
    return compile_port(port, selection, node, comments=comments)


def chains(compiled: CompiledServicePort) -> dict[str, list[str]]:
    return {chain: list(rules) for chain, rules in compiled.chains}


def dispatch_rules(compiled: CompiledServicePort, place: DispatchChain) -> list[str]:
    return [rule.text for rule in compiled.dispatch_rules if rule.place is place]


def node_detecting(mode: DetectLocal, value: str) -> NodeConfig:
    """Return a node configuration that recognizes local pod traffic by a CIDR or an interface."""
    return NodeConfig(Family.V4, NODE, detect_local=mode, detect_value=value)


# Cluster IP ---------------------------------------------------------------------------------


def test_cluster_ip_is_balanced_over_its_endpoints() -> None:
    """One rule jumps to the SVC chain, and one chain per endpoint rewrites the destination."""
    compiled = build(LOCAL_EP, REMOTE_EP)

    assert chains(compiled) == {SVC: BALANCING, EP1: EP1_RULES, EP2: EP2_RULES}
    assert [(rule.place, rule.address, rule.port) for rule in compiled.dispatch_rules] == [
        (DispatchChain.NAT_SERVICES, "10.96.0.1", 80)
    ]
    assert dispatch_rules(compiled, DispatchChain.NAT_SERVICES) == [
        f'{CM} "shop/web:http cluster IP" -m tcp -p tcp -d 10.96.0.1 --dport 80 -j {SVC}'
    ]
    assert not compiled.no_local_internal
    assert not compiled.no_local_external


@pytest.mark.parametrize(
    ("node", "match"),
    [
        (NODE_CONFIG, None),
        (node_detecting(DetectLocal.CIDR, "10.64.0.0/10"), " ! -s 10.64.0.0/10"),
        (node_detecting(DetectLocal.BRIDGE, "cbr0"), " ! -i cbr0"),
        (node_detecting(DetectLocal.PREFIX, "cali"), " ! -i cali+"),
        (NodeConfig(Family.V4, NODE, masquerade_all=True), ""),
        (
            NodeConfig(
                Family.V4,
                NODE,
                masquerade_all=True,
                detect_local=DetectLocal.CIDR,
                detect_value="10.64.0.0/10",
            ),
            "",
        ),
    ],
)
def test_cluster_ip_traffic_is_masqueraded_as_configured(
    node: NodeConfig, match: str | None
) -> None:
    """By default, the SVC chain marks no traffic for masquerading.

    With local traffic detection, it marks traffic that doesn't come from a local pod.
    ``masquerade_all`` takes precedence and marks everything.
    """
    marked = (
        f'{CM} "shop/web:http cluster IP" -m tcp -p tcp -d 10.96.0.1 --dport 80{match}'
        " -j KUBE-MARK-MASQ"
    )

    assert chains(build(LOCAL_EP, REMOTE_EP, node=node))[SVC] == [
        *([] if match is None else [marked]),
        *BALANCING,
    ]


def test_cluster_ip_without_endpoints_is_rejected() -> None:
    compiled = build()

    assert compiled.chains == ()
    assert [rule.place for rule in compiled.dispatch_rules] == [DispatchChain.SERVICES]
    assert dispatch_rules(compiled, DispatchChain.SERVICES) == [
        f'{CM} "shop/web:http has no endpoints" -m tcp -p tcp -d 10.96.0.1 --dport 80 -j REJECT'
    ]


def test_internal_policy_local_uses_only_local_endpoints() -> None:
    """SVL replaces SVC as the cluster IP's jump target, so the masquerade rule moves there too."""
    compiled = build(
        LOCAL_EP, REMOTE_EP, internal_local=True, node=node_detecting(DetectLocal.BRIDGE, "cbr0")
    )

    assert chains(compiled) == {
        SVL: [
            (
                f'{CM} "shop/web:http cluster IP" -m tcp -p tcp -d 10.96.0.1 --dport 80 ! -i cbr0'
                " -j KUBE-MARK-MASQ"
            ),
            f'{CM} "shop/web:http -> 10.0.0.1:8080" -j {EP1}',
        ],
        EP1: EP1_RULES,
    }
    assert dispatch_rules(compiled, DispatchChain.NAT_SERVICES) == [
        f'{CM} "shop/web:http cluster IP" -m tcp -p tcp -d 10.96.0.1 --dport 80 -j {SVL}'
    ]


def test_internal_policy_local_without_a_local_endpoint_drops() -> None:
    """As in kube-proxy, traffic is dropped instead of rejected if other nodes have endpoints."""
    compiled = build(REMOTE_EP, internal_local=True)

    assert compiled.chains == ()
    assert dispatch_rules(compiled, DispatchChain.SERVICES) == [
        f'{CM} "shop/web:http has no local endpoints" -m tcp -p tcp -d 10.96.0.1 --dport 80 -j DROP'
    ]
    assert compiled.no_local_internal


# Affinity -----------------------------------------------------------------------------------


def test_affinity_rules_precede_the_random_selection() -> None:
    """Each endpoint's DNAT rule records client IPs in a list. SVC checks those lists first."""
    chain_rules = chains(build(LOCAL_EP, REMOTE_EP, affinity_seconds=60))

    assert chain_rules[SVC] == [
        (
            f'{CM} "shop/web:http -> 10.0.0.1:8080" -m recent --name {EP1} --rcheck --seconds 60'
            f" --reap -j {EP1}"
        ),
        (
            f'{CM} "shop/web:http -> 10.0.0.2:8080" -m recent --name {EP2} --rcheck --seconds 60'
            f" --reap -j {EP2}"
        ),
        *BALANCING,
    ]
    assert chain_rules[EP1] == [
        EP1_RULES[0],
        (
            f"{CM} shop/web:http -m recent --name {EP1} --set -m tcp -p tcp -j DNAT"
            " --to-destination 10.0.0.1:8080"
        ),
    ]


def test_affinity_also_applies_with_policy_local() -> None:
    """The SVC and SVL chains both check affinity before the random selection."""
    chain_rules = chains(
        build(LOCAL_EP, REMOTE_EP, affinity_seconds=60, node_port=30000, external_local=True)
    )

    assert chain_rules[SVL] == [
        (
            f'{CM} "shop/web:http -> 10.0.0.1:8080" -m recent --name {EP1} --rcheck --seconds 60'
            f" --reap -j {EP1}"
        ),
        f'{CM} "shop/web:http -> 10.0.0.1:8080" -j {EP1}',
    ]
    assert len(chain_rules[SVC]) == 4


# External traffic ---------------------------------------------------------------------------


def test_node_port_traffic_is_masqueraded() -> None:
    compiled = build(LOCAL_EP, node_port=30000)

    assert chains(compiled)[EXT] == [
        f'{CM} "masquerade traffic for shop/web:http external destinations" -j KUBE-MARK-MASQ',
        f"-j {SVC}",
    ]
    assert dispatch_rules(compiled, DispatchChain.NAT_NODEPORTS) == [
        f"{CM} shop/web:http -m tcp -p tcp --dport 30000 -j {EXT}"
    ]
    assert len(compiled.dispatch_rules) == 2


def test_node_port_traffic_to_localhost_is_counted() -> None:
    """The nfacct counter rule requires both ``localhost_node_ports`` and ``count_localhost``."""
    counted = NodeConfig(Family.V4, NODE, localhost_node_ports=True, count_localhost=True)
    uncounted = NodeConfig(Family.V4, NODE, localhost_node_ports=True)
    off = NodeConfig(Family.V4, NODE, count_localhost=True)
    plain = f"{CM} shop/web:http -m tcp -p tcp --dport 30000 -j {EXT}"
    counting_rule = (
        f"{CM} shop/web:http -m tcp -p tcp -d 127.0.0.0/8 --dport 30000 -m nfacct"
        f" --nfacct-name localhost_nps_accepted_pkts -j {EXT}"
    )

    for node, expected in ((counted, [counting_rule, plain]), (uncounted, [plain]), (off, [plain])):
        compiled = build(LOCAL_EP, node_port=30000, node=node)
        assert dispatch_rules(compiled, DispatchChain.NAT_NODEPORTS) == expected


def test_node_port_without_endpoints_is_rejected() -> None:
    """The REJECT rule matches only this node's IPs, not the same port on other hosts."""
    compiled = build(node_port=30000)

    assert compiled.chains == ()
    assert dispatch_rules(compiled, DispatchChain.EXTERNAL) == [
        (
            f'{CM} "shop/web:http has no endpoints" -m addrtype --dst-type LOCAL -m tcp -p tcp'
            " --dport 30000 -j REJECT"
        )
    ]


EXTERNAL_LOCAL_TAIL = [
    (
        f'{CM} "masquerade LOCAL traffic for shop/web:http external destinations" -m addrtype'
        " --src-type LOCAL -j KUBE-MARK-MASQ"
    ),
    (
        f'{CM} "route LOCAL traffic for shop/web:http external destinations" -m addrtype'
        f" --src-type LOCAL -j {SVC}"
    ),
]


def test_external_policy_local_applies_only_to_external_clients() -> None:
    """The node and its pods can reach any endpoint. Other clients get only local endpoints."""
    node = node_detecting(DetectLocal.CIDR, "10.64.0.0/10")
    compiled = build(LOCAL_EP, REMOTE_EP, node_port=30000, external_local=True, node=node)

    assert chains(compiled)[EXT] == [
        f'{CM} "pod traffic for shop/web:http external destinations" -s 10.64.0.0/10 -j {SVC}',
        *EXTERNAL_LOCAL_TAIL,
        f"-j {SVL}",
    ]
    assert chains(compiled)[SVL] == [f'{CM} "shop/web:http -> 10.0.0.1:8080" -j {EP1}']
    assert set(chains(compiled)) == {SVC, SVL, EXT, EP1, EP2}
    assert not compiled.no_local_external


def test_external_policy_local_without_a_local_endpoint_drops() -> None:
    """Only external traffic is dropped. The node itself can still reach the remote endpoint."""
    compiled = build(
        REMOTE_EP, node_port=30000, external_local=True, external_ips=("198.51.100.1",)
    )

    assert chains(compiled)[EXT] == EXTERNAL_LOCAL_TAIL
    assert set(chains(compiled)) == {SVC, EXT, EP2}
    assert dispatch_rules(compiled, DispatchChain.EXTERNAL) == [
        (
            f'{CM} "shop/web:http has no local endpoints" -m tcp -p tcp -d 198.51.100.1 --dport 80'
            " -j DROP"
        ),
        (
            f'{CM} "shop/web:http has no local endpoints" -m addrtype --dst-type LOCAL'
            " -m tcp -p tcp --dport 30000 -j DROP"
        ),
    ]
    assert compiled.no_local_external
    assert not compiled.no_local_internal


def test_svc_chain_is_kept_when_both_traffic_policies_are_local() -> None:
    """The cluster IP uses SVL. The node's own traffic to external addresses uses SVC."""
    compiled = build(LOCAL_EP, REMOTE_EP, node_port=30000, external_local=True, internal_local=True)

    assert set(chains(compiled)) == {SVC, SVL, EXT, EP1, EP2}
    assert dispatch_rules(compiled, DispatchChain.NAT_SERVICES)[0].endswith(f"-j {SVL}")


def test_external_and_load_balancer_ips_jump_to_the_external_chain() -> None:
    """There is one rule per IP, in the order in which the Service lists the IPs."""
    compiled = build(
        LOCAL_EP, external_ips=("198.51.100.1", "198.51.100.2"), load_balancer_ips=("203.0.113.1",)
    )

    assert dispatch_rules(compiled, DispatchChain.NAT_SERVICES)[1:] == [
        f'{CM} "shop/web:http external IP" -m tcp -p tcp -d 198.51.100.1 --dport 80 -j {EXT}',
        f'{CM} "shop/web:http external IP" -m tcp -p tcp -d 198.51.100.2 --dport 80 -j {EXT}',
        f'{CM} "shop/web:http loadbalancer IP" -m tcp -p tcp -d 203.0.113.1 --dport 80 -j {EXT}',
    ]


def test_external_addresses_without_endpoints_are_rejected() -> None:
    compiled = build(external_ips=("198.51.100.1",), load_balancer_ips=("203.0.113.1",))

    assert dispatch_rules(compiled, DispatchChain.NAT_SERVICES) == []
    assert dispatch_rules(compiled, DispatchChain.EXTERNAL) == [
        f'{CM} "shop/web:http has no endpoints" -m tcp -p tcp -d 198.51.100.1 --dport 80 -j REJECT',
        f'{CM} "shop/web:http has no endpoints" -m tcp -p tcp -d 203.0.113.1 --dport 80 -j REJECT',
    ]


# Source ranges ------------------------------------------------------------------------------

RANGES: dict[str, Any] = {
    "load_balancer_ips": ("203.0.113.1",),
    "source_ranges": ("198.51.100.0/24",),
}
LB_COMMENT = f'{CM} "shop/web:http loadbalancer IP"'
OTHER_TRAFFIC_COMMENT = (
    f'{CM} "other traffic to shop/web:http will be dropped by KUBE-PROXY-FIREWALL" -j ACCEPT'
)
DROPPED = (
    f'{CM} "shop/web:http traffic not accepted by {FW}" -m tcp -p tcp -d 203.0.113.1 --dport 80'
    " -j DROP"
)


def test_source_ranges_drop_other_clients() -> None:
    """FW sends allowed sources on to EXT. The filter table drops whatever wasn't DNATed."""
    compiled = build(LOCAL_EP, **RANGES)

    assert chains(compiled)[FW] == [
        f"{LB_COMMENT} -s 198.51.100.0/24 -j {EXT}",
        OTHER_TRAFFIC_COMMENT,
    ]
    assert dispatch_rules(compiled, DispatchChain.NAT_SERVICES)[1].endswith(f"-j {FW}")
    assert dispatch_rules(compiled, DispatchChain.FIREWALL) == [DROPPED]


@pytest.mark.parametrize(
    ("ip", "inside"), [("198.51.100.2", True), ("192.0.2.2", False), ("", False)]
)
def test_node_in_a_source_range_may_use_the_load_balancer_ip(ip: str, *, inside: bool) -> None:
    """If the node's IP is an allowed source, the load balancer IP is allowed as a source too.

    The load balancer IP may be assigned to one of the node's interfaces. Connections from the node
    to the load balancer then have the load balancer IP as both source and destination.
    """
    compiled = build(LOCAL_EP, node=NodeConfig(Family.V4, NODE, ip=ip), **RANGES)

    assert chains(compiled)[FW] == [
        f"{LB_COMMENT} -s 198.51.100.0/24 -j {EXT}",
        *([f"{LB_COMMENT} -s 203.0.113.1 -j {EXT}"] if inside else []),
        OTHER_TRAFFIC_COMMENT,
    ]


def test_no_firewall_chain_without_a_load_balancer_ip() -> None:
    compiled = build(LOCAL_EP, source_ranges=("198.51.100.0/24",), node_port=30000)

    assert FW not in chains(compiled)
    assert dispatch_rules(compiled, DispatchChain.FIREWALL) == []


def test_without_endpoints_only_allowed_clients_go_on_to_other_nat_rules() -> None:
    assert chains(build(**RANGES)) == {
        FW: [f"{LB_COMMENT} -s 198.51.100.0/24 -j RETURN", OTHER_TRAFFIC_COMMENT]
    }


def test_source_ranges_add_nothing_to_the_chains_that_other_connections_traverse() -> None:
    """The endpoint is a host network pod on the load balancer's own IP and port."""
    node, ip = NodeConfig(Family.V4, NODE, ip="203.0.113.1"), "203.0.113.1"
    ranges = tuple(f"198.51.100.{n}/32" for n in range(100))
    few, many = (
        build(Endpoint(ip, 80, local=True), node=node, load_balancer_ips=(ip,), source_ranges=each)
        for each in (ranges[:1], ranges)
    )

    assert few.dispatch_rules == many.dispatch_rules


def test_source_ranges_do_not_filter_node_ports_or_external_ips() -> None:
    compiled = build(LOCAL_EP, node_port=30000, external_ips=("198.51.100.1",), **RANGES)

    assert dispatch_rules(compiled, DispatchChain.NAT_NODEPORTS)[0].endswith(f"-j {EXT}")
    assert dispatch_rules(compiled, DispatchChain.NAT_SERVICES)[1].endswith(f"-j {EXT}")


# Miscellaneous ------------------------------------------------------------------------------


@pytest.mark.parametrize("endpoints", [(), (LOCAL_EP,), (REMOTE_EP,)])
def test_health_check_port_is_open_with_or_without_endpoints(
    endpoints: tuple[Endpoint, ...],
) -> None:
    compiled = build(
        *endpoints,
        external_local=True,
        load_balancer_ips=("203.0.113.1",),
        health_check_node_port=30999,
    )

    assert dispatch_rules(compiled, DispatchChain.NODEPORTS) == [
        f'{CM} "shop/web:http health check node port" -m tcp -p tcp --dport 30999 -j ACCEPT'
    ]


@pytest.mark.parametrize("local", [True, False])
def test_dispatch_rules_have_their_chain_address_protocol_and_port(*, local: bool) -> None:
    """Each rule records its destination, so that a long chain can be split up by destination."""
    compiled = build(
        LOCAL_EP if local else REMOTE_EP,
        protocol="udp",
        port=53,
        external_local=True,
        external_ips=("198.51.100.1",),
        load_balancer_ips=("203.0.113.1",),
        source_ranges=("198.51.100.0/24",),
        node_port=30053,
        health_check_node_port=30999,
    )
    refused = [
        (DispatchChain.EXTERNAL, "198.51.100.1", "udp", 53),
        (DispatchChain.EXTERNAL, "203.0.113.1", "udp", 53),
        (DispatchChain.EXTERNAL, "", "udp", 30053),
    ]
    matched = [(p.place, p.address, p.protocol, p.port) for p in compiled.dispatch_rules]

    assert [fields for fields in matched if fields[0] is DispatchChain.EXTERNAL] == (
        [] if local else refused
    )
    assert [fields for fields in matched if fields[0] is not DispatchChain.EXTERNAL] == [
        (DispatchChain.NAT_SERVICES, "10.96.0.1", "udp", 53),
        (DispatchChain.NAT_SERVICES, "198.51.100.1", "udp", 53),
        (DispatchChain.NAT_SERVICES, "203.0.113.1", "udp", 53),
        (DispatchChain.FIREWALL, "203.0.113.1", "udp", 53),
        (DispatchChain.NAT_NODEPORTS, "", "udp", 30053),
        (DispatchChain.NODEPORTS, "", "tcp", 30999),
    ]
    assert (compiled.no_local_internal, compiled.no_local_external) == (False, not local)


def test_affinity_rules_have_no_comments_in_a_large_cluster() -> None:
    chain_rules = chains(build(LOCAL_EP, REMOTE_EP, comments=False, affinity_seconds=60))

    assert chain_rules[SVC] == [
        f"-m recent --name {EP1} --rcheck --seconds 60 --reap -j {EP1}",
        f"-m recent --name {EP2} --rcheck --seconds 60 --reap -j {EP2}",
        f"-m statistic --mode random --probability 0.5000000000 -j {EP1}",
        f"-j {EP2}",
    ]
    assert chain_rules[EP1] == [
        "-s 10.0.0.1 -j KUBE-MARK-MASQ",
        f"-m recent --name {EP1} --set -m tcp -p tcp -j DNAT --to-destination 10.0.0.1:8080",
    ]


def test_endpoint_rules_have_no_comments_in_a_large_cluster() -> None:
    """``comments=False``, which large clusters use, affects only the per-endpoint rules."""
    chain_rules = chains(build(LOCAL_EP, REMOTE_EP, comments=False, node_port=30000))

    assert chain_rules[SVC] == [
        f"-m statistic --mode random --probability 0.5000000000 -j {EP1}",
        f"-j {EP2}",
    ]
    assert chain_rules[EP1] == [
        "-s 10.0.0.1 -j KUBE-MARK-MASQ",
        "-m tcp -p tcp -j DNAT --to-destination 10.0.0.1:8080",
    ]
    assert chain_rules[EXT][0].startswith(f'{CM} "masquerade traffic')


@pytest.mark.parametrize("protocol", ["udp", "sctp"])
def test_udp_and_sctp_rules_match_their_protocol(protocol: str) -> None:
    """The protocol is also hashed into the chain names, so they differ from those for TCP."""
    compiled = build(LOCAL_EP, protocol=protocol, node_port=30000)

    assert EXT not in chains(compiled)
    for rule in compiled.dispatch_rules:
        assert f"-m {protocol} -p {protocol} " in rule.text
    assert any(f"-m {protocol} -p {protocol} -j DNAT" in text for text in compiled.chains[-1][1])


def test_ipv6_endpoints_are_written_and_hashed_with_brackets() -> None:
    compiled = build(
        Endpoint("fd00::1", 8080),
        cluster_ip="fd00:10:96::a",
        node=NodeConfig(Family.V6, NODE),
    )

    assert chains(compiled) == {
        SVC: [f'{CM} "shop/web:http -> [fd00::1]:8080" -j {EP6}'],
        EP6: [
            f"{CM} shop/web:http -s fd00::1 -j KUBE-MARK-MASQ",
            f"{CM} shop/web:http -m tcp -p tcp -j DNAT --to-destination [fd00::1]:8080",
        ],
    }


def test_one_address_with_two_ports_has_two_chains() -> None:
    """Endpoints are identified by IP and port, so there are two SEP chains plus the SVC chain."""
    compiled = build(Endpoint("10.0.0.1", 8080), Endpoint("10.0.0.1", 9090))

    assert len(compiled.chains) == 3
