"""Service endpoints with injectable faults, and clients that connect to them, for failover tests.

One thread in the test process serves all endpoints. Hundreds of them can share a network namespace,
because a ``local`` route makes the namespace accept traffic for every IP in a CIDR.
"""

import collections
import contextlib
import dataclasses
import errno
import functools
import itertools
import selectors
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterable
from typing import Self

from agent.diagnostics.testbed.namespaces import Namespace
from agent.failover.packets import ACK, SYN, tcp_segment
from tests.support.objects import TARGET
from tests.support.wait import DEADLINE, until

REFUSED = "ECONNREFUSED"
RESET = "ECONNRESET"
#: The outcome of a request that is still waiting for a response or an error.
PENDING = "pending"
REQUEST = b"who\n"
#: A request that makes the server close first, which leaves the server's socket in TIME_WAIT.
CLOSE = b"close\n"

_ETHERNET_TYPES = {socket.AF_INET: 0x0800, socket.AF_INET6: 0x86DD}
_TTL_OPTIONS = {
    socket.AF_INET: (socket.IPPROTO_IP, socket.IP_TTL),
    socket.AF_INET6: (socket.IPPROTO_IPV6, socket.IPV6_UNICAST_HOPS),
}
#: The (IP protocol, ICMP type) of a ping in IPv4 and IPv6.
_ECHO_REQUESTS = {(socket.IPPROTO_ICMP, 8), (socket.IPPROTO_ICMPV6, 128)}
_SO_RCVBUFFORCE = 33
_IP_FREEBIND = 15
#: The offset of ``tcpi_total_retrans`` in ``struct tcp_info`` (linux/tcp.h).
_TOTAL_RETRANSMISSIONS = 100
#: An ``SO_LINGER`` value that makes ``close`` send an RST, so that no port stays in TIME_WAIT.
_NO_LINGER = struct.pack("ii", 1, 0)
#: Socket options for setting a TCP sequence number. In linux/tcp.h, they are ``TCP_REPAIR``,
#: ``TCP_REPAIR_QUEUE`` (with the value ``TCP_SEND_QUEUE``) and ``TCP_QUEUE_SEQ``.
_REPAIR = 19
_SELECT_SEND_QUEUE = 20, 2
_QUEUE_SEQUENCE = 21
#: Initial sequence numbers that differ in their upper 16 bits. ``set_sequence`` explains why.
#: Those bits are never 0, or the SYN-ACKs that tests forge, which acknowledge 0, would count as
#: late replies to the socket.
_SEQUENCES = itertools.cycle(range(1 << 16, 1 << 32, 1 << 16))


