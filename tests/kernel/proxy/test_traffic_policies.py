"""Test every combination of endpoint state, traffic policy, Service address and traffic origin.

The test makes real connections. Its expected outcomes come from the Kubernetes documentation and
from what kube-proxy's users expect, not from onenth's rules:

- https://kubernetes.io/docs/reference/networking/virtual-ips/ (policies, terminating endpoints)
- https://kubernetes.io/docs/tutorials/services/source-ip/ (which source address is seen)
- https://kubernetes.io/docs/concepts/services-networking/service/ (external IPs, policies)
"""

import contextlib
import difflib
import itertools
import re
from collections.abc import Callable, Iterator

import pytest

from agent.diagnostics.testbed import namespaces
from agent.diagnostics.testbed.testbed import CLIENT_IPS, NODE_IPS, Testbed
from tests.support import objects as builders
from tests.support.netns.connections import DialTarget, dial_all
from tests.support.netns.running import BACKENDS, NFTABLES, iptables
from tests.support.netns.small_cluster import SmallCluster
from tests.support.objects import OTHER_NODE, endpoint, port, terminating
from tests.support.wait import DEADLINE

# Each cell names the pod that replies and, in parentheses, whose IP it sees as the source: the
# calling pod's, the external client's, or the node's (as after masquerading). pod-1 runs on this
# node, and remote-1 on another.
#
# "refused" is an immediate ICMP port unreachable, and "dropped" means no reply. "leaves" means that
# the packet is routed to the upstream network, because the REJECT rules for external and load
# balancer IPs without endpoints don't apply to the node's own packets.
#
# A "draining" endpoint is local and terminating, but still serving. The policy column is
# internalTrafficPolicy for the cluster IP, and externalTrafficPolicy for the other addresses.
EXPECTED = """\
endpoints              policy   address   from a pod       from the node    from outside
none                   Cluster  cluster   refused          refused          refused
none                   Cluster  nodeport  refused          refused          refused
none                   Cluster  balancer  refused          leaves           refused
none                   Cluster  external  refused          leaves           refused
none                   Local    cluster   refused          refused          refused
none                   Local    nodeport  refused          refused          refused
none                   Local    balancer  refused          leaves           refused
none                   Local    external  refused          leaves           refused
local                  Cluster  cluster   pod-1 (pod)      pod-1 (node)     pod-1 (node)
local                  Cluster  nodeport  pod-1 (node)     pod-1 (node)     pod-1 (node)
local                  Cluster  balancer  pod-1 (node)     pod-1 (node)     pod-1 (node)
local                  Cluster  external  pod-1 (node)     pod-1 (node)     pod-1 (node)
local                  Local    cluster   pod-1 (pod)      pod-1 (node)     pod-1 (node)
local                  Local    nodeport  pod-1 (pod)      pod-1 (node)     pod-1 (client)
local                  Local    balancer  pod-1 (pod)      pod-1 (node)     pod-1 (client)
local                  Local    external  pod-1 (pod)      pod-1 (node)     pod-1 (client)
draining               Cluster  cluster   pod-1 (pod)      pod-1 (node)     pod-1 (node)
draining               Cluster  nodeport  pod-1 (node)     pod-1 (node)     pod-1 (node)
draining               Cluster  balancer  pod-1 (node)     pod-1 (node)     pod-1 (node)
draining               Cluster  external  pod-1 (node)     pod-1 (node)     pod-1 (node)
draining               Local    cluster   pod-1 (pod)      pod-1 (node)     pod-1 (node)
draining               Local    nodeport  pod-1 (pod)      pod-1 (node)     pod-1 (client)
draining               Local    balancer  pod-1 (pod)      pod-1 (node)     pod-1 (client)
draining               Local    external  pod-1 (pod)      pod-1 (node)     pod-1 (client)
remote                 Cluster  cluster   remote-1 (pod)   remote-1 (node)  remote-1 (node)
remote                 Cluster  nodeport  remote-1 (node)  remote-1 (node)  remote-1 (node)
remote                 Cluster  balancer  remote-1 (node)  remote-1 (node)  remote-1 (node)
remote                 Cluster  external  remote-1 (node)  remote-1 (node)  remote-1 (node)
remote                 Local    cluster   dropped          dropped          dropped
remote                 Local    nodeport  remote-1 (pod)   remote-1 (node)  dropped
remote                 Local    balancer  remote-1 (pod)   remote-1 (node)  dropped
remote                 Local    external  remote-1 (pod)   remote-1 (node)  dropped
draining and remote    Cluster  cluster   remote-1 (pod)   remote-1 (node)  remote-1 (node)
draining and remote    Cluster  nodeport  remote-1 (node)  remote-1 (node)  remote-1 (node)
draining and remote    Cluster  balancer  remote-1 (node)  remote-1 (node)  remote-1 (node)
draining and remote    Cluster  external  remote-1 (node)  remote-1 (node)  remote-1 (node)
draining and remote    Local    cluster   pod-1 (pod)      pod-1 (node)     pod-1 (node)
draining and remote    Local    nodeport  remote-1 (pod)   remote-1 (node)  pod-1 (client)
draining and remote    Local    balancer  remote-1 (pod)   remote-1 (node)  pod-1 (client)
draining and remote    Local    external  remote-1 (pod)   remote-1 (node)  pod-1 (client)
"""
ENDPOINTS = ("none", "local", "draining", "remote", "draining and remote")
POLICIES = ("Cluster", "Local")
ADDRESSES = ("cluster", "nodeport", "balancer", "external")
ORIGINS = ("pod", "node", "client")
PROTOCOLS = ("tcp", "udp")
CASES = [(state, policy) for state in ENDPOINTS for policy in POLICIES]


