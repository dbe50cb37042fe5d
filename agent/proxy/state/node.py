"""Combine the settings, this node's Node object and kernel state into a ``NodeConfig``.

A ``NodeConfig`` holds what rule generation needs to know about the node, for one IP family.
"""

import ipaddress
from collections.abc import Iterable

import msgspec

from agent.addresses import Family, contains, is_loopback, parse_cidr, parse_ip, prefix_length
from agent.proxy.cluster.objects import LABEL_ZONE, Key, Node
from agent.proxy.state.external_addresses import Parse
from agent.proxy.state.model import DetectLocal, FailoverLevel, NodeConfig
from agent.proxy.state.service_cidrs import ServiceCidrs
from agent.proxy.state.services import Problem, make_problems

#: The taint that the cluster autoscaler puts on a node that it is about to delete.
TO_BE_DELETED = "ToBeDeletedByClusterAutoscaler"
#: The API server's default ``--service-node-port-range``. A node can't query the actual range.
NODE_PORTS = range(30000, 32768)
#: Keywords allowed in ``nodePortAddresses`` (KEP-6032). ``primary`` means the node's primary IP in
#: each family.
PRIMARY = "primary"
LOCALHOST = "localhost"
ALL = "all"
_KEYWORD_RANGES = {LOCALHOST: ("127.0.0.0/8", "::1/128"), ALL: ("0.0.0.0/0", "::/0")}
_IP_TYPES = ("InternalIP", "ExternalIP")
_LAST_KNOWN = "using its last known addresses and pod CIDRs"
_LOOPBACK = ipaddress.ip_network("127.0.0.0/8")


class NodeSettings(msgspec.Struct, frozen=True):
    """The settings that affect the rules, covering both IP families."""

    name: str  # the name of this node's Node object
    ips: tuple[str, ...] = ()  # configured node IPs, which take precedence over the Node object's
    masquerade_bit: int = 14  # the fwmark bit that requests masquerading
    masquerade_all: bool = False  # masquerade all traffic to cluster IPs
    localhost_node_ports: bool = True
    detect_mode: str = "ClusterCIDR"  # value of detectLocalMode
    cluster_cidrs: tuple[str, ...] = ()
    bridge: str = ""
    prefix: str = ""
    node_port_addresses: tuple[str, ...] = ()  # CIDRs and keywords; empty for all addresses
    failover: FailoverLevel = FailoverLevel.EJECT  # a Service's annotation can override it
    #: Whether the node's own packets can leave for an external address without endpoints. As with
    #: kube-proxy, iptables mode only rejects those that arrive or are forwarded.
    lets_node_out: bool = True


class KernelFacts(msgspec.Struct, frozen=True):
    """The state and capabilities of the kernel and the netfilter tools, for one IP family."""

    tcp_liberal: bool = False  # nf_conntrack_tcp_be_liberal is known and not 0
    random_fully: bool = True  # MASQUERADE supports --random-fully
    count_invalid: bool = False  # the nfacct counter for invalid packets can be used
    count_localhost: bool = False  # the nfacct counter for node ports on localhost can be used
    localnet: bool = True  # the route_localnet sysctl is on or can be turned on
    route_localnet: bool = False  # route_localnet is currently on for at least one interface
    addresses: tuple[str, ...] = ()  # the addresses of all interfaces, as ip/prefix
    has_service_ips: bool = False  # kube-ipvs0 exists, whose IPs are local but not in ``addresses``


class NodeInfo(msgspec.Struct, frozen=True):
    """The parts of the Node object that onenth uses."""

    ips: tuple[str, ...] = ()  # InternalIPs first, then ExternalIPs
    pod_cidrs: tuple[str, ...] = ()
    zone: str = ""
    kubelet_port: int | None = None
    deleting: bool = False  # has a deletionTimestamp or the autoscaler's TO_BE_DELETED taint
    exists: bool = True  # if False, the other fields hold the last known values


def node_info(node: Node) -> NodeInfo:
    """Extract a ``NodeInfo`` from a Node object, skipping invalid IPs and CIDRs."""
    spec = node.spec
    texts, cidrs = _addresses_and_cidrs(node)
    taints = spec.taints if spec and spec.taints else ()
    has_deletion_taint = any(taint.key == TO_BE_DELETED for taint in taints)
    kubelet = node.status.daemons.kubelet if node.status and node.status.daemons else None
    return NodeInfo(
        ips=tuple(parsed[1] for parsed in map(parse_ip, texts) if parsed),
        pod_cidrs=tuple(parsed[1] for parsed in map(parse_cidr, cidrs) if parsed),
        zone=(node.metadata.labels or {}).get(LABEL_ZONE, ""),
        kubelet_port=kubelet.port if kubelet else None,
        deleting=bool(node.metadata.deletion_timestamp) or has_deletion_taint,
    )