def address_family(ip: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in ip else socket.AF_INET


@dataclasses.dataclass(eq=False)
class Endpoint:
    """A test server that responds to each TCP or UDP request with its own IP address.

    Attributes:
        node: The ``nodeName`` in its EndpointSlice.
        zone: The zone in its topology hints, if any.
        is_terminating: Whether its EndpointSlice lists it as terminating and serving, but not
            ready.
        is_unready: Whether it is listed as neither ready nor serving, even if it is terminating.
        syns: The number of SYNs received, by destination port, including those that ``filter``
            drops.
        connects: The sequence numbers of those SYNs. A retransmitted SYN keeps its number, so there
            is one entry per connection attempt.
        datagrams: The number of UDP packets received, including those that ``filter`` drops.
        sources: The source IPs of the SYNs and UDP packets.
        pings: The number of ICMP echo requests received.
        syns_with_data: The number of SYNs that carried data (TCP Fast Open).
        accepted: The number of TCP connections accepted.
        delay: The seconds by which incoming SYNs are delayed. Set by ``slow_down``.
    """

    ip: str
    namespace: Namespace
    node: str
    zone: str = ""
    is_terminating: bool = False
    is_unready: bool = False
    syns: collections.Counter[int] = dataclasses.field(default_factory=collections.Counter)
    connects: set[int] = dataclasses.field(default_factory=set)
    datagrams: int = 0
    sources: set[str] = dataclasses.field(default_factory=set)
    pings: int = 0
    syns_with_data: int = 0
    accepted: int = 0
    delay: float = 0.0
    listener: socket.socket = dataclasses.field(init=False, repr=False)

    def filter(self, *rules: str, replies: str = "accept") -> None:
        """Replace the endpoint's nftables firewall. With no arguments, all traffic is allowed.

        Args:
            rules: Rules for packets sent to the endpoint, such as ``tcp flags == syn drop``.
            replies: The verdict for packets sent by the endpoint.
        """
        ip = "ip6" if ":" in self.ip else "ip"
        table = f"{ip} fault-{self.ip.replace(':', '-')}"
        inbound = "".join(f"{ip} daddr {self.ip} {rule}; " for rule in rules)
        outbound = f"{ip} saddr {self.ip} {replies};"
        commands = (
            f"add table {table}\ndelete table {table}\ntable {table} {{\n"
            f"chain inbound {{ type filter hook input priority 0; {inbound} }}\n"
            f"chain outbound {{ type filter hook output priority 0; {outbound} }}\n}}\n"
        )
        self.namespace.run(["nft", "--file", "-"], stdin=commands)

    def block(self, client: tuple[str, int]) -> None:
        """Replace the firewall with one that drops the TCP packets from one IP and port."""
        ip, port = client
        self.filter(f"{'ip6' if ':' in ip else 'ip'} saddr {ip} tcp sport {port} drop")

    def die(self) -> None:
        """Drop all packets to and from the endpoint."""
        self.filter("drop", replies="drop")

    def refuse(self) -> None:
        """Stop listening, so that new TCP connections are refused."""
        self.listener.shutdown(socket.SHUT_RDWR)

    def slow_down(self, seconds: float) -> None:
        """Delay each incoming SYN by ``seconds``. IPv4 only.

        To avoid depending on netem, the SYN is dropped and ``Servers`` injects a copy later.
        """
        self.delay = seconds
        self.filter("iifname eth0 tcp flags == syn drop")


class Servers(contextlib.ExitStack):
    """A context manager that runs the endpoints' servers in one background thread.

    It also captures packets on ``eth0`` in ``namespace`` to count each endpoint's SYNs and pings.
    """

    def __init__(self, namespace: Namespace) -> None:
        super().__init__()
        self._namespace = namespace
        self._selector = selectors.EpollSelector()
        self._endpoints: dict[str, Endpoint] = {}
        self._delayed_syns: list[tuple[float, bytes, str]] = []  # (due time, SYN, endpoint IP)
        self._stopping = threading.Event()

    def __enter__(self) -> Self:
        self.callback(self._close_sockets)
        self._namespace.call(self._open_taps)
        thread = threading.Thread(target=self._run, name="endpoints")
        thread.start()
        self.callback(thread.join)
        self.callback(self._stopping.set)
        return self

    def serve(self, endpoint: Endpoint, *, accepts: bool = True) -> None:
        """Start the endpoint's TCP and UDP servers.

        If ``accepts`` is false, the TCP server never calls ``accept``. Its accept queue fills up,
        after which the kernel drops SYNs.
        """
        self._endpoints[endpoint.ip] = endpoint
        family = address_family(endpoint.ip)
        address = endpoint.ip, TARGET
        response = endpoint.ip.encode()

        def listen() -> None:
            listener = socket.create_server(address, family=family, backlog=1024 * accepts)
            endpoint.listener = listener
            if accepts:
                self._watch(listener, functools.partial(self._accept, endpoint))
            else:
                self.enter_context(listener)
            udp = socket.socket(family, socket.SOCK_DGRAM)
            udp.bind(address)
            self._watch(udp, lambda sock: sock.sendto(response, sock.recvfrom(100)[1]))

        endpoint.namespace.call(listen)

    def _open_taps(self) -> None:
        """Open the packet capture sockets, and the raw socket that injects delayed SYNs."""
        raw = socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW)
        self._raw = self.enter_context(raw)
        for family, number in _ETHERNET_TYPES.items():
            tap = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM)
            tap.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 32 << 20)
            tap.bind(("eth0", number))
            self._watch(tap, functools.partial(self._count_packet, family))

    def _watch(self, sock: socket.socket, handle: Callable[[socket.socket], object]) -> None:
        sock.settimeout(0)
        self._selector.register(sock, selectors.EVENT_READ, (sock, handle))

    def _close_sockets(self) -> None:
        for key in list(self._selector.get_map().values()):
            key.data[0].close()
        self._selector.close()

    def _run(self) -> None:
        while not self._stopping.is_set():
            for key, _ in self._selector.select(0.02):
                sock, handle = key.data
                with contextlib.suppress(OSError):  # for example, a rule dropped the reply
                    handle(sock)
            for syn in [syn for syn in self._delayed_syns if syn[0] <= time.monotonic()]:
                self._delayed_syns.remove(syn)
                self._raw.sendto(syn[1], (syn[2], 0))

    def _accept(self, endpoint: Endpoint, listener: socket.socket) -> None:
        if listener.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
            endpoint.accepted += 1
            self._watch(
                listener.accept()[0], functools.partial(self._respond, endpoint.ip.encode())
            )
        else:
            self._selector.unregister(listener)
            listener.close()

    def _respond(self, response: bytes, connection: socket.socket) -> None:
        with contextlib.suppress(OSError):
            if connection.recv(100) not in {b"", CLOSE}:
                connection.send(response)
                return
        self._selector.unregister(connection)
        connection.close()

    def _count_packet(self, family: socket.AddressFamily, tap: socket.socket) -> None:
        """Count a ping, datagram or SYN, and queue a copy of a SYN if its endpoint has a delay."""
        packet = tap.recv(200)
        protocol, start, size = (9, 12, 4) if family == socket.AF_INET else (6, 8, 16)
        segment = packet[start + 2 * size :]
        ip = socket.inet_ntop(family, packet[start + size : start + 2 * size])
        if (packet[protocol], segment[0]) in _ECHO_REQUESTS and ip in self._endpoints:
            self._endpoints[ip].pings += 1
        source = socket.inet_ntop(family, packet[start : start + size])
        if packet[protocol] == socket.IPPROTO_UDP and ip in self._endpoints:
            self._endpoints[ip].sources.add(source)
            self._endpoints[ip].datagrams += 1
        if packet[protocol] != socket.IPPROTO_TCP or segment[13] & (SYN | ACK) != SYN:
            return
        source_port, port, sequence = struct.unpack_from("!HHI", segment)
        if endpoint := self._endpoints.get(ip):
            endpoint.sources.add(source)
            endpoint.syns[port] += 1
            endpoint.connects.add(sequence)
            endpoint.syns_with_data += len(segment) > 4 * (segment[12] >> 4)
            if endpoint.delay:
                copy = tcp_segment((source, source_port), (ip, port), flags=SYN, sequence=sequence)
                self._delayed_syns.append((time.monotonic() + endpoint.delay, copy, ip))


