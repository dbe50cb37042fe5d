"""Find kernel settings and missing routes that break Service traffic even with correct rules.

To avoid false alarms, a per-interface setting is reported only if the interface is on the path
between a client and an endpoint. The checks take ``endpoints`` as returned by
``egress_interfaces``, so that they can share one lookup of the routes.
"""

import ipaddress
from collections.abc import Iterable, Iterator, Mapping

from agent.addresses import Family
from agent.linux.interface_addresses import interface_names, list_addresses
from agent.linux.pod_links import pod_interfaces, pod_networks
from agent.linux.routes import egress_interface, egress_interfaces, is_source_accepted
from agent.linux.sysctl import DesiredSetting, read_int
from agent.report.checks.findings import Finding, FindingKind, endpoints_text, missing_route
from agent.text import group_by, unique

_CONNTRACK = "net/netfilter/nf_conntrack_"
_RP_FILTER_STRICT = 1
_RP_FILTER_LOOSE = 2
#: Values of ``arp_ignore``: reply for the interface's own IPs, for those only to their own subnet,
#: and for no local IP at all.
_ARP_OWN_IPS = 1
_ARP_OWN_SUBNET = 2
_ARP_NEVER = 8
#: The settings that pass bridged packets to netfilter: (global sysctl, per-bridge sysfs option).
BRIDGE_SETTINGS = {
    Family.V4: ("net/bridge/bridge-nf-call-iptables", "nf_call_iptables"),
    Family.V6: ("net/bridge/bridge-nf-call-ip6tables", "nf_call_ip6tables"),
}


def check_kernel_settings(
    family: Family, endpoints: Mapping[str, str | None], client: str | None
) -> list[Finding]:
    """Report the sysctls and missing routes that keep a client from reaching the endpoint IPs.

    ``client`` is an IP, or None for a process on this node, whose packets need no forwarding.
    """
    findings = list(_check_conntrack_limit(family))
    by_interface = group_by(sorted(endpoints), endpoints.get)
    unreachable = by_interface.pop(None, [])

    # Check that the node forwards both the client's packets and the replies. The settings are per
    # interface, so use one endpoint for each outgoing interface.
    if client:
        incoming = egress_interface(client)
        for outgoing, (endpoint, *_) in by_interface.items():
            if not outgoing or outgoing == "lo":
                continue
            if incoming:
                findings += _check_forwarding(family, client, incoming, endpoint)
            findings += _check_forwarding(family, endpoint, outgoing, client)
        findings += check_gateways(family, filter(None, (incoming, *by_interface)))

    if unreachable:
        findings.append(missing_route(family, unreachable))
    return unique(findings)


def check_configured_sysctls(
    family: Family, desired: Iterable[DesiredSetting], command: str
) -> Iterator[Finding]:
    """Report the sysctls that don't have the value that the configuration asks for.

    ``command`` is the one that sets them.
    """
    for setting in desired:
        actual = read_int(setting.name)
        if not setting.is_met_by(actual):
            state = "cannot be read" if actual is None else f"is {actual}"
            yield Finding(
                kind=FindingKind.KERNEL_SETTING,
                family=family,
                text=f"a configured setting is not in effect: {setting.name} {state}",
                expected=f"{setting.value}, set by running '{command}' on the node"
                " (docs/security.md#sysctls); or change the agent's configuration to match",
            )


def check_cluster_ips(family: Family, cluster_ips: Iterable[str]) -> Iterator[Finding]:
    """Report cluster IPs that have no route.

    For locally generated packets, the kernel looks up a route before DNAT. Host network clients
    therefore need a route to the cluster IP itself.
    """
    routes = egress_interfaces(sorted(cluster_ips))
    if unroutable := [ip for ip, interface in routes.items() if interface is None]:
        addresses = endpoints_text(unroutable, "other")
        yield Finding(
            kind=FindingKind.CLUSTER_IP_UNROUTABLE,
            family=family,
            text=f"the host network has no route to the cluster IP {addresses}",
            expected="a default route, or 'ip route add SERVICE_CIDR dev INTERFACE' with the"
            " interface that has the node's IP",
        )


def check_bridges(family: Family, endpoints: Mapping[str, str | None]) -> Iterator[Finding]:
    """Report the first bridge on which endpoints' replies to other pods bypass netfilter.

    DNAT isn't reversed for such a reply, so it comes from the endpoint's IP instead of the
    Service's, and the client rejects it. Pods with /32 or /128 addresses aren't affected, because
    they route their replies through the node.
    """
    name, option = BRIDGE_SETTINGS[family]
    if read_int(name):
        return

    for bridge, addresses in group_by(sorted(endpoints), endpoints.get).items():
        if bridge is None or read_int(f"/sys/class/net/{bridge}/bridge/{option}"):
            continue
        pods = [ipaddress.ip_interface(cidr) for cidr in pod_networks(bridge)]
        endpoint_has_on_link_peer = any(
            str(pod.ip) in addresses and other.ip != pod.ip and other.ip in pod.network
            for pod in pods
            for other in pods
        )
        if endpoint_has_on_link_peer:
            effect = f"pods on {bridge} cannot reach Services with endpoints on {bridge}"
            if read_int(name) is None:
                fix = "loaded with 'modprobe br_netfilter'"
                text = f"{effect}: the kernel module br_netfilter is missing"
                yield Finding(
                    kind=FindingKind.KERNEL_SETTING, family=family, text=text, expected=fix
                )
            else:
                yield _sysctl_finding(family, name, effect)
            return