def _addresses_and_cidrs(node: Node) -> tuple[list[str], list[str]]:
    ips = []
    if node.status and node.status.addresses:
        for kind in _IP_TYPES:
            ips += [entry.address for entry in node.status.addresses if entry.type == kind]
    if node.spec is None:
        return ips, []
    return ips, node.spec.pod_cidrs or [node.spec.pod_cidr or ""]


def node_problems(name: str, node: Node | None, info: NodeInfo | None) -> tuple[Problem, ...]:
    """Return the problems with this node's Node object: deletion, or invalid or missing values.

    Args:
        name: This node's name.
        node: The current object, or None if it doesn't exist.
        info: The Node's values as returned by ``last_known``, which fills gaps from earlier
            versions of the object. If None, the Node has never been seen, and nothing is reported.
    """
    key = Key("", name)
    if info is None:
        return ()
    if node is None:
        return (Problem(key, f"it was deleted; {_LAST_KNOWN}"),)

    ips, cidrs = _addresses_and_cidrs(node)
    texts = [f"invalid address {ip[:80]!r}" for ip in ips if not parse_ip(ip)]
    texts += [f"invalid pod CIDR {cidr[:80]!r}" for cidr in cidrs if cidr and not parse_cidr(cidr)]

    # ``info`` differs from ``current`` only if ``last_known`` filled in missing values.
    current = node_info(node)
    if (current.ips, current.pod_cidrs) != (info.ips, info.pod_cidrs):
        texts.append(f"its addresses or pod CIDRs are missing; {_LAST_KNOWN}")
    return make_problems(key, texts)


def last_known(before: NodeInfo | None, node: Node | None) -> NodeInfo | None:
    """Parse this node's Node object, falling back to ``before`` for missing addresses and ports.

    The node must keep serving traffic if its object is deleted (``node`` is None), or has been
    recreated and is still empty. Returns None if the object has never been seen.
    """
    if node is None:
        return None if before is None else msgspec.structs.replace(before, exists=False)
    info = node_info(node)
    if before is None:
        return info
    return msgspec.structs.replace(
        info,
        ips=info.ips or before.ips,
        pod_cidrs=info.pod_cidrs or before.pod_cidrs,
        kubelet_port=info.kubelet_port or before.kubelet_port,
    )


def node_config(
    family: Family,
    settings: NodeSettings,
    info: NodeInfo,
    facts: KernelFacts,
    service_cidrs: ServiceCidrs | None = None,
) -> NodeConfig:
    """Build the ``NodeConfig`` for one IP family.

    The node's primary IP is the first one of that family in the settings, or else in ``info``.
    """
    node_ips = _parse_for_family(family, (*settings.ips, *info.ips), parse_ip)
    detect, value = _local_traffic_detector(family, settings, info)
    ranges = _node_port_ranges(family, settings, node_ips)
    ips = interface_ips(family, facts)
    localhost = facts.localnet and needs_route_localnet(family, settings)
    networks = networks_in_use(settings, info, facts)

    allowed_ips = None
    if ranges is not None:
        allowed = (address for address in ips if any(contains(cidr, address) for cidr in ranges))
        allowed_ips = tuple(dict.fromkeys(allowed))
    elif facts.has_service_ips:  # "every local address" would open node ports on public Service IPs
        allowed_ips = _without_link_local(dict.fromkeys(ips))

    return NodeConfig(
        family=family,
        name=settings.name,
        ip=next(iter(node_ips), ""),
        zone=info.zone,
        masquerade_bit=settings.masquerade_bit,
        masquerade_all=settings.masquerade_all,
        localhost_node_ports=localhost,
        route_localnet=facts.route_localnet and family is Family.V4,
        drop_invalid=not facts.tcp_liberal,
        random_fully=facts.random_fully,
        count_invalid=facts.count_invalid,
        count_localhost=facts.count_localhost,
        detect_local=detect,
        detect_value=value,
        node_port_ips=allowed_ips,
        service_cidrs=service_cidrs.ranges(family, networks) if service_cidrs else (),
        failover=settings.failover,
        lets_node_out=settings.lets_node_out,
    )


def networks_in_use(settings: NodeSettings, info: NodeInfo, facts: KernelFacts) -> list[str]:
    """Return the node and pod IPs and CIDRs, which a ServiceCIDR must not overlap.

    Covers both IP families. Interface addresses with a /32 or /128 prefix are left out, because
    they may be cluster IPs, which do belong in a ServiceCIDR. kube-proxy's IPVS mode and node-local
    DNS caches both assign cluster IPs to interfaces.
    """
    parsed = filter(None, map(parse_cidr, facts.addresses))
    subnets = [cidr for family, cidr in parsed if prefix_length(cidr) < family.host_bits]
    pods = (*settings.cluster_cidrs, *info.pod_cidrs)
    return list(dict.fromkeys((*settings.ips, *info.ips, *pods, *subnets)))