class Clients(contextlib.AbstractContextManager["Clients"]):
    """A group of nonblocking sockets that connect to a Service concurrently.

    Each socket has an *outcome*: the IP of the endpoint that responded, an errno name such as
    ``ECONNREFUSED``, ``EOF``, or ``PENDING``. Call ``wait`` to send the requests and collect the
    outcomes.

    Args:
        namespace: The network namespace to connect from.
        address: The Service's IP and port.
        count: The number of sockets.
        udp: Whether to use UDP instead of TCP.
        ttl: The TTL or hop limit of outgoing packets, or 0 for the default.
        fast_open: Whether to send the request in the SYN (TCP Fast Open).
        source_port: The port to bind to. Only for a ``count`` of 1.
        source: The IP to bind to, which doesn't have to be assigned to an interface.
        sequence: The SYN's sequence number. Only for a ``count`` of 1.
    """

    def __init__(
        self,
        namespace: Namespace,
        address: tuple[str, int],
        count: int,
        *,
        udp: bool = False,
        ttl: int = 0,
        fast_open: bool = False,
        source_port: int = 0,
        source: str = "",
        sequence: int = 0,
    ) -> None:
        kind = (socket.SOCK_DGRAM if udp else socket.SOCK_STREAM) | socket.SOCK_NONBLOCK
        family = address_family(address[0])
        self.sockets = namespace.call(lambda: [socket.socket(family, kind) for _ in range(count)])
        self._outcomes = dict.fromkeys(self.sockets, PENDING)
        self._selector = selectors.PollSelector()
        for sock in self.sockets:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)
            if not udp:
                set_sequence(sock, sequence)
            if ttl:
                sock.setsockopt(*_TTL_OPTIONS[family], ttl)
            if source or source_port:
                sock.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)
                _bind_when_free(sock, (source, source_port))
            if fast_open:
                sock.sendto(REQUEST, socket.MSG_FASTOPEN, address)
                self._selector.register(sock, selectors.EVENT_READ, sock)
            elif (error := sock.connect_ex(address)) in {0, errno.EINPROGRESS}:
                self._selector.register(sock, selectors.EVENT_WRITE, sock)
            else:
                self._outcomes[sock] = errno.errorcode[error]

    def __exit__(self, *_: object) -> None:
        for sock in self.sockets:
            sock.close()

    def wait(
        self, seconds: float = DEADLINE, *, max_unanswered: int = 0
    ) -> collections.Counter[str]:
        """Wait up to ``seconds`` for the pending sockets, and count the sockets by outcome.

        Return early once no more than ``max_unanswered`` sockets are pending or have failed.
        """
        end = time.monotonic() + seconds
        while self._selector.get_map() and (left := end - time.monotonic()) > 0:
            if max_unanswered and failures(self._outcomes.values()) <= max_unanswered:
                break
            for key, _ in self._selector.select(left):
                self._advance(key.data, is_connecting=key.events == selectors.EVENT_WRITE)
        return collections.Counter(self._outcomes.values())

    def peers(self, seconds: float = DEADLINE) -> list[str]:
        """Send another request on each socket, wait, and return the outcomes in socket order.

        A TCP socket that is still pending doesn't send an additional request.
        """
        for sock in self.sockets:
            if sock in self._selector.get_map() and sock.type == socket.SOCK_DGRAM:
                self._selector.unregister(sock)  # UDP won't retransmit, so send a new request
        self.expect([s for s in self.sockets if s not in self._selector.get_map()], ask=True)
        self.wait(seconds)
        return list(self._outcomes.values())

    def to(self, endpoint: Endpoint) -> list[socket.socket]:
        """Return the sockets whose latest outcome is a response from ``endpoint``."""
        return [sock for sock, outcome in self._outcomes.items() if outcome == endpoint.ip]

    def expect(self, sockets: Iterable[socket.socket], *, ask: bool) -> None:
        """Mark sockets as pending again, so that ``wait`` waits for their next response or error.

        If ``ask`` is true, also send a request on each one.
        """
        for sock in sockets:
            self._outcomes[sock] = PENDING
            self._selector.register(sock, selectors.EVENT_READ, sock)
            if ask:
                self._advance(sock, is_connecting=True)

    def _advance(self, sock: socket.socket, *, is_connecting: bool) -> None:
        """Send the request if ``is_connecting``. Otherwise, read the response as the outcome."""
        try:
            if is_connecting:
                sock.send(REQUEST)
                self._selector.modify(sock, selectors.EVENT_READ, sock)
                return
            self._outcomes[sock] = sock.recv(100).decode() or "EOF"
        except OSError as error:
            self._outcomes[sock] = errno.errorcode[error.errno or 0]
        self._selector.unregister(sock)


