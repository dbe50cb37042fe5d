"""The layout of the ``onenth`` nftables table: names, sets, maps and chains, in nft(8) syntax.

A new connection to a Service takes two map lookups:

1. The verdict map ``services`` (or ``node-ports``) sends the packet to an entry chain, based on
   its destination IP, protocol and port.
2. The entry chain draws a random number, looks up the destination and that number in an endpoint
   map such as ``tcp-endpoints``, and DNATs to the result. The map lists each destination's
   endpoints in numbered slots, starting at 0: ``10.96.0.10 . 80 . 0 : 10.244.1.5 . 8080``. Each
   element also counts its connections, which ``nft list map`` shows.

An entry chain doesn't mention any Service, so Services with the same number of endpoints can share
one. Round robin is an exception, because it takes the slot number from a counter that is part of
the rule. A map that many chains use is slow to write, so ports with many endpoints, which could
need any number of different chains, are another. Each of these ports has its own entry chains, and
their endpoint maps are sharded (see ``map_shards``).

TCP, UDP and SCTP need separate endpoint maps. A map declares its port field with a protocol, as in
``tcp dport``, and nft then restricts every rule that DNATs with that map to that protocol.

With a Local traffic policy, this node's endpoints are listed in a second range of slots, starting
at ``FIRST_LOCAL_SLOT``. One destination can need both ranges, because ``externalTrafficPolicy:
Local`` applies to external clients but not to this node and its pods.
"""

import itertools
import re
import zlib
from collections.abc import Iterable
from typing import NamedTuple

from agent.addresses import PROTOCOL_NUMBERS, Family
from agent.linux.nft.chain import NftChain
from agent.proxy.state.limits import MAX_SERVICE_ENDPOINTS
from agent.proxy.state.model import (
    COUNTER_INVALID,
    NFTABLES_MODE_TABLE,
    WSL_LOOPBACK,
    Algorithm,
    DetectLocal,
    NodeConfig,
    ServicePort,
)

TABLE = NFTABLES_MODE_TABLE
#: An empty, unhooked chain that onenth keeps in kube-proxy's table, because Calico auto-detects
#: nftables by looking for a chain there (see ``agent.nftables.kernel.calico``).
CALICO_PLACEHOLDER = "onenth-marker-for-calico"
#: The first slot for this node's endpoints. No Service can have enough cluster-wide endpoints to
#: reach it, so the two slot ranges can't overlap.
FIRST_LOCAL_SLOT = MAX_SERVICE_ENDPOINTS

SERVICES = "services"
NODE_PORTS = "node-ports"
#: Verdict maps of the destinations that are rejected or dropped for lack of a usable endpoint.
UNAVAILABLE_SERVICES = "unavailable-services"
UNAVAILABLE_NODE_PORTS = "unavailable-node-ports"
#: Verdict map of the load balancer IPs and ports that have ``loadBalancerSourceRanges``.
RESTRICTED = "restricted-services"
CLUSTER_IPS = "cluster-ips"
NODE_PORT_IPS = "node-port-ips"
#: Set with an ``IP . IP`` pair for each endpoint on this node. It matches connections that a
#: Service has sent back to the client pod itself, which must be masqueraded.
HAIRPIN = "hairpin"
#: Chain that drops packets arriving from the network with a loopback source or destination IP.
LOOPBACK_GUARD = "loopback-guard"

#: Set with the ``port_number`` of each Service port whose affinity set has recently refused a
#: client. It exists while any Service has session affinity.
AFFINITY_OVERFLOWS = "affinity-overflows"
#: Chain that drops packets to ServiceCIDR IPs that aren't allocated to any Service.
UNALLOCATED = "unallocated-cluster-ips"

REJECT = "goto reject-connection"

_LOOPBACK = {Family.V4: "127.0.0.0/8", Family.V6: "::1"}
_JUMP_IF_NEW = "ct state new jump"
_ENDPOINT_MAP = re.compile(r"(?:map-\d+-)?(tcp|udp|sctp)-(node-port-)?endpoints")
_CHAIN_WITH_ALGORITHM = re.compile(rf"(?:[^/]*/){{4}}({'|'.join(Algorithm)})")


