"""A summary of the Services in a proxy's rules, in the same form for iptables and nftables mode.

The summary is built from *dispatch entries*: the rules or nftables map elements that match a packet
to its Service port, such as the rules in ``KUBE-SERVICES``.
"""

from __future__ import annotations

import enum
from typing import NamedTuple

import msgspec

from agent.state.addresses import bracketed
from agent.state.model import Algorithm, DetectLocal, Family, Proxy


class DispatchAction(enum.Enum):
    """What a dispatch entry does with a new connection."""

    TRANSLATE = "DNATs it to an endpoint"
    REFUSE = "rejects or drops it"
    ACCEPT = "accepts it for a health check node port"


class DispatchEntry(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A rule or nftables map element that matches the packets addressed to a Service port.

    Attributes:
        service: ``namespace/name:port``, or empty if the rules don't name the Service.
        protocol: ``tcp``, ``udp`` or ``sctp``, or empty to match any.
        address: The destination IP or CIDR, or empty for a node port on any of the node's IPs.
        port: The destination port, or 0 to match any.
        table: The table that contains the entry, such as ``nat`` or ``ip kube-proxy``.
        is_external: Whether the address is meant for clients outside the cluster.
        source_ranges: The ``loadBalancerSourceRanges`` CIDRs, or empty if unrestricted or unknown.
        algorithm: The load-balancing algorithm that the rules implement.
    """

    service: str
    protocol: str
    address: str
    port: int
    table: str
    treatment: DispatchAction
    is_cluster_ip: bool = False
    is_node_port: bool = False
    is_external: bool = False
    source_ranges: tuple[str, ...] = ()
    algorithm: Algorithm = Algorithm.RANDOM

    @property
    def is_specific(self) -> bool:
        """Whether the entry matches a single protocol and port, and its address isn't a CIDR."""
        return bool(self.port and self.protocol) and "/" not in self.address

    @property
    def destination(self) -> str:
        """The display form, such as ``10.96.0.1:80/tcp`` or ``node port 30080/tcp``."""
        return destination_text(self.protocol, self.address, self.port)


class PodDetection(NamedTuple):
    """How the rules recognize pod traffic, as configured by kube-proxy's ``detectLocalMode``.

    ``value`` is a CIDR, a bridge name or an interface name prefix, depending on ``method``.
    ``method`` is None if the rules contain no test for pod traffic.
    """

    method: DetectLocal | None = None
    value: str = ""


class IndexedEndpoint(NamedTuple):
    """An endpoint found in the rules. Fields other than ``ip`` are empty or 0 if unknown.

    ``affinity_list`` names the ``xt_recent`` list of clients that session affinity has pinned to
    the endpoint.
    """

    ip: str
    port: int = 0
    service: str = ""
    affinity_list: str = ""


class ServiceIndex(msgspec.Struct, frozen=True, kw_only=True):
    """The Services and proxy settings found in the rules of one proxy mode and IP family.

    Attributes:
        proxy: The proxy that wrote the rules, or None if no proxy has rules in this mode.
        table: The table that performs DNAT, such as ``nat`` or ``ip kube-proxy``.
        entries: The dispatch entries in evaluation order. An address and port can have several.
        node_port_ips: The IPs or CIDRs on which node ports are served, or None for all node IPs.
        node_port_hint: Tells the user why node ports aren't served on other IPs. May be empty.
        localhost_node_ports: Whether node ports are served on 127.0.0.1, or None if unknown.
        localhost_hint: Tells the user why node ports aren't served on 127.0.0.1.
        masquerade_bit: The packet mark bit that requests masquerading, or None if unknown.
        is_attached: Whether the DNAT rules are reachable from a base chain, and so take effect.
        masquerade_all: Whether all traffic to cluster IPs is masqueraded, or None if unknown.
        omits_reject_rules: Whether the rules come from a dump without the filter table, which holds
            the REJECT rules for Services that have no endpoints.
        omits_health_checks: Whether health check node ports can't be seen in the rules, as in
            nftables mode or a dump without the filter table.
    """

    family: Family
    proxy: Proxy | None = None
    table: str = ""
    entries: tuple[DispatchEntry, ...] = ()
    pod_detection: PodDetection = PodDetection()
    node_port_ips: tuple[str, ...] | None = None
    node_port_hint: str = ""
    localhost_node_ports: bool | None = None
    localhost_hint: str = ""
    masquerade_bit: int | None = None
    is_attached: bool = False
    masquerade_all: bool | None = None
    omits_reject_rules: bool = False
    omits_health_checks: bool = False

    @property
    def pod_ranges(self) -> tuple[str, ...]:
        """The pod CIDR as a one-item tuple, or empty if the rules don't detect pods by CIDR."""
        method, value = self.pod_detection
        return (value,) if method is DetectLocal.CIDR else ()

    def sample_cluster_ip(self) -> DispatchEntry | None:
        """Return the first entry that DNATs a cluster IP and port, or None if there isn't one."""
        translated = (
            entry for entry in self.entries if entry.treatment is DispatchAction.TRANSLATE
        )
        return next(
            (entry for entry in translated if entry.is_cluster_ip and entry.is_specific), None
        )

    def cluster_ips(self) -> set[str]:
        """Return the cluster IPs that have an entry, even one that only rejects connections."""
        return {
            entry.address for entry in self.entries if entry.is_cluster_ip and entry.is_specific
        }

    def algorithm_of(self, service: str) -> Algorithm:
        """Return the load-balancing algorithm of a Service port (``namespace/name:port``).

        Defaults to random if the rules don't reveal it, as can happen with a single endpoint.
        """
        algorithms = (entry.algorithm for entry in self.entries if entry.service == service)
        return next((algo for algo in algorithms if algo is not Algorithm.RANDOM), Algorithm.RANDOM)

    def service_ports(self) -> list[str]:
        """Return the names of all Service ports (``namespace/name:port``), sorted."""
        return sorted({entry.service for entry in self.entries if entry.service})


def destination_text(protocol: str, address: str, port: int) -> str:
    """Format a destination like ``10.96.0.1:80/tcp``.

    An empty address gives the form ``node port 30080/tcp``. So does an IPv4 loopback address, since
    the iptables rules for node ports on localhost match 127.0.0.0/8.
    """
    if not address or address.startswith("127."):
        return f"node port {port}/{protocol}"
    return f"{bracketed(address)}:{port}/{protocol}"
