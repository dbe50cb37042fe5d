"""Find kernel settings and missing routes that break Service traffic even with correct rules.

To avoid false alarms, a per-interface setting is reported only if the interface is on the path
between a client and an endpoint.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

import msgspec

from agent.node.findings import Finding, FindingKind, endpoints_text, missing_route
from agent.state.model import Family, Route
from agent.text import group_by, unique

if TYPE_CHECKING:
    from collections.abc import Iterator


_CONNTRACK = "net/netfilter/nf_conntrack_"
_RP_FILTER_STRICT = 1
_RP_FILTER_LOOSE = 2
#: The settings that pass bridged packets to netfilter: (global sysctl, per-bridge sysfs option).
BRIDGE_SETTINGS = {
    Family.V4: ("net/bridge/bridge-nf-call-iptables", "nf_call_iptables"),
    Family.V6: ("net/bridge/bridge-nf-call-ip6tables", "nf_call_ip6tables"),
}
#: The module parameter that limits session affinity clients per endpoint in iptables mode.
AFFINITY_LIMIT_PATH = "/sys/module/xt_recent/parameters/ip_list_tot"


class KernelQueries(msgspec.Struct, frozen=True):
    """The kernel lookups that the checks need, injected so that the checks do no I/O themselves.

    Attributes:
        setting: Reads an integer from a path that is absolute or relative to ``/proc/sys``. Returns
            None if it is unreadable.
        routes: Maps each of the given IPs to its outgoing interface, or to None if it has no route.
        is_source_accepted: Given a packet's source IP, incoming interface and destination IP,
            returns whether it passes reverse path filtering.
        pod_networks: Returns the addresses of the pods on a bridge, such as ``10.244.1.5/24``.
        full_affinity_lists: Returns the names of the ``xt_recent`` session affinity lists that are
            full. Each is named after its endpoint's chain.
        route_table: Returns an IP family's routes.
        port_without_hairpin: Given a bridge and a pod IP, returns the pod's bridge port if its
            hairpin mode is off, and None otherwise.
    """

    setting: Callable[[str], int | None]
    routes: Callable[[Iterable[str]], dict[str, str | None]]
    is_source_accepted: Callable[[str, str, str], bool]
    pod_networks: Callable[[str], set[str]]
    full_affinity_lists: Callable[[], set[str]]
    route_table: Callable[[Family], list[Route]]
    port_without_hairpin: Callable[[str, str], str | None]

    def route(self, address: str) -> str | None:
        """Return the outgoing interface for an IP, or None if there is no route."""
        return self.routes([address])[address]

    def with_routes_to(self, addresses: Iterable[str]) -> KernelQueries:
        """Look up the routes to these IPs now, and return a copy that has the results cached."""
        known = self.routes(addresses)

        def routes(wanted: Iterable[str]) -> dict[str, str | None]:
            ips = list(wanted)
            if unknown := [ip for ip in ips if ip not in known]:
                known.update(self.routes(unknown))
            return {ip: known[ip] for ip in ips}

        return msgspec.structs.replace(self, routes=routes)

    def by_interface(self, addresses: Iterable[str]) -> dict[str | None, list[str]]:
        """Group IPs into sorted lists by outgoing interface. Unroutable IPs are under None."""
        routes = self.routes(sorted(addresses))
        return group_by(routes, routes.get)


def check_kernel_settings(
    kernel: KernelQueries, family: Family, endpoints: Iterable[str], client: str | None
) -> list[Finding]:
    """Report the sysctls and missing routes that keep a client from reaching the endpoint IPs.

    ``client`` is an IP, or None for a process on this node, whose packets need no forwarding.
    """
    findings = list(_check_conntrack_limit(kernel, family))
    by_interface = kernel.by_interface(endpoints)
    unreachable = by_interface.pop(None, [])

    # Check that the node forwards both the client's packets and the replies. The settings are per
    # interface, so use one endpoint for each outgoing interface.
    if client:
        incoming = kernel.route(client)
        for outgoing, (endpoint, *_) in by_interface.items():
            if not outgoing or outgoing == "lo":
                continue
            if incoming:
                findings += _check_forwarding(kernel, family, client, incoming, endpoint)
            findings += _check_forwarding(kernel, family, endpoint, outgoing, client)

    if unreachable:
        findings.append(missing_route(family, unreachable))
    return unique(findings)


def check_cluster_ips(
    kernel: KernelQueries, family: Family, cluster_ips: Iterable[str]
) -> Iterator[Finding]:
    """Report cluster IPs that have no route.

    For locally generated packets, the kernel looks up a route before DNAT. Host network clients
    therefore need a route to the cluster IP itself.
    """
    if unroutable := kernel.by_interface(cluster_ips).get(None):
        addresses = endpoints_text(unroutable, "other")
        yield Finding(
            kind=FindingKind.CLUSTER_IP_UNROUTABLE,
            family=family,
            text=f"the host network has no route to the cluster IP {addresses}",
            expected="a default route, or 'ip route add SERVICE_CIDR dev INTERFACE' with the"
            " interface that has the node's IP",
        )


def check_bridges(
    kernel: KernelQueries, family: Family, endpoints: Iterable[str]
) -> Iterator[Finding]:
    """Report the first bridge on which endpoints' replies to other pods bypass netfilter.

    DNAT isn't reversed for such a reply, so it comes from the endpoint's IP instead of the
    Service's, and the client rejects it. Pods with /32 or /128 addresses aren't affected, because
    they route their replies through the node.
    """
    name, option = BRIDGE_SETTINGS[family]
    if kernel.setting(name):
        return

    for bridge, addresses in kernel.by_interface(endpoints).items():
        if bridge is None or kernel.setting(f"/sys/class/net/{bridge}/bridge/{option}"):
            continue
        pods = [ipaddress.ip_interface(cidr) for cidr in kernel.pod_networks(bridge)]
        endpoint_has_on_link_peer = any(
            str(pod.ip) in addresses and other.ip != pod.ip and other.ip in pod.network
            for pod in pods
            for other in pods
        )
        if endpoint_has_on_link_peer:
            effect = f"pods on {bridge} cannot reach Services with endpoints on {bridge}"
            if kernel.setting(name) is None:
                fix = "loaded with 'modprobe br_netfilter'"
                text = f"{effect}: the kernel module br_netfilter is missing"
                yield Finding(
                    kind=FindingKind.KERNEL_SETTING, family=family, text=text, expected=fix
                )
            else:
                yield _sysctl_finding(family, name, effect)
            return


def check_affinity_lists(
    kernel: KernelQueries, family: Family, chains: Iterable[tuple[str, str]]
) -> Iterator[Finding]:
    """Report Services that have more session affinity clients than ``xt_recent`` can track.

    ``chains`` holds ``(endpoint chain name, Service port name)`` pairs.
    """
    if full := kernel.full_affinity_lists():
        text = (
            "session affinity is lost before its timeout: the kernel remembers"
            f" {kernel.setting(AFFINITY_LIMIT_PATH)} clients per endpoint, which is not enough"
        )
        fix = (
            "'options xt_recent ip_list_tot=10000' in /etc/modprobe.d, followed by a node reboot;"
            " or nftables mode"
        )
        for service in sorted({service for chain, service in chains if chain in full}):
            yield Finding(
                kind=FindingKind.KERNEL_SETTING,
                family=family,
                text=text,
                service=service,
                expected=fix,
            )


def _check_forwarding(
    kernel: KernelQueries, family: Family, source: str, interface: str, destination: str
) -> Iterator[Finding]:
    """Check the forwarding and rp_filter sysctls for a packet that arrives on ``interface``."""
    effect = "this node does not forward packets"
    if family is Family.V6:
        # IPv6 forwarding is global, but since Linux 6.17 it can be forced on per interface.
        name = "net/ipv6/conf/all/forwarding"
        is_forced = kernel.setting(f"net/ipv6/conf/{interface}/force_forwarding") == 1
        if kernel.setting(name) == 0 and not is_forced:
            yield _sysctl_finding(family, name, effect)
        return

    conf_dir = f"net/ipv4/conf/{interface}"
    if kernel.setting(f"{conf_dir}/forwarding") == 0:
        # Changing ip_forward from 0 to 1 enables forwarding on every interface. If ip_forward is
        # already 1, writing 1 again does nothing, so suggest the interface's own sysctl instead.
        if kernel.setting("net/ipv4/ip_forward") == 0:
            yield _sysctl_finding(family, "net/ipv4/ip_forward", effect)
        else:
            yield _sysctl_finding(family, f"{conf_dir}/forwarding", f"{effect} from {interface}")
        return

    names = (f"{conf_dir}/rp_filter", "net/ipv4/conf/all/rp_filter")  # the higher value wins
    is_strict = max(kernel.setting(name) or 0 for name in names) == _RP_FILTER_STRICT
    if is_strict and not kernel.is_source_accepted(source, interface, destination):
        effect = f"the kernel drops packets from {interface} because replies use another interface"
        yield _sysctl_finding(
            family, names[0], effect, value=_RP_FILTER_STRICT, desired=_RP_FILTER_LOOSE
        )


def _check_conntrack_limit(kernel: KernelQueries, family: Family) -> Iterator[Finding]:
    count = kernel.setting(f"{_CONNTRACK}count")
    limit = kernel.setting(f"{_CONNTRACK}max")
    if count and limit and count >= limit:  # a maximum of 0 means unlimited
        effect = "the conntrack table is full, so the kernel drops new connections"
        yield _sysctl_finding(family, f"{_CONNTRACK}max", effect, value=limit, desired=2 * limit)


def _sysctl_finding(
    family: Family, name: str, effect: str, *, value: int = 0, desired: int = 1
) -> Finding:
    text = f"{effect}: {name} is {value}"
    fix = f"{desired}, set with 'sysctl -w {name}={desired}'"
    return Finding(kind=FindingKind.KERNEL_SETTING, family=family, text=text, expected=fix)