def port_id(port: ServicePort) -> str:
    """Return ``NAMESPACE/NAME/PROTOCOL/PORT_NAME``, for the names of a port's chains and sets."""
    return f"{port.service}/{port.protocol}/{port.port_name}"


def port_number(port: ServicePort) -> int:
    """Return a hash of the port's ``port_id``, as a rule can't add a name to a set."""
    return zlib.crc32(port_id(port).encode()) >> 1 or 1  # nft omits an offset of 0


def with_algorithm(chain: str, algorithm: Algorithm) -> str:
    """Append ``/ALGORITHM`` to a chain name that ends in a ``port_id``; random gets no suffix."""
    return chain if algorithm is Algorithm.RANDOM else f"{chain}/{algorithm}"


def algorithm_of(chain: str) -> Algorithm:
    """Return the load balancing algorithm that ``with_algorithm`` encoded in a chain name."""
    match = _CHAIN_WITH_ALGORITHM.fullmatch(chain)
    return Algorithm(match[1]) if match else Algorithm.RANDOM


def number_expression(algorithm: Algorithm, count: int) -> str:
    """Return a ``numgen`` expression that picks a number from 0 to ``count - 1``.

    It cycles through the numbers for round robin, and picks one at random otherwise.
    """
    return f"numgen {'inc' if algorithm is Algorithm.ROUND_ROBIN else 'random'} mod {count}"


def declarations(family: Family) -> dict[str, str]:
    """Return the declarations of the sets and maps that always exist, keyed by name.

    They all use ``typeof`` rather than ``type``, to avoid crashing older nft binaries on the node,
    such as the host's or kube-proxy's. Those binaries crash on reading an anonymous map or a
    ``type`` set that nft 1.1.3 wrote (kubernetes/kubernetes#136786).
    """
    ip = family.nft_name
    # In a key, "tcp dport" only declares a port number field, which can hold UDP or SCTP ports too.
    node_port = "meta l4proto . tcp dport"
    service = f"{ip} daddr . {node_port}"
    declared = {
        CLUSTER_IPS: f"set {CLUSTER_IPS} {{ typeof {ip} daddr ; }}",
        NODE_PORT_IPS: f"set {NODE_PORT_IPS} {{ typeof {ip} daddr ; }}",
        HAIRPIN: f"set {HAIRPIN} {{ typeof {ip} saddr . {ip} daddr ; }}",
        **{
            name: f"map {name} {{ typeof {key} : verdict ; }}"
            for name, key in (
                (SERVICES, service),
                (NODE_PORTS, node_port),
                (UNAVAILABLE_SERVICES, service),
                (UNAVAILABLE_NODE_PORTS, node_port),
                (RESTRICTED, service),
            )
        },
    }

    for protocol, is_node_port in itertools.product(PROTOCOL_NUMBERS, (False, True)):
        name = endpoint_map(protocol, node_port=is_node_port)
        declared[name] = declaration(family, name)
    return declared


def declaration(family: Family, name: str) -> str:
    """Return the declaration of the endpoint map or affinity set with this name.

    Any name that isn't an endpoint map's or ``AFFINITY_OVERFLOWS`` is taken to be an affinity set,
    which holds the IPs of the clients that session affinity has pinned to one endpoint.
    """
    if name == AFFINITY_OVERFLOWS:
        return f"set {name} {{ typeof numgen inc mod 1 ; flags dynamic,timeout ; }}"

    ip = family.nft_name
    match = _ENDPOINT_MAP.fullmatch(name)
    if match is None:
        # Rely on the kernel's default limit of 65,535 clients. Declaring that size explicitly would
        # make the kernel preallocate 2 MB per set.
        return f"set {name} {{ typeof {ip} saddr ; flags dynamic,timeout ; }}"

    protocol, is_node_port = match.groups()
    endpoint = f"{ip} daddr . {protocol} dport"
    destination = f"{protocol} dport" if is_node_port else endpoint
    slot = "numgen random mod 4096"
    return f"map {name} {{ typeof {destination} . {slot} : {endpoint} ; counter ; }}"


