"""Generate random Services and random third-party iptables rules for a simulated node.

Tests use them to compare onenth's rules with kube-proxy's, and onenth's packet tracer (which
simulates rules) with the real kernel.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from agent.cluster.objects import EndpointSlice, Kind, Service
from agent.modes.iptables.rules.ruleset import Layout, RuleSet
from agent.modes.iptables.sync.planner import render
from agent.state.model import Family
from agent.state.node import KernelFacts, NodeInfo, NodeSettings, node_config
from agent.state.store import Store
from agent.testbed.testbed import BRIDGE, CLUSTER_CIDRS, NODE_IPS
from tests.support import objects as builders
from tests.support.objects import NODE, OTHER_NODE, convert

if TYPE_CHECKING:
    import random
    from collections.abc import Sequence

    from agent.testbed.testbed import Pair

SERVICES = 8
#: Prefixes for cluster IPs, load balancer IPs and external IPs. No interface has these addresses.
RANGES = {
    Family.V4: ("10.96.0.", "198.51.100.", "203.0.113."),
    Family.V6: ("fd00:96::", "2001:db8:1::", "2001:db8:2::"),
}
_SOURCE_RANGES = (
    "192.168.0.0/24",
    "10.64.0.0/16",
    "2001:db8::/64",
    "fd00:10:64::/48",
    "172.16.0.0/12",
)


def services(rng: random.Random, pods: Sequence[Pair]) -> list[dict[str, Any]]:
    """Return dual-stack Services with random types and options, and their EndpointSlices.

    Endpoints are drawn from ``pods``, which holds an ``(IPv4, IPv6)`` address pair for each pod.
    """
    items: list[dict[str, Any]] = []
    for number in range(SERVICES):
        name = f"s{number}"
        items.append(_service(rng, name, number))
        for index, family in enumerate(Family):
            endpoints = [
                builders.endpoint(
                    ips[index], rng.choice([NODE, NODE, OTHER_NODE]), ready=rng.random() < 0.8
                )
                for ips in pods
                if rng.random() < 0.7
            ]
            ports = [{"name": "a", "port": 8080, "protocol": "TCP"}]
            ports.append({"name": "b", "port": 8080, "protocol": "UDP"})
            items.append(
                {
                    "apiVersion": "discovery.k8s.io/v1",
                    "kind": "EndpointSlice",
                    "metadata": {
                        "namespace": "default",
                        "name": f"{name}-{family.value.lower()}",
                        "labels": {"kubernetes.io/service-name": name},
                    },
                    "addressType": family.value,
                    "ports": ports,
                    "endpoints": endpoints,
                }
            )
    return items


def _service(rng: random.Random, name: str, number: int) -> dict[str, Any]:
    spec: dict[str, Any] = {"type": rng.choice(["ClusterIP", "NodePort", "LoadBalancer"])}
    ports = []
    for offset, (port, protocol) in enumerate((("a", "TCP"), ("b", "UDP"))):
        ports.append({"name": port, "port": 80 + offset, "protocol": protocol, "targetPort": 8080})
        if spec["type"] != "ClusterIP":
            ports[-1]["nodePort"] = 30000 + number * 2 + offset
    if rng.random() < 0.4:
        spec["internalTrafficPolicy"] = "Local"
    if spec["type"] != "ClusterIP" and rng.random() < 0.5:
        spec["externalTrafficPolicy"] = "Local"
    if rng.random() < 0.3:
        spec["sessionAffinity"] = "ClientIP"
        spec["sessionAffinityConfig"] = {"clientIP": {"timeoutSeconds": 100 + number}}
    if rng.random() < 0.4:
        spec["externalIPs"] = [f"{RANGES[family][2]}{number + 10}" for family in Family]
    ingress = []
    if spec["type"] == "LoadBalancer":
        ingress = [f"{RANGES[family][1]}{number + 10}" for family in Family]
        if rng.random() < 0.5:
            spec["loadBalancerSourceRanges"] = rng.sample(_SOURCE_RANGES, 2)
    ips = [f"{RANGES[family][0]}{number + 10}" for family in Family]
    return builders.service(name, *ips, ports=ports, ingress=ingress, **spec)


def rules_of(rng: random.Random, objects: Sequence[dict[str, Any]]) -> dict[Family, str]:
    """Return onenth's rules for ``objects`` as ``iptables-restore`` input, keyed by IP family.

    Three things are chosen at random: how pod traffic is detected, the masquerade settings, and
    whether Service addresses are matched in one flat chain or in a tree of chains.
    """
    mode = rng.choice(["ClusterCIDR", "BridgeInterface", ""])
    settings = NodeSettings(
        name=NODE,
        ips=NODE_IPS,
        masquerade_bit=rng.choice([14, 7]),
        masquerade_all=rng.random() < 0.2,
        localhost_node_ports=False,
        detect_mode=mode,
        cluster_cidrs=CLUSTER_CIDRS,
        bridge=BRIDGE,
    )
    layout: Layout = "tree" if rng.random() < 0.5 else "flat"
    texts = {}
    for family in Family:
        store = Store(NODE)
        store.replace_services(
            [_decode(Kind.SERVICE, o) for o in objects if o["kind"] == "Service"]
        )
        store.replace_slices(
            [_decode(Kind.SLICE, o) for o in objects if o["kind"] == "EndpointSlice"]
        )
        rules = RuleSet(node_config(family, settings, NodeInfo(), KernelFacts()), layout)
        rules.update(store.snapshot(0).records, store)
        texts[family] = render(rules)
    return texts


def _decode(kind: Kind, raw: dict[str, Any]) -> Any:
    decoded = convert(kind, raw)
    assert isinstance(decoded, (Service, EndpointSlice))
    return decoded


# Third-party rules ---------------------------------------------------------------------------


def foreign(rng: random.Random, family: Family, addresses: Sequence[str]) -> str:
    """Return ``iptables-restore`` input with random rules like those of other programs.

    Load it on top of onenth's rules. Established connections are always accepted: the tracer only
    simulates a connection's first packet, so it can't predict failures from dropping later packets.
    """
    known = [address for address in addresses if (":" in address) == (family is Family.V6)]
    lines = ["*filter", ":OTHER-A - [0:0]", ":OTHER-B - [0:0]"]
    for chain in ("OTHER-A", "OTHER-B"):
        for _ in range(rng.randint(1, 5)):
            target = rng.choice(["RETURN", "ACCEPT", "DROP", "LOG", "REJECT"])
            lines.append(f"-A {chain} {_match(rng, known)} -j {target}")
    for hook in ("INPUT", "FORWARD", "OUTPUT"):
        lines.append(f"-A {hook} {_match(rng, known)} {rng.choice(['-j', '-g'])} OTHER-A")
        if rng.random() < 0.5:
            lines.append(f"-I {hook} {_match(rng, known)} -j OTHER-B")
        lines.append(f"-I {hook} -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT")
        if family is Family.V6:  # required for neighbor discovery
            lines.append(f"-I {hook} -p ipv6-icmp -j ACCEPT")
    lines += ["COMMIT", "*mangle", ":OTHER-M - [0:0]"]
    lines.append(f"-A OTHER-M {_match(rng, known)} -j MARK --set-xmark 0x20000/0x20000")
    lines.append("-A PREROUTING -j OTHER-M")
    lines += ["COMMIT", "*nat", ":OTHER-N - [0:0]"]
    endpoint = "[fd00:10:64::11]:8080" if family is Family.V6 else "10.64.0.11:8080"
    lines.append(f"-A OTHER-N -p tcp -m tcp --dport 31000 -j DNAT --to-destination {endpoint}")
    lines.append("-A PREROUTING -m addrtype --dst-type LOCAL -j OTHER-N")
    lines.append(f"-A POSTROUTING -o eth0 {_match(rng, known)} -j MASQUERADE")
    return "\n".join([*lines, "COMMIT", ""])


def _match(rng: random.Random, addresses: Sequence[str]) -> str:
    """Return one or two random iptables matches, such as ``! -s 10.64.0.11 -p udp``."""
    negated = rng.choice(["", "", "! "])
    kinds = {
        "source": f"{negated}-s {rng.choice(addresses)}",
        "destination": f"{negated}-d {rng.choice(addresses)}",
        "ports": rng.choice(
            [
                "-p udp",
                "-p tcp -m tcp --dport 8080",
                "-p tcp -m tcp --dport 8000:9000",
                "-p tcp -m multiport --dports 80,8080:8090",
                "-p tcp -m tcp --tcp-flags FIN,SYN,RST,ACK SYN",
            ]
        ),
        "state": rng.choice(["-m conntrack --ctstate INVALID", "-m conntrack --ctstate NEW"]),
        "type": f"-m addrtype {negated}--{rng.choice(['src', 'dst'])}-type LOCAL",
        "interface": f"-m mark {negated}--mark 0x20000/0x20000",
    }
    return " ".join(kinds[kind] for kind in rng.sample(sorted(kinds), rng.randint(1, 2)))