def service_ip(kind: str, number: int, family: int) -> str:
    """Return a Service's cluster, load balancer or external IP. Family 0 is IPv4, 1 is IPv6."""
    prefixes = {
        "cluster": ("10.96.1.", "fd00:96::1:"),
        "balancer": ("203.0.113.", "2001:db8:ba::"),
        "external": ("198.51.100.", "2001:db8:e::"),
    }
    return f"{prefixes[kind][family]}{number}"


def objects(testbed: Testbed) -> list[builders.Object]:
    """Build a dual-stack TCP and UDP Service, with EndpointSlices, for each of the ``CASES``."""
    items = []
    for number, (state, policy) in enumerate(CASES, 1):
        name = f"case-{number}"
        ports = [
            port(80, name=protocol, protocol=protocol.upper(), node_port=30000 + number)
            for protocol in PROTOCOLS
        ]
        items.append(
            builders.service(
                name,
                *(service_ip("cluster", number, family) for family in (0, 1)),
                type="LoadBalancer",
                ports=ports,
                externalIPs=[service_ip("external", number, family) for family in (0, 1)],
                ingress=[service_ip("balancer", number, family) for family in (0, 1)],
                externalTrafficPolicy=policy,
                internalTrafficPolicy=policy,
            )
        )
        targets = [
            {"name": protocol, "port": builders.TARGET, "protocol": protocol.upper()}
            for protocol in PROTOCOLS
        ]
        items += [
            builders.endpoint_slice(
                name, *endpoints(testbed, state, family), ports=targets,
                suffix=kind.lower(), family=kind,
            )
            for family, kind in enumerate(builders.FAMILIES)
        ]  # fmt: skip
    return items


def endpoints(testbed: Testbed, state: str, family: int) -> list[builders.Object]:
    """Build the endpoints for ``state``, a value from the first column of ``EXPECTED``."""
    here, there = testbed.pods[0].ips[family], testbed.remote_pods[0].ips[family]
    return {
        "none": [],
        "local": [endpoint(here)],
        "draining": [terminating(here)],
        "remote": [endpoint(there, OTHER_NODE)],
        "draining and remote": [terminating(here), endpoint(there, OTHER_NODE)],
    }[state]


def format_table(rows: dict[tuple[str, str, str], list[str]]) -> str:
    """Format the rows in the same layout as ``EXPECTED``."""
    head = ("endpoints", "policy", "address")
    titles = ["from a pod", "from the node", "from outside"]
    lines = [(*head, *titles), *((*key, *cells) for key, cells in rows.items())]
    return "".join(f"{a:<22} {b:<8} {c:<9} {d:<16} {e:<16} {f}\n" for a, b, c, d, e, f in lines)


def format_cell(outcome: str, testbed: Testbed, family: int) -> str:
    """Convert an outcome to a table cell: ``pod-1 10.64.0.1`` becomes ``pod-1 (node)``."""
    who, _, source = outcome.partition(" ")
    names = {CLIENT_IPS[family]: "client", testbed.pods[1].ips[family]: "pod"}
    node = {NODE_IPS[family], ("10.64.0.1", "fd00:10:64::1")[family]}
    names |= dict.fromkeys(node, "node")
    if source:
        return f"{who} ({names.get(source, source)})"
    return "leaves" if who in {"EHOSTUNREACH", "ENETUNREACH"} else who


def is_dropped(state: str, policy: str, address: str, origin: str) -> bool:
    """Return whether ``EXPECTED`` says "dropped" for this combination."""
    rows = [re.split(r" {2,}", line) for line in EXPECTED.splitlines()]
    (cells,) = (row[3:] for row in rows if row[:3] == [state, policy, address])
    return cells[ORIGINS.index(origin)] == "dropped"