def endpoint_map(protocol: str, *, node_port: bool, number: int | None = None) -> str:
    """Return the name of an endpoint map, such as ``tcp-endpoints``.

    A map with a ``number``, as in ``map-0-tcp-endpoints``, exists only while a Service uses it.
    """
    name = f"{protocol}-node-port-endpoints" if node_port else f"{protocol}-endpoints"
    return name if number is None else f"map-{number}-{name}"


def endpoint_maps(names: Iterable[str]) -> dict[str, str]:
    """Pick out the endpoint maps from a list of set and map names, as ``{name: protocol}``."""
    return {name: match[1] for name in names if (match := _ENDPOINT_MAP.fullmatch(name))}


class EntryChain(NamedTuple):
    """A chain that DNATs using an endpoint map. Destinations with equal attributes share one.

    Attributes:
        kind: ``cluster`` for cluster IPs. For node ports, external IPs and load balancer IPs, it is
            ``local`` with ``externalTrafficPolicy: Local`` and ``external`` otherwise.
        protocol: ``tcp``, ``udp`` or ``sctp``.
        node_port: Whether the destinations are node ports.
        endpoints: The number of cluster-wide endpoints to choose from. It is 0 for a cluster IP
            with ``internalTrafficPolicy: Local``.
        local_endpoints: The number of endpoints on this node, or 0 if no Local policy applies.
        owner: If the chain isn't shared, the ``port_id`` of the Service port that uses it.
        shard: If the chain isn't shared, the number in the endpoint map's name.
        algorithm: Random or, if the chain isn't shared, round robin.
    """

    kind: str
    protocol: str
    node_port: bool
    endpoints: int
    local_endpoints: int = 0
    owner: str = ""
    shard: int | None = None
    algorithm: Algorithm = Algorithm.RANDOM

    @property
    def name(self) -> str:
        """A name that encodes all attributes, such as ``tcp-cluster-3`` for three endpoints."""
        prefix = "node-port-" if self.node_port else ""
        local = f"-{self.local_endpoints}" if self.kind == "local" or self.local_endpoints else ""
        name = f"{self.protocol}-{prefix}{self.kind}-{self.endpoints}{local}"
        if not self.owner:
            return name
        return with_algorithm(f"{name}-map-{self.shard}-{self.owner}", self.algorithm)

    @property
    def map_name(self) -> str:
        """The name of the endpoint map that the chain's DNAT rules use."""
        return endpoint_map(self.protocol, node_port=self.node_port, number=self.shard)

    def rules(self, node: NodeConfig) -> tuple[str, ...]:
        """Return the rules that mark a packet for masquerading where needed, and DNAT it.

        If there are several endpoints, a final rule falls back to the first slot. It catches a
        packet that races with an endpoint's removal and draws a slot that no longer exists.
        """
        everywhere = self._dnat(node, self.endpoints)
        here = self._dnat(node, self.local_endpoints, FIRST_LOCAL_SLOT)
        fallback = self._dnat(node, 1) if self.endpoints > 1 else ""
        if self.kind == "local" or here:
            fallback = self._dnat(node, 1, FIRST_LOCAL_SLOT) if self.local_endpoints > 1 else ""

        if self.kind == "cluster":
            return tuple(filter(None, (*masquerade_internal(node), here or everywhere, fallback)))
        rules = external_rules(node, everywhere, here, local=self.kind == "local")
        return tuple(filter(None, (*rules, fallback)))

    def _dnat(self, node: NodeConfig, endpoints: int, first: int = 0) -> str:
        """Return a statement that DNATs to the endpoint in one of a range of slots.

        The range starts at ``first`` and is ``endpoints`` slots long. Returns "" if it is empty.
        """
        if not endpoints:
            return ""
        ip = node.family.nft_name
        address = "" if self.node_port else f"{ip} daddr . "
        algorithm = self.algorithm if endpoints > 1 else Algorithm.RANDOM
        number = number_expression(algorithm, endpoints)
        if first:
            number += f" offset {first}"
        return f"dnat {ip} to {address}{self.protocol} dport . {number} map @{self.map_name}"