def check_gateways(family: Family, interfaces: Iterable[str]) -> Iterator[Finding]:
    """Report the first of these interfaces on which the node ignores its pods' ARP requests.

    ``arp_ignore`` only applies to a gateway IP that the node has, so it does no harm if the
    interface has no IP or uses proxy ARP, as with Calico and the AWS VPC CNI. The value 2 is
    harmless on a bridge too. But the ptp plugin gives the gateway a /32, which no pod is in.
    """
    if family is not Family.V4:
        return
    for interface in sorted(set(interfaces)):
        names = [f"net/ipv4/conf/{each}/arp_ignore" for each in ("all", interface)]
        values = {name: read_int(name) or 0 for name in names}
        value = max(values.values())  # the higher value wins
        if value in {_ARP_OWN_SUBNET, _ARP_NEVER} and _is_gateway_ignored(interface, value):
            names.append("net/ipv4/conf/default/arp_ignore")  # new pods' interfaces inherit this
            wrong = [name for name in names if (read_int(name) or 0) > _ARP_OWN_IPS]
            command = " ".join(f"{name}={_ARP_OWN_IPS}" for name in wrong)
            name = max(values, key=values.__getitem__)
            yield Finding(
                kind=FindingKind.KERNEL_SETTING,
                family=family,
                text=f"pods cannot resolve their gateway: {name} is {value}",
                expected=f"{_ARP_OWN_IPS} for every pod's interface, set with"
                f" 'sysctl -w {command}'",
            )
            return


def _is_gateway_ignored(interface: str, arp_ignore: int) -> bool:
    if read_int(f"net/ipv4/conf/{interface}/proxy_arp"):
        return False
    names = interface_names()
    own = (each for each in list_addresses() if names.get(each.interface) == interface)
    lengths = {each.prefix_length for each in own if Family.of(each.ip) is Family.V4}
    is_ignored = bool(lengths) if arp_ignore == _ARP_NEVER else lengths == {ipaddress.IPV4LENGTH}
    return is_ignored and interface in pod_interfaces(Family.V4)


def _check_forwarding(
    family: Family, source: str, interface: str, destination: str
) -> Iterator[Finding]:
    """Check the forwarding and rp_filter sysctls for a packet that arrives on ``interface``."""
    effect = "packets are not forwarded"
    if family is Family.V6:
        # IPv6 forwarding is global, but since Linux 6.17 it can be forced on per interface.
        name = "net/ipv6/conf/all/forwarding"
        is_forced = read_int(f"net/ipv6/conf/{interface}/force_forwarding") == 1
        if read_int(name) == 0 and not is_forced:
            yield _sysctl_finding(family, name, effect)
        return

    conf_dir = f"net/ipv4/conf/{interface}"
    if read_int(f"{conf_dir}/forwarding") == 0:
        # Changing ip_forward from 0 to 1 enables forwarding on every interface. If ip_forward is
        # already 1, writing 1 again does nothing, so suggest the interface's own sysctl instead.
        if read_int("net/ipv4/ip_forward") == 0:
            yield _sysctl_finding(family, "net/ipv4/ip_forward", effect)
        else:
            yield _sysctl_finding(family, f"{conf_dir}/forwarding", f"{effect} from {interface}")
        return

    names = (f"{conf_dir}/rp_filter", "net/ipv4/conf/all/rp_filter")  # the higher value wins
    is_strict = max(read_int(name) or 0 for name in names) == _RP_FILTER_STRICT
    if is_strict and not is_source_accepted(source, interface, destination):
        effect = f"the kernel drops packets from {interface} because replies use another interface"
        yield _sysctl_finding(
            family, names[0], effect, value=_RP_FILTER_STRICT, desired=_RP_FILTER_LOOSE
        )


def _check_conntrack_limit(family: Family) -> Iterator[Finding]:
    count = read_int(f"{_CONNTRACK}count")
    limit = read_int(f"{_CONNTRACK}max")
    if count and limit and count >= limit:  # a maximum of 0 means unlimited
        effect = "the conntrack table is full, so the kernel drops new connections"
        yield _sysctl_finding(family, f"{_CONNTRACK}max", effect, value=limit, desired=2 * limit)


def _sysctl_finding(
    family: Family, name: str, effect: str, *, value: int = 0, desired: int = 1
) -> Finding:
    text = f"{effect}: {name} is {value}"
    fix = f"{desired}, set with 'sysctl -w {name}={desired}'"
    return Finding(kind=FindingKind.KERNEL_SETTING, family=family, text=text, expected=fix)