def dial_targets(family: int) -> dict[str, dict[str, DialTarget]]:
    """Return the connections to attempt in one IP family, keyed by origin and then by name."""
    by_origin: dict[str, dict[str, DialTarget]] = {origin: {} for origin in ORIGINS}
    for origin, protocol, address in itertools.product(ORIGINS, PROTOCOLS, ADDRESSES):
        for number, (state, policy) in enumerate(CASES, 1):
            name = f"{builders.FAMILIES[family]} {protocol} {number} {address} {origin}"
            if address == "nodeport":
                target = NODE_IPS[family], 30000 + number
            else:
                target = service_ip(address, number, family), 80
            may_be_dropped = is_dropped(state, policy, address, origin)
            by_origin[origin][name] = DialTarget(*target, protocol, may_be_dropped=may_be_dropped)
    return by_origin


def measure(cluster: SmallCluster) -> dict[tuple[str, str], str]:
    """Attempt all connections, and return a table like ``EXPECTED`` per IP family and protocol."""
    testbed = cluster.testbed
    places = {"pod": testbed.pods[1].namespace, "node": testbed.node, "client": testbed.client}
    both = [dial_targets(family) for family in (0, 1)]
    outcomes = dial_all([(places[origin], both[0][origin] | both[1][origin]) for origin in ORIGINS])
    return {
        (kind, protocol): format_table(
            {
                (state, policy, address): [
                    format_cell(
                        outcomes[f"{kind} {protocol} {number} {address} {origin}"], testbed, family
                    )
                    for origin in ORIGINS
                ]
                for number, (state, policy) in enumerate(CASES, 1)
                for address in ADDRESSES
            }
        )
        for family, kind in enumerate(builders.FAMILIES)
        for protocol in PROTOCOLS
    }


@contextlib.contextmanager
def rejecting_upstream(testbed: Testbed) -> Iterator[None]:
    """Make the upstream network reply with ICMP unreachable for external and load balancer IPs.

    This distinguishes a packet that leaves the node from one that is dropped. The client's
    namespace acts as the upstream router. The rules are in FORWARD, so they don't affect
    connections that the client itself opens.
    """
    rules = [
        (family, ["FORWARD", "-d", network, "-j", "REJECT", "--reject-with", answer])
        for family, answer, *networks in (
            ("IPv4", "icmp-host-unreachable", "203.0.113.0/24", "198.51.100.0/24"),
            ("IPv6", "icmp6-no-route", "2001:db8:ba::/64", "2001:db8:e::/64"),
        )
        for network in networks
    ]
    forwarding = ("net/ipv4/ip_forward", "net/ipv6/conf/all/forwarding")
    for family, rule in rules:
        iptables(testbed.client, "nft", "-A", *rule, family=family)
    for name in forwarding:
        testbed.client.write_sysctl(name, 1)
    yield
    for name in forwarding:
        testbed.client.write_sysctl(name, 0)
    for family, rule in rules:
        iptables(testbed.client, "nft", "-D", *rule, family=family)


@pytest.mark.parametrize(
    ("backend", "layout"), [("nft", "flat"), ("legacy", "tree"), (NFTABLES, "flat")]
)
def test_each_combination_has_the_documented_outcome(
    clusters: Callable[[str, str], SmallCluster], backend: str, layout: str
) -> None:
    """``EXPECTED`` holds for both IP families, and for both TCP and UDP.

    ``layout`` says whether the iptables rules that match Service addresses form a flat list or a
    tree of chains. A decoy server on the node listens on every node port, and must never be the one
    that replies.
    """
    cluster = clusters(backend, layout)
    ports = [30000 + number for number in range(1, len(CASES) + 1)]
    decoy = namespaces.start_server(cluster.testbed.node, "decoy", ports=ports, protocols=PROTOCOLS)
    with decoy, cluster.putting(*objects(cluster.testbed)), rejecting_upstream(cluster.testbed):
        decoy.read_line(DEADLINE)
        has_tree = "TREE" in str(cluster.agent.tables())
        measured = measure(cluster)

    assert has_tree is (layout == "tree")
    # In nftables mode (onenth's or kube-proxy's), "leaves" becomes "refused", because the reject
    # rules for Services without endpoints also apply to the node's own packets.
    expected = EXPECTED if backend in BACKENDS else EXPECTED.replace("leaves ", "refused")
    wrong = {
        " ".join(key): "\n".join(
            difflib.unified_diff(
                expected.split("\n"), table.split("\n"), "expected", "found", n=0, lineterm=""
            )
        )
        for key, table in measured.items()
        if table != expected
    }
    assert not wrong, "\n".join(f"{key}\n{diff}" for key, diff in wrong.items())
