"""Send a client the forged SYN-ACK that starts the reset of its connection."""

from __future__ import annotations

import errno
import socket
from typing import TYPE_CHECKING, Self

from agent import logs
from agent.errors import KernelError
from agent.failover.eject_rules import RESET_TRIGGER_SEQUENCE
from agent.failover.packets import ACK, SYN, tcp_segment
from agent.kernel.netlink import FAMILIES

if TYPE_CHECKING:
    from agent.state.model import Family


def has_raw_sockets() -> bool:
    """Return whether this process may open raw sockets, which requires the NET_RAW capability."""
    try:
        socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW).close()
    except PermissionError:
        return False
    return True


class RawSender:
    """A raw socket for one IP family.

    Use it as a context manager. On exit, it closes the socket and logs a single warning if any
    sends failed.

    Raises:
        KernelError: The socket can't be opened.
    """

    def __init__(self, family: Family) -> None:
        self.family = family
        self._failures = 0
        self._last_error = ""
        self._socket = self._open()

    def _open(self) -> socket.socket:
        kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK
        try:
            return socket.socket(FAMILIES[self.family], kind, socket.IPPROTO_RAW)
        except OSError as error:
            raise KernelError(
                f"cannot open a raw socket: {error.strerror}; add the NET_RAW capability, or"
                " set failover to retry"
            ) from error

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._socket.close()
        if self._failures:
            logs.get().warning(
                "cannot send TCP segments for resets",
                count=self._failures,
                last_error=self._last_error,
                remedy="check this node's routes and its firewall rules for outgoing traffic",
            )

    def trigger_reset(
        self, endpoint: tuple[str, int], client: tuple[str, int], *, client_ip: str
    ) -> None:
        """Send a SYN-ACK from an endpoint to its client's ``(IP, port)`` after any SNAT.

        The kernel looks up a route before it reverses the NAT, so it also needs the real
        ``client_ip``.
        """
        packet = tcp_segment(endpoint, client, flags=SYN | ACK, sequence=RESET_TRIGGER_SEQUENCE)
        try:
            self._send_packet(packet, client_ip)
        except OSError as error:
            self._failures += 1
            self._last_error = f"{client_ip}: {error.strerror}"

    def _send_packet(self, packet: bytes, ip: str) -> None:
        try:
            self._socket.sendto(packet, (ip, 0))
        except OSError as error:
            if error.errno not in {errno.EAGAIN, errno.ENOBUFS}:
                raise
            # The send buffer is full, so retry on a new socket. Waiting could take seconds, because
            # packets for a dead neighbor stay in the buffer until ARP or NDP gives up.
            self._socket.close()
            self._socket = self._open()
            self._socket.sendto(packet, (ip, 0))