def masquerade_internal(node: NodeConfig) -> tuple[str, ...]:
    """Return the rule, if any, that marks cluster IP traffic for masquerading.

    With ``masqueradeAll``, it marks every packet. Otherwise it marks those that don't come from a
    pod, and is omitted if pod traffic can't be detected.
    """
    if node.masquerade_all:
        return (mark(node),)
    outsiders = _local_match(node, negated=True)
    return (f"{outsiders} {mark(node)}",) if outsiders else ()


def external_rules(node: NodeConfig, everywhere: str, here: str, *, local: bool) -> tuple[str, ...]:
    """Return the entry chain rules for a node port, external IP or load balancer IP.

    Args:
        node: This node's configuration.
        everywhere: The statement that selects among the cluster-wide endpoints, or "" if there are
            no such endpoints.
        here: The same for the endpoints on this node.
        local: Whether ``externalTrafficPolicy`` is Local.
    """
    if not local:
        return (mark(node), everywhere)

    # The Local policy doesn't apply to connections from pods or from the node itself.
    rules: list[str] = []
    if everywhere:
        if pods := _local_match(node, negated=False):
            rules.append(f"{pods} {everywhere}")
        rules.append(f"fib saddr type local {mark(node)}")
        rules.append(f"fib saddr type local {everywhere}")
    return (*rules, here) if here else tuple(rules)


def mark(node: NodeConfig) -> str:
    """Return the statement that marks a packet for masquerading."""
    return f"meta mark set meta mark | {1 << node.masquerade_bit:#x}"


def _local_match(node: NodeConfig, *, negated: bool) -> str:
    """Return a match for pod traffic according to ``detectLocalMode``, or "" if there is none."""
    value = node.detect_value
    is_not = "!= " if negated else ""
    match node.detect_local:
        case DetectLocal.CIDR:
            return f"{node.family.nft_name} saddr {is_not}{value}"
        case DetectLocal.BRIDGE:
            return f'iifname {is_not}"{value}"'
        case DetectLocal.PREFIX:
            return f'iifname {is_not}"{value}*"'
        case None:
            return ""


def _nat_chains(node: NodeConfig) -> dict[str, NftChain]:
    """Return the NAT base chains.

    Their priorities put them just ahead of iptables' nat table, so that Service rules take
    precedence over other programs' rules there. With equal priorities, whichever table was loaded
    last would run first.
    """
    chains = {}
    # Each DNAT hook has a second, "-retry" chain to close a race. A packet sees the rules as they
    # were when it entered the base chain, but sees new map elements at once. During a commit, it
    # can therefore follow a new element to a new chain that still looks empty, and miss its DNAT.
    # Such a packet then enters the "-retry" chain, where it sees the new rules.
    for hook in ("prerouting", "output"):
        for suffix, priority in (("", -102), ("-retry", -101)):
            declaration = f"type nat hook {hook} priority {priority}"
            chains[f"nat-{hook}{suffix}"] = NftChain(("jump translate",), declaration)

    ip = node.family.nft_name
    bit = f"{1 << node.masquerade_bit:#x}"
    masquerading = (
        f"meta mark & {bit} != 0 meta mark set meta mark ^ {bit} masquerade fully-random",
        f"ct status dnat {ip} saddr . {ip} daddr @{HAIRPIN} masquerade fully-random",
    )
    chains["nat-postrouting"] = NftChain(masquerading, "type nat hook postrouting priority 99")
    return chains


def loopback_guard() -> dict[str, NftChain]:
    """Return the chains that protect 127.0.0.0/8 when route_localnet is on (CVE-2020-8558).

    The chains are safe to install unconditionally, because with the sysctl off, the kernel drops
    the same packets anyway.

    They run after conntrack, so that replies are allowed, but before DNAT, so that they see the
    original destination. A neighboring host's packet to a node port on 127.0.0.1 is therefore
    dropped, while a packet that another program DNATs to 127.0.0.1 gets through.

    A loopback source is always forged, even if the packet matches an established flow.
    """
    verdicts = ("ct state established,related accept", "ct status dnat accept", "drop")
    from_outside = f'{_LOOPBACK[Family.V4]} iifname != "lo" iifname != "{WSL_LOOPBACK}"'
    rules = (
        f"ip saddr {from_outside} drop",
        f"ip daddr {from_outside} goto {LOOPBACK_GUARD}-drop",
    )
    return {
        f"{LOOPBACK_GUARD}-drop": NftChain(verdicts),
        LOOPBACK_GUARD: NftChain(rules, "type filter hook prerouting priority -120"),
    }


