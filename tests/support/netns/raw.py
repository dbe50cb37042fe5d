"""Use raw sockets to send out-of-window TCP segments and individual SCTP chunks.

The sockets are opened in the calling thread's network namespace.
"""

import socket
from typing import Any

from scapy.layers.inet import IP, TCP
from scapy.layers.inet6 import IPv6
from scapy.layers.sctp import SCTP, SCTPChunkInit, SCTPChunkInitAck

#: Constants from linux/tcp.h for TCP repair mode, which exposes a connection's sequence numbers.
_REPAIR, _REPAIR_QUEUE, _QUEUE_SEQ, _SEND_QUEUE = 19, 20, 21, 2
#: The fields of an INIT or INIT ACK chunk that must not be 0 (RFC 9260, 3.3.2).
_INIT: dict[str, Any] = {"init_tag": 1, "a_rwnd": 65536, "n_out_streams": 1, "n_in_streams": 1}


def next_sequence(connection: socket.socket) -> int:
    """Return the sequence number of the next byte that a TCP connection will send."""
    connection.setsockopt(socket.IPPROTO_TCP, _REPAIR, 1)
    connection.setsockopt(socket.IPPROTO_TCP, _REPAIR_QUEUE, _SEND_QUEUE)
    number = connection.getsockopt(socket.IPPROTO_TCP, _QUEUE_SEQ)
    connection.setsockopt(socket.IPPROTO_TCP, _REPAIR, 0)
    return number & 0xFFFFFFFF


def send_out_of_window(connection: socket.socket, count: int) -> None:
    """Forge ``count`` ACK segments for a connection, with the sequence number off by 2**31."""
    source, target = connection.getsockname()[:2], connection.getpeername()[:2]
    sequence = (next_sequence(connection) + (1 << 31)) & 0xFFFFFFFF
    ip = IP if connection.family == socket.AF_INET else IPv6
    segment = TCP(sport=source[1], dport=target[1], seq=sequence, ack=1, flags="A", window=1000)
    # Scapy only needs the IP layer for the TCP checksum. The kernel adds the real IP header.
    packet = ip(src=source[0], dst=target[0]) / segment
    with socket.socket(connection.family, socket.SOCK_RAW, socket.IPPROTO_TCP) as sender:
        for _ in range(count):
            sender.sendto(bytes(packet[TCP]), (target[0], 0))


class SctpEnd:
    """One side of an SCTP INIT / INIT ACK exchange. It works without the kernel's SCTP stack."""

    def __init__(self, family: socket.AddressFamily) -> None:
        self._family = family
        self._socket = socket.socket(family, socket.SOCK_RAW, socket.IPPROTO_SCTP)
        self._socket.settimeout(2.0)

    def close(self) -> None:
        self._socket.close()

    def send_init(self, port: int, to: tuple[str, int]) -> None:
        """Request an association with ``to``, using ``port`` as the source port."""
        packet = SCTP(sport=port, dport=to[1], tag=0) / SCTPChunkInit(**_INIT)
        self._socket.sendto(bytes(packet), (to[0], 0))

    def send_init_ack(self, port: int, to: tuple[str, int]) -> None:
        """Reply to an INIT chunk from ``to``, using ``port`` as the source port."""
        packet = SCTP(sport=port, dport=to[1], tag=1) / SCTPChunkInitAck(**_INIT)
        self._socket.sendto(bytes(packet), (to[0], 0))

    def receive(self) -> tuple[int, int, tuple[str, int]]:
        """Return the next packet's ``(first chunk type, local port, (source IP, source port))``.

        Raises:
            TimeoutError: No packet arrived within two seconds.
        """
        data, sender = self._socket.recvfrom(4096)
        # IPv4 raw sockets include the IP header in received data, but IPv6 ones don't.
        packet = IP(data)[SCTP] if self._family == socket.AF_INET else SCTP(data)
        return packet.payload.type, packet.dport, (sender[0], packet.sport)
