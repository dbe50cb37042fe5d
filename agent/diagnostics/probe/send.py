"""Send probes from this node, or make them arrive as if a pod or another host had sent them.

No network namespace is entered. To inject a packet, we send it on a temporary veth, whose only tc
filter redirects it to the ingress of the interface that the client's packets arrive on.

All functions raise KernelError if the kernel refuses, for example without CAP_NET_RAW.
"""

import contextlib
import ctypes
import ipaddress
import select
import socket
import struct
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

from pyroute2 import IPRoute, NetlinkError

from agent.addresses import Family
from agent.diagnostics.probe.model import Origin
from agent.errors import KernelError, as_kernel_error
from agent.linux.netlink import FAMILIES
from agent.linux.pyroute2_query import query
from agent.migration import probe_leftovers

#: Sends an IP packet.
Send = Callable[[bytes], object]

_ETHERTYPES = {Family.V4: 0x0800, Family.V6: 0x86DD}
_ETH_P_ALL = 3
_MAX_MTU = 65535
_ARPHRD_ETHER = 1
#: The sender's MAC address in packets from outside. It is locally administered, so no host has it.
_OUTSIDE_MAC = "02:00:00:00:00:01"
#: Makes the kernel resolve a neighbor, as if it had a packet to send (``linux/neighbour.h``).
_NTF_USE = 1
_NEIGHBOR_SECONDS = 1.0
#: Asks for the routing table entry itself, which has the real interface of a local address.
_RTM_F_FIB_MATCH = 0x2000
#: The tc handle of a clsact qdisc's egress hook.
_CLSACT_EGRESS = 0xFFFFFFF3
#: How long to wait for a pod's answer, such as an RST. A sandboxed pod sends it from user space.
ANSWER_SECONDS = 0.5
#: Where an IP packet has its TCP sequence number, or a ping's identifier and sequence number.
_NUMBER_OFFSETS = {Family.V4: 24, Family.V6: 44}
_SO_ATTACH_FILTER, _SOL_PACKET, _PACKET_QDISC_BYPASS = 26, 263, 20
#: Classic BPF instructions (``linux/filter.h``).
_LOAD_WORD, _JUMP_IF_EQUAL, _RETURN = 0x20, 0x15, 0x06


class Ingress(NamedTuple):
    """The index of the interface on which a client's packets arrive, and their MAC addresses."""

    interface: int
    macs: bytes


@contextlib.contextmanager
def local_sender(destination: str) -> Iterator[Send]:
    """Yield a function that sends packets as a process on this node would."""

    def send(packet: bytes) -> None:
        # Sending fails if the packet is dropped, in which case the trace shows where.
        with contextlib.suppress(OSError):
            raw.sendto(packet, (destination, 0))

    with _open_socket(FAMILIES[Family.of(destination)], socket.IPPROTO_RAW) as raw:
        yield send


@contextlib.contextmanager
def injector(family: Family, ingress: Ingress) -> Iterator[Send]:
    """Yield a function that makes packets arrive on an interface."""
    ethertype = _ETHERTYPES[family]
    frame_header = ingress.macs + struct.pack("!H", ethertype)

    def redirect(routes: IPRoute) -> None:
        index = socket.if_nametoindex(name)
        routes.link("set", index=index, state="up", mtu=_MAX_MTU)
        routes.tc("add", "clsact", index)
        action = {
            "kind": "mirred",
            "direction": "ingress",
            "action": "redirect",
            "ifindex": ingress.interface,
        }
        # The peer stays down, so the kernel sends nothing of its own that this filter could match.
        match_all = {"protocol": _ETH_P_ALL, "prio": 1, "target": 1, "keys": ["0x0/0x0+0"]}
        routes.tc("add-filter", "u32", index, parent=_CLSACT_EGRESS, action=action, **match_all)

    def send(packet: bytes) -> None:
        with as_kernel_error("injecting a packet"):
            raw.sendto(frame_header + packet, (name, ethertype))

    with _open_socket(socket.AF_PACKET, 0) as raw, probe_leftovers.temporary_veth() as name:
        query("adding a tc filter (sch_ingress, cls_u32, act_mirred)", IPRoute, redirect)
        yield send