def _filter_chains(node: NodeConfig) -> dict[str, NftChain]:
    """Return the base chains that reject or drop packets."""
    restricted = (f"{_JUMP_IF_NEW} source-ranges",)
    to_node = (f"{_JUMP_IF_NEW} unavailable-on-node", f"{_JUMP_IF_NEW} unavailable")
    unavailable = (f"{_JUMP_IF_NEW} unavailable", f"{_JUMP_IF_NEW} unavailable-cluster-ips")
    forwarded: tuple[str, ...] = unavailable
    # Drop packets that conntrack considers invalid, such as those outside the TCP window. They
    # bypass NAT, so the receiver would reply with an RST that kills the connection
    # (kubernetes/kubernetes#74839). The rule is omitted with nf_conntrack_tcp_be_liberal, which
    # makes out-of-window packets valid.
    if node.drop_invalid:
        forwarded = (f'ct state invalid counter name "{COUNTER_INVALID}" drop', *unavailable)

    return {
        "filter-prerouting": NftChain(restricted, "type filter hook prerouting priority -110"),
        "filter-output-before-nat": NftChain(restricted, "type filter hook output priority -110"),
        "filter-input": NftChain(to_node, "type filter hook input priority 0"),
        "filter-forward": NftChain(forwarded, "type filter hook forward priority 0"),
        "filter-output": NftChain(unavailable, "type filter hook output priority 0"),
    }


def _cluster_ip_chains(node: NodeConfig) -> dict[str, NftChain]:
    """Return the chains that reject unused cluster IP ports and drop unallocated ServiceCIDR IPs.

    Such packets would otherwise follow the default route, and loop if a router sends them back.
    Packets to an unallocated IP are allowed if they were DNATed or the IP is on a local interface,
    because another proxy may be serving that IP.
    """
    ip = node.family.nft_name
    reject = f"{ip} daddr @{CLUSTER_IPS} reject"
    if not node.service_cidrs:
        return {"unavailable-cluster-ips": NftChain((reject,))}

    in_range = f"{ip} daddr {{ {', '.join(node.service_cidrs)} }} goto {UNALLOCATED}"
    return {
        UNALLOCATED: NftChain(("ct status dnat accept", "fib daddr type local accept", "drop")),
        "unavailable-cluster-ips": NftChain((reject, in_range)),
    }


def base_chains(node: NodeConfig) -> dict[str, NftChain]:
    """Return all Service-independent chains, hooked or not, each after the chains it jumps to."""
    ip = node.family.nft_name
    service = f"{ip} daddr . meta l4proto . th dport vmap"
    port = "meta l4proto . th dport vmap"
    if node.node_port_ips is not None:
        to_node = f"{ip} daddr @{NODE_PORT_IPS}"
    elif node.localhost_node_ports:
        to_node = "fib daddr type local"
    else:
        to_node = f"fib daddr type local {ip} daddr != {_LOOPBACK[node.family]}"

    return {
        "reject-connection": NftChain(("reject",)),
        "translate": NftChain((f"{service} @{SERVICES}", f"{to_node} {port} @{NODE_PORTS}")),
        "unavailable": NftChain((f"{service} @{UNAVAILABLE_SERVICES}",)),
        **_cluster_ip_chains(node),
        "unavailable-on-node": NftChain((f"{to_node} {port} @{UNAVAILABLE_NODE_PORTS}",)),
        "source-ranges": NftChain((f"{service} @{RESTRICTED}",)),
        **_nat_chains(node),
        **_filter_chains(node),
        **(loopback_guard() if node.family is Family.V4 else {}),
    }
