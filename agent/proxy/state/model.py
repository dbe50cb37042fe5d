"""The data that rules are generated from: Service ports, endpoints and this node's configuration.

Values are validated before they get here: IPs are in canonical form and of the right family, ports
are in the range 1-65535, and Service and port names are DNS labels. They can therefore be written
into a rule without the risk of injecting an option or an extra line.
"""

import enum

import msgspec
from msgspec.structs import force_setattr

from agent.addresses import Family, SocketAddress
from agent.proxy.cluster.objects import Key

#: The names of the nfacct packet counters, the same as kube-proxy's (pkg/proxy/metrics/metrics.go).
COUNTER_INVALID = "ct_state_invalid_dropped_pkts"
COUNTER_LOCALHOST = "localhost_nps_accepted_pkts"
#: The table that holds the Service rules in nftables mode.
NFTABLES_MODE_TABLE = "onenth"
#: The table of kube-proxy's nftables mode.
KUBE_PROXY_TABLE = "kube-proxy"
#: The nftables table with only the loopback guard. It protects the node while route_localnet is on
#: but the ``onenth`` table doesn't exist, such as after ``onenth cleanup``.
LOOPBACK_TABLE = "onenth-loopback"
#: With mirrored networking, WSL2 sends the node's own traffic for 127.0.0.1, and that of Windows,
#: through this interface instead of lo. The loopback guard trusts it.
WSL_LOOPBACK = "loopback0"
#: The nftables table that holds the failover rules, in both iptables and nftables mode.
FAILOVER_TABLE = "onenth-failover"
#: The nftables table with which ``explain --connect`` and ``verify --connect`` trace their probes.
TRACE_TABLE = "onenth-trace"


class Proxy(enum.Enum):
    """The Service proxy that wrote a set of rules.

    The order of the members breaks ties: if a node has rules from several proxies and we can't tell
    which proxy is in use, we assume the one listed first here.
    """

    ONENTH = "onenth"
    #: In iptables mode, onenth and kube-proxy write identical rules and can't be told apart.
    EITHER = "onenth or kube-proxy"
    KUBE_PROXY = "kube-proxy"


class FailoverLevel(enum.IntEnum):
    """The values of the ``failover`` setting. Each level includes the lower ones.

    ``RETRY`` retries failed connection attempts. ``EJECT`` stops using the endpoints on unreachable
    nodes, and resets stalled connections to endpoints that are terminating or gone. ``FULL`` resets
    all connections to a dead node, and moves sticky sessions and UDP flows.
    """

    NONE = 0
    RETRY = 1
    EJECT = 2
    FULL = 3

    def __str__(self) -> str:
        return self.name.lower()


FAILOVER_LEVELS = {str(level): level for level in FailoverLevel}


class Algorithm(enum.StrEnum):
    """How an endpoint is chosen for a new connection: the values of the ``algorithm`` setting."""

    RANDOM = "random"
    ROUND_ROBIN = "round-robin"
    SOURCE_HASH = "source-hash"