def _bind_when_free(sock: socket.socket, address: tuple[str, int]) -> None:
    """Bind a socket, retrying while the address is in use.

    A port can stay in use briefly after ``close``: if another thread is starting a subprocess, the
    child holds a copy of every socket until it calls ``exec``.
    """

    def bind() -> bool:
        try:
            sock.bind(address)
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
            return False
        return True

    until(bind, what=lambda: f"{address} is in use")


def send_packets(namespace: Namespace, packets: Iterable[bytes]) -> None:
    """Send complete IPv4 packets, including their headers, through a raw socket."""
    with namespace.call(socket.socket, socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW) as raw:
        for packet in packets:
            raw.sendto(packet, (socket.inet_ntoa(packet[16:20]), 0))


def set_sequence(sock: socket.socket, sequence: int = 0) -> None:
    """Set a socket's initial TCP sequence number.

    By default, each socket gets a number whose upper 16 bits differ from those of other sockets.
    The agent's failover rules, which retry a failed handshake on another endpoint, tell a client's
    handshakes apart by those bits. With numbers chosen by the kernel, the rules would occasionally
    confuse two handshakes and delay a retry, making tests flaky.
    """
    sequence = sequence or next(_SEQUENCES)
    sock.setsockopt(socket.IPPROTO_TCP, _REPAIR, 1)
    sock.setsockopt(socket.IPPROTO_TCP, *_SELECT_SEND_QUEUE)
    sock.setsockopt(socket.IPPROTO_TCP, _QUEUE_SEQUENCE, struct.pack("I", sequence))
    sock.setsockopt(socket.IPPROTO_TCP, _REPAIR, 0)


def retransmissions(sock: socket.socket) -> int:
    """Return how many packets a TCP socket has retransmitted, including SYNs."""
    info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TOTAL_RETRANSMISSIONS + 4)
    return memoryview(info)[_TOTAL_RETRANSMISSIONS:].cast("I")[0]


def failures(outcomes: Iterable[str]) -> int:
    """Count the outcomes that aren't an endpoint's IP: errors, ``EOF`` and ``PENDING``."""
    return sum(outcome.isalpha() for outcome in outcomes)
