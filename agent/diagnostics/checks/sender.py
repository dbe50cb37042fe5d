"""Choose the source IP and incoming interface for a packet that the diagnostic commands simulate.

The *sender* is the simulated client, as selected with ``onenth explain --from``: a pod, the node
itself, an external client or a specific IP.
"""

from __future__ import annotations

import enum
import ipaddress
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from agent.diagnostics.trace.packet import Packet
from agent.state.addresses import EXAMPLE_EXTERNAL_IPS, parse_ip
from agent.state.model import DetectLocal, Family

if TYPE_CHECKING:
    from agent.diagnostics.checks.service_index import PodDetection, ServiceIndex
    from agent.diagnostics.trace.packet import Host

#: Placeholder node IPs, from the ranges reserved for documentation (RFC 5737, RFC 3849).
NODE = {Family.V4: "192.0.2.1", Family.V6: "2001:db8::1"}
_PLACEHOLDER_POD_IPS = {Family.V4: "10.255.255.254", Family.V6: "fdff:ffff::fffe"}
#: The offset of a made-up IP within the pod CIDR, chosen so that it is unlikely to be in use.
_POD_OFFSET = 200
#: Name prefixes of Docker and libvirt bridges, which don't carry pod traffic.
NON_POD_BRIDGES = ("docker", "br-", "virbr")


class SenderError(ValueError):
    """The ``--from`` value is malformed or in the wrong IP family."""


class Pod(NamedTuple):
    """A local pod's IP and host-side interface. ``interface`` is None if unknown."""

    ip: str
    interface: str | None = None


class Origin(enum.Enum):
    """The kind of sender. The values appear in JSON output and must not change."""

    POD = "pod"
    NODE = "node"
    OUTSIDE = "outside"
    #: A specific IP that the user gave, other than one of the node's own.
    ADDRESS = "address"


class Sender(msgspec.Struct, frozen=True):
    """A simulated client.

    Attributes:
        label: A description for display, such as ``a pod (10.244.0.5)``.
        source: The source IP.
        interface: The incoming interface. Empty for a process on the node, or None if unknown.
        avoids: Name patterns, such as ``veth+``, that the incoming interface can't match. Used when
            ``interface`` is None.
        assumed: A note that tells the user what had to be assumed, or empty.
        interface_prefix: If the interface is unknown, a prefix that its name is known to have.
        has_route: False if the sender is the node and has no route to the destination.
        is_example: Whether we chose ``source``, as opposed to the user.
    """

    label: str
    source: str
    interface: str | None
    avoids: tuple[str, ...] = ()
    assumed: str = ""
    interface_prefix: str = ""
    has_route: bool = True
    is_example: bool = True
    origin: Origin = Origin.ADDRESS

    def packet(self, family: Family, protocol: str, address: str, port: int) -> Packet:
        """Return the first packet of this client's connection to ``address`` and ``port``."""
        return Packet(
            family=family,
            protocol=protocol,
            source=self.source,
            destination=address,
            port=port,
            interface=self.interface,
            avoids=self.avoids,
            interface_prefix=self.interface_prefix,
            is_example=self.is_example,
        )


def node_address(services: ServiceIndex, host: Host) -> str:
    """Return an IP on which this node serves node ports, or a placeholder if none is known.

    Prefers the source IP of the default route.
    """
    family = services.family
    restricted = [ip for ip in services.node_port_ips or () if "/" not in ip]
    usable = [ip for ip in restricted or sorted(host.addresses) if _is_usable(family, ip)]
    default = host.source(EXAMPLE_EXTERNAL_IPS[family]) if host.source else None
    if default is not None and default in usable:
        return default
    return next(iter(usable or restricted), NODE[family])


def _is_usable(family: Family, address: str) -> bool:
    parsed = parse_ip(address)
    if parsed is None or parsed[0] is not family:
        return False
    ip = ipaddress.ip_address(parsed[1])
    return not (ip.is_loopback or ip.is_link_local)