def node_port_ips(config: NodeConfig, facts: KernelFacts) -> tuple[str, ...]:
    """Return the IPs that node ports are served on.

    Unless ``nodePortAddresses`` restricts them, these are the family's interface IPs, except for
    IPv6 link-local ones, which come and go with each pod's veth.
    """
    if config.node_port_ips is not None:
        return config.node_port_ips
    return _without_link_local(interface_ips(config.family, facts))


def open_node_port_ips(config: NodeConfig, facts: KernelFacts) -> frozenset[str]:
    """Return the ``node_port_ips``, without the loopback IPs if node ports are closed on those."""
    ips = node_port_ips(config, facts)
    return frozenset(ip for ip in ips if config.localhost_node_ports or not is_loopback(ip))


def interface_ips(family: Family, facts: KernelFacts) -> list[str]:
    """Return the IPs of all interfaces in one IP family."""
    return _parse_for_family(family, [cidr.partition("/")[0] for cidr in facts.addresses], parse_ip)


def _without_link_local(ips: Iterable[str]) -> tuple[str, ...]:
    return tuple(ip for ip in ips if not ip.startswith("fe80:"))


def needs_route_localnet(family: Family, settings: NodeSettings) -> bool:
    """Return whether node ports should be served on 127.0.0.1, which needs ``route_localnet``.

    The ``localhost_node_ports`` setting must be on, and ``nodePortAddresses`` must allow at least
    part of 127.0.0.0/8. The result is always False for IPv6, because ::1 can't be routed.
    """
    if family is not Family.V4 or not settings.localhost_node_ports:
        return False
    ranges = _node_port_ranges(family, settings, ())
    networks = map(ipaddress.ip_network, ranges or ())
    return ranges is None or any(network.overlaps(_LOOPBACK) for network in networks)


def _parse_for_family(family: Family, texts: Iterable[str], parse: Parse) -> list[str]:
    """Return the valid IPs or CIDRs that belong to ``family``, in canonical form."""
    return [parsed[1] for parsed in map(parse, texts) if parsed and parsed[0] is family]


def _local_traffic_detector(
    family: Family, settings: NodeSettings, info: NodeInfo
) -> tuple[DetectLocal | None, str]:
    """Return the method for detecting traffic from local pods, and the value that it matches.

    Returns ``(None, "")`` if the configured mode has no usable value. A /0 CIDR is ignored, because
    the rules match non-pod traffic with ``! -s CIDR``, and iptables-nft rejects ``! -s 0.0.0.0/0``.
    """
    if settings.detect_mode in {"ClusterCIDR", "NodeCIDR"}:
        uses_node_cidr = settings.detect_mode == "NodeCIDR"
        texts = info.pod_cidrs if uses_node_cidr else settings.cluster_cidrs
        cidrs = [
            cidr for cidr in _parse_for_family(family, texts, parse_cidr) if prefix_length(cidr)
        ]
        return (DetectLocal.CIDR, cidrs[0]) if cidrs else (None, "")
    if settings.detect_mode == "BridgeInterface" and settings.bridge:
        return DetectLocal.BRIDGE, settings.bridge
    if settings.detect_mode == "InterfaceNamePrefix" and settings.prefix:
        return DetectLocal.PREFIX, settings.prefix
    return None, ""


def _node_port_ranges(
    family: Family, settings: NodeSettings, node_ips: Iterable[str]
) -> tuple[str, ...] | None:
    """Resolve ``nodePortAddresses`` to one IP family's CIDRs, or None if it allows every IP.

    The keyword ``primary`` stands for the first of ``node_ips`` that isn't a loopback address.
    """
    cidrs = _parse_for_family(family, _expand_keywords(settings.node_port_addresses), parse_cidr)
    if not settings.node_port_addresses or not all(map(prefix_length, cidrs)):
        return None
    if PRIMARY not in settings.node_port_addresses:
        return tuple(cidrs)
    hosts = [f"{ip}/{family.host_bits}" for ip in node_ips if not is_loopback(ip)]
    return (*hosts[:1], *cidrs)


def is_explicit_loopback(node_port_addresses: Iterable[str]) -> bool:
    """Return whether ``nodePortAddresses`` lists ``localhost`` or a CIDR within 127.0.0.0/8.

    Broader values that merely include loopback, such as ``all``, don't count.
    """
    cidrs = _parse_for_family(Family.V4, _expand_keywords(node_port_addresses), parse_cidr)
    return any(cidr.startswith("127.") for cidr in cidrs)


def _expand_keywords(node_port_addresses: Iterable[str]) -> list[str]:
    return [cidr for word in node_port_addresses for cidr in _KEYWORD_RANGES.get(word, (word,))]
