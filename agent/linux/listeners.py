"""List this node's TCP and UDP sockets by parsing /proc/net.

The file formats are defined by the kernel's ``get_tcp4_sock`` and ``udp4_format_sock``, and their
IPv6 counterparts.
"""

import ipaddress
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from agent.addresses import WILDCARDS, Family

type _Ip = ipaddress.IPv4Address | ipaddress.IPv6Address

#: The state column of a listening socket: TCP_LISTEN, or TCP_CLOSE for an unconnected UDP socket.
_LISTENING = {"tcp": "0A", "udp": "07"}


class Listener(NamedTuple):
    """A listening socket. An IPv4-mapped address is reported as IPv4."""

    ip: _Ip
    port: int
    protocol: str
    uid: int


def list_listeners(*protocols: str) -> Iterator[Listener]:
    """Yield the listening sockets of both IP families, for ``tcp``, ``udp`` or both."""
    for protocol in protocols:
        for _, local, _, state, _, _, _, uid, *_ in socket_rows(protocol, f"{protocol}6"):
            if state == _LISTENING[protocol]:
                yield Listener(*_parse_proc_end(local), protocol, int(uid))


def listeners_at(protocol: str, ip: str, port: int) -> list[Listener]:
    """Return the listening sockets that could receive a ``tcp`` or ``udp`` packet for an address.

    As in the kernel, a socket bound to ``ip`` itself takes precedence over a wildcard. A socket
    bound to ``::`` is assumed to accept IPv4 too, because /proc doesn't show IPV6_V6ONLY.
    """
    sockets = [sock for sock in list_listeners(protocol) if sock.port == port]
    for address in (ip, WILDCARDS[Family.of(ip)], WILDCARDS[Family.V6]):
        if bound := [sock for sock in sockets if str(sock.ip) == address]:
            return bound
    return []


def has_listener(protocol: str, ip: str, port: int) -> bool:
    """Return whether ``listeners_at`` finds a socket. Always False for other protocols."""
    return protocol in _LISTENING and bool(listeners_at(protocol, ip, port))


def connection_owner(client: tuple[str, int], server: tuple[str, int]) -> int | None:
    """Return the UID that has a TCP connection open from ``client`` to ``server``, if any does."""
    port = f":{client[1]:04X}"
    # A dual-stack server sees its IPv4 clients at IPv4-mapped addresses.
    ends = [(_unmapped(ipaddress.ip_address(ip)), number) for ip, number in (client, server)]
    for _, local, remote, _, _, _, _, uid, _, inode, *_ in socket_rows("tcp", "tcp6"):
        # A socket that no process has open has no inode, and is listed as root's.
        is_candidate = local.endswith(port) and inode != "0"
        if is_candidate and [_parse_proc_end(local), _parse_proc_end(remote)] == ends:
            return int(uid)
    return None


def socket_rows(*tables: str) -> Iterator[list[str]]:
    """Yield each socket's columns from /proc/net files such as ``tcp6``, skipping missing files."""
    for table in tables:
        path = Path("/proc/thread-self/net", table)
        if path.exists():
            yield from map(str.split, path.read_text("ascii").splitlines()[1:])


def _parse_proc_end(text: str) -> tuple[_Ip, int]:
    address, port = text.split(":")
    return _parse_proc_ip(address), int(port, 16)


def _parse_proc_ip(text: str) -> _Ip:
    """Parse an IP that /proc prints as 32-bit hex words in host byte order.

    For example, ``0100007F`` is 127.0.0.1 on a little-endian machine.
    """
    words = struct.iter_unpack(">I", bytes.fromhex(text))
    return _unmapped(ipaddress.ip_address(b"".join(struct.pack("=I", *word) for word in words)))


def _unmapped(ip: _Ip) -> _Ip:
    return (isinstance(ip, ipaddress.IPv6Address) and ip.ipv4_mapped) or ip