def find_sender(
    text: str,
    services: ServiceIndex,
    host: Host,
    *,
    interface: str = "",
    destination: str = "",
    pod: Pod | None = None,
) -> Sender:
    """Build the sender that a ``--from`` value describes.

    Args:
        text: ``pod``, ``node``, ``outside`` or an IP.
        services: Supplies the IP family, and the CIDR or interface by which the proxy detects pods.
        host: The node's IPs and routes.
        interface: The incoming interface, or empty to use the most likely one.
        destination: The destination IP, which determines the source IP if the sender is the node.
        pod: The pod to use if ``text`` is ``pod``, or None to make one up.

    Raises:
        SenderError: ``text`` is none of the above, or is an IP in the wrong family.
    """
    family = services.family
    if text == "node":
        return _sender_for_node(services, host, destination)
    if text == "outside":
        return _sender_for_outside(services, host, interface)
    if text == "pod":
        return _sender_for_pod(services, pod, interface)

    parsed = parse_ip(text)
    if parsed is None:
        raise SenderError(f"{text!r} is not pod, node, outside or an address")
    if parsed[0] is not family:
        raise SenderError(
            f"{text} is not an {family.value} address; it must match the target's family"
        )
    source = parsed[1]
    if host.is_local(source):
        return Sender(f"this node ({source})", source, "", is_example=False, origin=Origin.NODE)
    return Sender(source, source, interface or host.route(source), is_example=False)


def _sender_for_pod(services: ServiceIndex, pod: Pod | None, interface: str) -> Sender:
    """Return a sender for ``pod``, or for a made-up pod if it is None.

    The incoming interface is ``interface``, the pod's interface, or the bridge by which the proxy
    detects pods, in that order. Failing those, it stays unknown. A route lookup wouldn't help,
    because the route to a made-up IP may not lead to a pod interface.
    """
    method, value = services.pod_detection
    pod = pod or Pod(pod_sender(services.family, services.pod_detection)[0])
    bridge = value if method is DetectLocal.BRIDGE else None
    return Sender(
        label=f"a pod ({pod.ip})",
        source=pod.ip,
        interface=interface or pod.interface or bridge,
        interface_prefix=value if method is DetectLocal.PREFIX else "",
        origin=Origin.POD,
    )


def _sender_for_outside(services: ServiceIndex, host: Host, interface: str) -> Sender:
    """Return an external client. An unknown interface is assumed not to be a pod interface."""
    source = EXAMPLE_EXTERNAL_IPS[services.family]
    method, value = services.pod_detection
    avoids: tuple[str, ...] = ()
    if not interface and method is DetectLocal.PREFIX:
        avoids = (f"{value}+",)
    elif not interface and method is DetectLocal.BRIDGE:
        avoids = (value,)
    interface_or_route = interface or host.route(source)
    return Sender(f"outside ({source})", source, interface_or_route, avoids, origin=Origin.OUTSIDE)


def _sender_for_node(services: ServiceIndex, host: Host, destination: str) -> Sender:
    """Return a process on the node, with the source IP of the route to ``destination`` if known."""
    source = None
    assumed = ""
    if host.source is None or not destination:
        assumed = (
            "The node's source address is assumed, because its routes are unknown (set it with"
            " --node-address ADDR --from ADDR)"
        )
    else:
        source = host.source(destination)
        if source is None:
            assumed = (
                f"This node has no route to {destination}, so its own connections fail before they"
                " reach a rule. The result assumes a route"
            )

    has_route = source is not None or host.source is None or not destination
    source = source or node_address(services, host)
    return Sender(
        f"this node ({source})",
        source,
        "",
        assumed=assumed,
        has_route=has_route,
        origin=Origin.NODE,
    )


def pod_sender(family: Family, detection: PodDetection) -> tuple[str, str]:
    """Make up a source IP and an interface name that the proxy's rules would treat as a pod's.

    The name is empty if the rules don't check the interface.
    """
    if detection.method is DetectLocal.CIDR:
        return example_address(detection.value), ""
    if detection.method is DetectLocal.PREFIX:
        return _PLACEHOLDER_POD_IPS[family], f"{detection.value}0"
    return _PLACEHOLDER_POD_IPS[family], detection.value


def example_address(cidr: str) -> str:
    """Return an IP in ``cidr`` that is probably unused and isn't the broadcast address."""
    network = ipaddress.ip_network(cidr, strict=False)
    return str(network[min(_POD_OFFSET, max(network.num_addresses - 2, 0))])
