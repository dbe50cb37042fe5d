"""Send the first packets of many connections through a namespace's rules, and see where they go.

This needs no clients or servers. Packets enter through TUN devices, so they can have any source
address, and the kernel has processed each one by the time that the write returns. Conntrack then
shows how they were translated.
"""

import contextlib
import fcntl
import functools
import ipaddress
import os
import re
import socket
import struct
from collections.abc import Iterable, Sequence
from typing import NamedTuple, Self

from agent.addresses import PROTOCOL_NUMBERS, Family, bracketed, canonical_addresses
from agent.diagnostics.testbed.namespaces import Namespace

#: The addresses of the interface with the default route, which masqueraded packets get.
_UPLINK_IPS = ("198.18.0.1", "2001:db8:eeee::1")
_TUNSETIFF, _IFF_TUN, _IFF_NO_PI = 0x400454CA, 0x1, 0x1000  # from linux/if_tun.h
_FIRST_PORT = 1024
#: Records the source port of each packet that an ICMP error quotes. The port comes after the ICMP
#: header and the quoted IP header.
_OBSERVER = """
table inet observer
delete table inet observer
table inet observer {
    set rejected { typeof @th,0,16; flags dynamic; }
    chain output {
        type filter hook output priority -500;
        icmp type destination-unreachable add @rejected { @th,224,16 } drop
        icmpv6 type destination-unreachable add @rejected { @th,384,16 } drop
    }
}
"""
#: Captures the source port, and the reply's source IP, destination IP and source port.
_CONNTRACK_ENTRY = re.compile(r" sport=(\d+) dport=\d+ .*src=(\S+) dst=(\S+) sport=(\d+) ")


class Packet(NamedTuple):
    """A connection's first packet. ``interface`` is where it arrives, or "" from the node."""

    source: str
    address: str
    port: int = 80
    protocol: str = "tcp"
    interface: str = "eth0"


class Outcome(NamedTuple):
    """What became of a packet: ``rejected``, ``dropped``, or its final ``ip:port``."""

    end: str
    masqueraded: bool = False


REJECTED, DROPPED = Outcome("rejected"), Outcome("dropped")


class Router:
    """Makes a namespace forward packets, and sends packets through it. Use as a context manager."""

    def __init__(self, namespace: Namespace) -> None:
        self._namespace = namespace
        self._devices: dict[str, int] = {}
        self._device("uplink")
        commands = [f"address add {ip} dev uplink" for ip in _UPLINK_IPS]
        commands += [f"route add {cidr} dev uplink" for cidr in ("0.0.0.0/0", "::/0")]
        self._namespace.ip(*commands)
        for name, value in (
            ("ipv4/ip_forward", 1),
            ("ipv6/conf/all/forwarding", 1),
            ("ipv4/conf/all/rp_filter", 0),
            ("ipv4/conf/default/rp_filter", 0),
            ("ipv4/icmp_ratemask", 0),
            ("ipv6/icmp/ratemask", ""),
            ("netfilter/nf_conntrack_checksum", 0),  # we don't compute SCTP's
        ):
            namespace.write_sysctl(f"net/{name}", value)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for descriptor in self._devices.values():
            os.close(descriptor)

    def _device(self, name: str) -> int:
        if name not in self._devices:
            self._devices[name] = self._namespace.call(os.open, "/dev/net/tun", os.O_RDWR)
            request = struct.pack("16sH", name.encode(), _IFF_TUN | _IFF_NO_PI)
            fcntl.ioctl(self._devices[name], _TUNSETIFF, request)
            self._namespace.ip(f"link set {name} up")
        return self._devices[name]

    def set_node_ips(self, ips: Iterable[str]) -> None:
        """Replace the node's own addresses."""
        commands = ["address flush dev lo scope global"]
        for ip in ips:
            # The kernel adds an IPv6 address's local route asynchronously, so add it ourselves.
            commands += [f"address replace {ip} dev lo", f"route replace local {ip} dev lo"]
        self._namespace.ip(*commands)

    def send(self, packets: Sequence[Packet]) -> list[Outcome]:
        """Send packets of one IP family in order, each from a new port. Return the outcomes."""
        run = self._namespace.run
        family = Family.of(packets[0].address)
        run(["nft", "-f", "-"], stdin=_OBSERVER)
        run(["conntrack", "-F"])
        by_port = dict(enumerate(packets, _FIRST_PORT))
        domain = socket.AF_INET if family is Family.V4 else socket.AF_INET6
        with self._namespace.call(
            socket.socket, domain, socket.SOCK_RAW, socket.IPPROTO_RAW
        ) as raw:
            for port, packet in by_port.items():
                if packet.interface:
                    os.write(self._device(packet.interface), _encode(packet, port))
                    continue
                with contextlib.suppress(PermissionError):  # a rule dropped or rejected it
                    raw.sendto(_encode(packet, port), (packet.address, 0))

        rejected = run(["nft", "list set inet observer rejected"]).stdout.partition("elements")[2]
        outcomes = {int(port, 0): REJECTED for port in re.findall(r"\b\d\w*", rejected)}
        # A packet that passed has a conntrack entry, even if it then reached a closed local port.
        entries = canonical_addresses(run(["conntrack", "-L", "-f", family.value.lower()]).stdout)
        for port, ip, client, target_port in _CONNTRACK_ENTRY.findall(entries):
            masqueraded = client != by_port[int(port)].source
            outcomes[int(port)] = Outcome(f"{bracketed(ip)}:{target_port}", masqueraded)
        return [outcomes.get(port, DROPPED) for port in by_port]


@functools.lru_cache(maxsize=1024)
def _packed(ip: str) -> bytes:
    return ipaddress.ip_address(ip).packed


def _checksum(data: bytes) -> bytes:
    return (-int.from_bytes(data) % 0xFFFF or 0xFFFF).to_bytes(2)


def _encode(packet: Packet, source_port: int) -> bytes:
    """Build a TCP SYN, an empty UDP datagram or an SCTP INIT. Scapy would take 50 times as long."""
    addresses = _packed(packet.source) + _packed(packet.address)
    number = PROTOCOL_NUMBERS[packet.protocol]
    head, tail = {  # the header between the ports and the checksum, and after the checksum
        "tcp": (struct.pack("!IIBBH", 1, 0, 0x50, 0x02, 1000), bytes(2)),
        "udp": (struct.pack("!H", 8), b""),
        "sctp": (bytes(6), struct.pack("!BBHIIHHI", 1, 0, 20, 1, 65536, 1, 1, 1)),
    }[packet.protocol]
    head = struct.pack("!HH", source_port, packet.port) + head
    length = len(head) + 2 + len(tail)
    segment = head + _checksum(addresses + struct.pack("!HH", number, length) + head + tail) + tail
    if ":" in packet.address:
        return struct.pack("!IHBB", 6 << 28, length, number, 64) + addresses + segment
    header = struct.pack("!BBHIBB", 0x45, 0, 20 + length, 0, 64, number)
    return header + _checksum(header + addresses) + addresses + segment
