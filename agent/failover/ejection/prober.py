"""Probe whether the node at an IP address is alive.

A probe starts with a ping. If there is no reply, it makes up to three more attempts, each with a
ping and a TCP connection. The target's kernel handles both itself, so it replies promptly even if
its applications are overloaded. A refused connection also counts as a reply.

The rules in ``probes.nft`` keep these connections from matching a Service, and drop the handshake's
final ACK so that the listening application never sees them.

A live node fails a probe if its conntrack table is full. If its firewall blocks or rate-limits
pings, it is enough that the kubelet's port is blocked too.
"""

import contextlib
import errno
import secrets
import select
import socket
import struct
import time
from collections.abc import Callable, Iterator

from agent import logs
from agent.addresses import Family
from agent.failover.ejection.state_machine import ProbeResult
from agent.failover.packets import echo_request
from agent.failover.table.rules import PROBE_PRIORITY
from agent.linux.netlink import FAMILIES

KUBELET_PORT = 10250
#: How long a probe waits for a reply after each of its attempts.
_WAIT_SECONDS = (0.1, 0.2, 0.2, 0.4)
#: connect(2) errors that mean that a route or an ICMP error declared the target unreachable. An
#: error listed neither here nor in ``_REPLY_ERRNOS`` is local, and says nothing about the target.
_UNREACHABLE_ERRNOS = {
    errno.ENETUNREACH,
    errno.EHOSTUNREACH,
    errno.EHOSTDOWN,
    errno.EINVAL,  # a blackhole route
    errno.ENONET,  # ICMP "source host isolated"
    errno.EACCES,  # a prohibit route, or ICMPv6 "reject route to destination"
}
_REPLY_ERRNOS = {0, errno.ECONNREFUSED, errno.ECONNRESET}
#: With this ``struct linger``, close(2) sends an RST, which ends the server's half-open connection.
_NO_LINGER = struct.pack("ii", 1, 0)
#: Enough bytes for an echo reply, or for an ICMP error that quotes the echo request.
_MAX_REPLY_BYTES = 256
#: Maximum number of ICMP packets that a probe reads each time it is polled.
_MAX_REPLIES = 64