def pod_answers(ip: str, packets: Iterable[bytes], number: int) -> bool:
    """Hand packets to a pod, and return whether it sends the node an answer that has ``number``.

    Both happen right at the pod's interface, where no NetworkPolicy or host firewall has a say.
    """
    family, ingress = Family.of(ip), find_ingress(Origin.POD, ip, fallback=ip)
    instructions = (
        (_LOAD_WORD, 0, 0, _NUMBER_OFFSETS[family]),
        (_JUMP_IF_EQUAL, 0, 1, number),
        (_RETURN, 0, 0, 1),
        (_RETURN, 0, 0, 0),
    )
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *i) for i in instructions))
    program = struct.pack("HP", len(instructions), ctypes.addressof(code))
    with as_kernel_error(f"sending to {ip}"):
        name = socket.if_indextoname(ingress.interface)
        with _open_socket(socket.AF_PACKET, 0, socket.SOCK_DGRAM) as link:
            link.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, program)
            link.setsockopt(_SOL_PACKET, _PACKET_QDISC_BYPASS, 1)
            link.bind((name, _ETH_P_ALL))
            for packet in packets:
                link.sendto(packet, (name, _ETHERTYPES[family], 0, 0, ingress.macs[6:]))
            return bool(select.select([link], [], [], ANSWER_SECONDS)[0] and link.recv(1))


def find_ingress(origin: Origin, ip: str, fallback: str) -> Ingress:
    """Return where packets from a pod or an outside host arrive.

    If there is no route to an outside host, it is assumed to be behind the interface that has the
    address ``fallback``.
    """

    def find(routes: IPRoute) -> Ingress:
        try:
            (route,) = routes.route("get", dst=ip)
        except NetlinkError:
            if origin is Origin.POD:
                raise
            (route,) = routes.route("get", dst=fallback, flags=_RTM_F_FIB_MATCH)
        (link,) = routes.get_links(route.get("oif"))
        if link["ifi_type"] != _ARPHRD_ETHER:  # such as WireGuard, where mirred drops the header
            return Ingress(link["index"], bytes(12))

        index, mac = link["index"], _OUTSIDE_MAC
        if origin is Origin.POD:
            if route.get("gateway"):
                raise KernelError(f"{ip} is not directly attached to this node")
            mac = _resolve_neighbor(routes, index, ip)
            index = _bridge_port(routes, link, mac)
        return Ingress(index, bytes.fromhex((link.get("address") + mac).replace(":", "")))

    return query(f"looking up the interface of {ip}", IPRoute, find)


def smallest_mtu(*interfaces: int) -> int:
    """Return the smallest MTU of the interfaces with these indexes. An index of 0 is skipped."""
    indexes = filter(None, interfaces)
    links = query("reading MTUs", IPRoute, lambda routes: list(routes.get_links(*indexes)))
    return min(int(link.get("mtu")) for link in links)


def _resolve_neighbor(routes: IPRoute, interface: int, ip: str) -> str:
    """Return a neighbor's MAC address, sending an ARP or NDP request if it isn't known."""
    deadline = time.monotonic() + _NEIGHBOR_SECONDS
    family = FAMILIES[Family.of(ip)]
    while time.monotonic() < deadline:
        for entry in routes.get_neighbours(family=family, ifindex=interface):
            is_same = ipaddress.ip_address(entry.get("dst")) == ipaddress.ip_address(ip)
            if is_same and entry.get("lladdr"):
                return str(entry.get("lladdr"))
        routes.neigh("replace", dst=ip, ifindex=interface, flags=_NTF_USE, state=0)
        time.sleep(0.05)
    raise KernelError(f"{ip} does not respond on {socket.if_indextoname(interface)}")


def _bridge_port(routes: IPRoute, link: Any, mac: str) -> int:
    """Return the port that leads to a MAC address if ``link`` is a bridge, or else its index."""
    index: int = link["index"]
    if link.get(("linkinfo", "kind")) == "bridge":
        for entry in routes.fdb("dump"):
            if (entry.get("lladdr"), entry.get("master")) == (mac, index):
                return int(entry["ifindex"])
    return index


def _open_socket(family: int, protocol: int, kind: int = socket.SOCK_RAW) -> socket.socket:
    with as_kernel_error("opening a raw socket"):
        try:
            return socket.socket(family, kind, protocol)
        except PermissionError as error:
            raise KernelError("the container lacks the NET_RAW capability") from error