class ServicePort(msgspec.Struct, frozen=True, gc=False):
    """One port of a Service in one IP family. Optional fields are 0 or empty when unset."""

    service: Key
    port_name: str
    protocol: str  # tcp, udp or sctp
    cluster_ip: str  # empty if another Service uses this IP and port and takes precedence
    port: int
    node_port: int = 0
    external_ips: tuple[str, ...] = ()
    load_balancer_ips: tuple[str, ...] = ()  # only IPs with ipMode: VIP
    source_ranges: tuple[str, ...] = ()  # loadBalancerSourceRanges; empty allows all clients
    affinity_seconds: int = 0
    external_local: bool = False  # externalTrafficPolicy is Local, and external traffic is possible
    internal_local: bool = False  # internalTrafficPolicy is Local
    health_check_node_port: int = 0
    failover: FailoverLevel | None = None  # the level that the Service asks for, if any
    algorithm: Algorithm = Algorithm.RANDOM
    #: Whether another Service has one of this node's IPs as its own address, and takes precedence
    #: there for the node port's number. The node port is still served on the node's other IPs.
    shares_node_port: bool = False
    #: Whether the kubelet or the agent has this port on the node's IPs. The rules for external IPs
    #: and load balancer IPs then skip local addresses, which the agent may not have noticed yet.
    spares_node: bool = False
    #: Whether the port can't be served, and only drops all traffic to its load balancer IPs.
    #: Without that, a host port or a process at such an IP would be open to the denied clients.
    is_closed: bool = False

    def closed(self) -> ServicePort:
        """Return the port without anything but its load balancer IPs, which deny every client."""
        return ServicePort(
            self.service,
            self.port_name,
            self.protocol,
            cluster_ip="",
            port=self.port,
            load_balancer_ips=self.load_balancer_ips,
            spares_node=self.spares_node,
            is_closed=True,
        )

    @property
    def is_restricted(self) -> bool:
        """Whether the port has load balancer IPs that not every client may use."""
        return bool(self.load_balancer_ips and (self.source_ranges or self.is_closed))

    @property
    def name(self) -> str:
        """``namespace/name:port_name``, or just ``namespace/name`` if the port is unnamed."""
        service = f"{self.service.namespace}/{self.service.name}"
        return f"{service}:{self.port_name}" if self.port_name else service

    @property
    def addresses(self) -> tuple[str, ...]:
        """The cluster IP, external IPs and load balancer IPs. Node port IPs aren't included."""
        cluster_ip = (self.cluster_ip,) if self.cluster_ip else ()
        return (*cluster_ip, *self.external_ips, *self.load_balancer_ips)

    @property
    def socket_addresses(self) -> list[SocketAddress]:
        """The port at each of ``addresses``, followed by the node port, if there is one."""
        node_port = [(self.protocol, "", self.node_port)] if self.node_port else []
        return [(self.protocol, ip, self.port) for ip in self.addresses] + node_port

    def failover_on(self, node_level: FailoverLevel) -> FailoverLevel:
        """Return the port's effective failover level on a node whose setting is ``node_level``.

        A Service can lower the level on any node, and raise ``EJECT`` to ``FULL``. The levels below
        ``EJECT`` are ceilings, because such a node's agent neither probes nor resets anything.
        """
        if self.failover is None:
            return node_level
        ceiling = FailoverLevel.FULL if node_level is FailoverLevel.EJECT else node_level
        return min(self.failover, ceiling)

    def pins_clients_on(self, node_level: FailoverLevel) -> bool:
        """Return whether session affinity rules out retries and ejection for this port.

        Both would take a client away from an endpoint that is still ready, which only ``FULL`` may
        do. Resets still apply, as an endpoint that is going away has no sessions left to preserve.
        """
        return bool(self.affinity_seconds) and self.failover_on(node_level) < FailoverLevel.FULL

    def has_retries_on(self, node_level: FailoverLevel) -> bool:
        """Return whether a failed connection attempt is retried at another endpoint."""
        is_enabled = self.protocol == "tcp" and self.failover_on(node_level) >= FailoverLevel.RETRY
        return is_enabled and not self.pins_clients_on(node_level)

    @property
    def externally_accessible(self) -> bool:
        """Whether the port is exposed by any means other than its cluster IP."""
        return bool(self.node_port or self.load_balancer_ips or self.external_ips)

    @property
    def uses_cluster_endpoints(self) -> bool:
        """Whether any traffic may be sent to endpoints on other nodes.

        This is always true of an externally accessible port, because traffic that originates on
        this node is exempt from ``externalTrafficPolicy: Local``.
        """
        return not self.internal_local or self.externally_accessible

    @property
    def uses_local_endpoints(self) -> bool:
        """Whether a Local traffic policy restricts any traffic to endpoints on this node."""
        return self.internal_local or (self.external_local and self.externally_accessible)


class Endpoint(msgspec.Struct, frozen=True, gc=False):
    """An IP and target port that back a Service port, with their EndpointSlice conditions."""

    ip: str
    port: int
    local: bool = False  # on this node
    ready: bool = True
    serving: bool = True
    terminating: bool = False
    zones: tuple[str, ...] = ()  # topology hints: forZones
    nodes: tuple[str, ...] = ()  # topology hints: forNodes
    node: str = ""  # nodeName; empty if missing or invalid
    address: str = ""  # ip:port, or [ip]:port

    def __post_init__(self) -> None:
        """Precompute ``address``, which is the key for sorting and deduplicating endpoints."""
        address = f"[{self.ip}]:{self.port}" if ":" in self.ip else f"{self.ip}:{self.port}"
        force_setattr(self, "address", address)


class DetectLocal(enum.Enum):
    """How to detect traffic from this node's pods."""

    CIDR = "CIDR"
    BRIDGE = "BridgeInterface"
    PREFIX = "InterfaceNamePrefix"


class NodeConfig(msgspec.Struct, frozen=True, gc=False):
    """The settings and node properties that one IP family's rules depend on.

    ``agent.proxy.state.node.node_config`` builds this from ``NodeSettings``, ``NodeInfo`` and
    ``KernelFacts``. See those classes for the fields that have no comment here.
    """

    family: Family
    name: str
    ip: str = ""  # the node's primary IP; empty if it has none in this family
    zone: str = ""
    masquerade_bit: int = 14
    masquerade_all: bool = False
    localhost_node_ports: bool = False  # serve node ports on 127.0.0.1; always False for IPv6
    route_localnet: bool = False  # the route_localnet sysctl is on; always False for IPv6
    drop_invalid: bool = True  # drop packets whose conntrack state is INVALID
    random_fully: bool = True
    count_invalid: bool = False
    count_localhost: bool = False
    detect_local: DetectLocal | None = None
    detect_value: str = ""  # the CIDR, interface name or name prefix that detect_local matches
    node_port_ips: tuple[str, ...] | None = None  # IPs that serve node ports; None means all
    service_cidrs: tuple[str, ...] = ()  # the cluster IP ranges; empty if unknown
    failover: FailoverLevel = FailoverLevel.EJECT
    lets_node_out: bool = True