class _Probe(contextlib.ExitStack):
    """One probe in flight. Every attempt's socket stays open, so that late replies still count."""

    def __init__(self, ip: str) -> None:
        super().__init__()
        self._ip = ip
        self._family = FAMILIES[Family.of(ip)]
        self._attempts = 0
        self._next_attempt_at = 0.0
        self._token = secrets.token_bytes(8)  # ping payload that identifies replies to this probe
        self._icmp: socket.socket | None = None
        self._tcp_sockets: dict[int, socket.socket] = {}
        self._poll = select.poll()
        self._errors: set[int] = set()  # the errnos seen so far; 0 means success

    @property
    def result(self) -> ProbeResult:
        """The result so far, which is final once ``advance`` has returned True."""
        if self._errors & _REPLY_ERRNOS:
            return ProbeResult.REPLIED
        return ProbeResult.NOT_SENT if self._errors - _UNREACHABLE_ERRNOS else ProbeResult.NO_REPLY

    @property
    def is_ping_dropped(self) -> bool:
        """Whether this node's own firewall or conntrack dropped one of the pings."""
        return errno.EPERM in self._errors

    def advance(self) -> bool:
        """Check for replies and make the next attempt if it is due. Return True when finished."""
        is_due = time.monotonic() >= self._next_attempt_at
        try:
            self._collect_replies()
        except OSError:  # poll(2) fails for lack of memory, or under a tiny open file limit
            self._errors.add(errno.EIO)  # its EINVAL would pass for a blackhole route
        has_timed_out = is_due and self._attempts == len(_WAIT_SECONDS)
        if self.result is ProbeResult.REPLIED or has_timed_out:
            return True

        if is_due:
            # Pinging fails without a route or the NET_RAW capability. TCP then decides the result.
            try:
                self._ping()
            except OSError as error:
                # A ping that netfilter dropped on this node, as conntrack does if a pod has used up
                # its entries or all masqueraded ICMP identifiers, is no evidence.
                if self._icmp and error.errno == errno.EPERM:
                    self._errors.add(errno.EPERM)
            if self._attempts or self._icmp is None:
                self._connect()
            self._next_attempt_at = time.monotonic() + _WAIT_SECONDS[self._attempts]
            self._attempts += 1
        return False

    def _ping(self) -> None:
        is_v6 = self._family == socket.AF_INET6
        protocol = socket.IPPROTO_ICMPV6 if is_v6 else socket.IPPROTO_ICMP
        self._icmp = self._icmp or self._open(socket.SOCK_RAW, protocol)
        # Connect the socket so that it only receives packets from the target. A router's ICMP error
        # can quote our ping's payload, and would otherwise be mistaken for a reply.
        self._icmp.connect((self._ip, 0))
        # Any pod can forge an ICMP error, which fails the next call on a connected socket.
        with socket.socket(self._family, socket.SOCK_RAW | socket.SOCK_NONBLOCK, protocol) as sock:
            sock.sendto(echo_request(self._token, is_v6=is_v6), (self._ip, 0))

    def _connect(self) -> None:
        try:
            sock = self._open(socket.SOCK_STREAM, socket.IPPROTO_TCP)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY, PROBE_PRIORITY)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)
            with contextlib.suppress(BlockingIOError):
                sock.connect((self._ip, KUBELET_PORT))
        except OSError as error:
            self._errors.add(error.errno or errno.EIO)
        else:
            self._tcp_sockets[sock.fileno()] = sock
            self._poll.register(sock, select.POLLOUT)

    def _open(self, kind: int, protocol: int) -> socket.socket:
        sock = socket.socket(self._family, kind | socket.SOCK_NONBLOCK, protocol)
        return self.enter_context(sock)

    def _collect_replies(self) -> None:
        for fd, _ in self._poll.poll(0) if self._tcp_sockets else ():
            self._errors.add(self._tcp_sockets[fd].getsockopt(socket.SOL_SOCKET, socket.SO_ERROR))
            self._poll.unregister(fd)
        if self._icmp and any(self._token in packet for packet in _receive(self._icmp)):
            self._errors.add(0)


def _receive(icmp: socket.socket) -> Iterator[bytes]:
    """Yield the packets that are waiting on a non-blocking ICMP socket."""
    for _ in range(_MAX_REPLIES):
        try:
            yield icmp.recv(_MAX_REPLY_BYTES)
        except BlockingIOError:
            return
        except OSError:  # an ICMP error, which may be forged and must not hide a reply
            continue


class Prober:
    """Runs non-blocking probes concurrently, each for up to about a second. Not thread-safe.

    Args:
        count: Called with the target IP of each probe.
    """

    def __init__(self, count: Callable[[str], None]) -> None:
        self._count = count
        self._probes: dict[str, _Probe] = {}
        self._has_warned = False

    def start(self, ip: str) -> None:
        """Start probing an IP address, unless a probe of it is already in flight."""
        if ip not in self._probes:
            self._probes[ip] = _Probe(ip)
            self._probes[ip].advance()
            self._count(ip)

    def poll(self) -> dict[str, ProbeResult]:
        """Advance all probes and return the finished ones' results by IP. Call this every 0.1 s."""
        results = {ip: probe.result for ip, probe in self._probes.items() if probe.advance()}
        for ip in results:
            with self._probes.pop(ip) as probe:
                if probe.is_ping_dropped and not self._has_warned:
                    self._has_warned = True
                    logs.get().warning(
                        "this node dropped its own ping, so dead nodes may not be ejected",
                        remedy="allow outgoing pings, and check that conntrack isn't full",
                    )
        return results

    def close(self) -> None:
        """Cancel all probes in flight and close their sockets."""
        for probe in self._probes.values():
            probe.close()
        self._probes.clear()
