"""The thread that resets TCP connections, as decided by ``agent.failover.resets.policy``.

The failover table lists the connections that keep sending data to a silent endpoint. This thread
polls that list, which is normally empty, and looks up each connection's conntrack entry. It only
scans all of conntrack when a node is confirmed dead.

Only the client is reset, and nothing is sent to the server. ``resets.nft`` describes the packets
involved.
"""

import socket
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator

from agent import logs
from agent.addresses import Family
from agent.errors import KernelError
from agent.failover.packets import ACK, SYN, tcp_segment
from agent.failover.resets.policy import ResetPolicy, Stall, StallTimer, TimerKey
from agent.failover.table.reader import ReplyReader
from agent.failover.table.rules import RESET_TRIGGER_SEQUENCE
from agent.failover.table.sets import DIRECT_REPLY, RESET_ANSWERED, SILENT, STALLED
from agent.linux import conntrack
from agent.linux.conntrack import ConntrackEntry
from agent.linux.netlink import FAMILIES, PersistentSocket
from agent.linux.worker import Worker
from agent.proxy.state.destinations import Destinations
from agent.proxy.state.ejection import Ejection
from agent.proxy.sync.events import ConnectionsReset

_POLL_SECONDS = 0.5
_STALLED_POLL_SECONDS = 0.25
_DELETE_BATCH_SIZE = 128
#: The conntrack states in which a client can still be waiting for its endpoint.
_OPEN_STATES = frozenset({"established", "fin_wait", "close_wait", "last_ack"})


def has_raw_sockets() -> bool:
    """Return whether this process may open raw sockets, which requires the NET_RAW capability."""
    try:
        socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW).close()
    except PermissionError:
        return False
    return True


def trigger_reset(endpoint: tuple[str, int], client: tuple[str, int], *, client_ip: str) -> None:
    """Send a forged SYN-ACK from an endpoint to its client's ``(IP, port)`` after any SNAT.

    The kernel looks up a route before it reverses the NAT, so it also needs the real ``client_ip``.

    Raises:
        KernelError: No raw socket can be opened.
        OSError: This packet can't be sent.
    """
    packet = tcp_segment(endpoint, client, flags=SYN | ACK, sequence=RESET_TRIGGER_SEQUENCE)
    # Don't share a socket. Packets for dead neighbors fill its buffer until ARP or NDP gives up.
    try:
        sock = socket.socket(FAMILIES[Family.of(client_ip)], socket.SOCK_RAW, socket.IPPROTO_RAW)
    except OSError as error:
        raise KernelError(
            f"cannot open a raw socket: {error.strerror}; add the NET_RAW capability, or"
            " set failover to retry"
        ) from error
    with sock:
        sock.sendto(packet, (client_ip, 0))


def _is_resettable(entry: ConntrackEntry) -> bool:
    # The SYN-ACK that starts a reset wouldn't match an entry in another conntrack zone.
    return conntrack.tcp_state(entry) in _OPEN_STATES and conntrack.is_in_default_zone(entry)


class Resetter(Worker):
    """Resets one IP family's connections. Call ``wake`` when a Service appears or a node dies.

    Args:
        family: The IP family.
        policy: Decides which endpoints can lose their connections.
        dead_nodes: Returns the nodes that are confirmed dead.
        can_reset: Returns whether the failover table is in place and supports resets.
        submit: Puts an event on the main loop's queue.

    Attributes:
        destinations: The family's Service ports. The main loop sets this after each sync.
    """

    cpu_share = 1 / 6

    def __init__(
        self,
        family: Family,
        policy: ResetPolicy,
        *,
        dead_nodes: Callable[[], Ejection],
        can_reset: Callable[[], bool],
        submit: Callable[[ConnectionsReset], None],
    ) -> None:
        super().__init__("resets", "cannot reset connections to dead endpoints, retrying")
        self.destinations = Destinations()
        self._family = family
        self._policy = policy
        self._dead_nodes = dead_nodes
        self._can_reset = can_reset
        self._submit = submit
        self._timer = StallTimer(self._is_replaced)
        self._scanned_nodes = frozenset[str]()
        self._needs_rescan = threading.Event()
        self._socket = PersistentSocket()

    def stop(self) -> None:
        """Stop the thread, and close its socket."""
        super().stop()
        self._socket.close()

    def rescan(self) -> None:
        """Look for connections to dead nodes again, because a Service was raised to ``full``."""
        self._needs_rescan.set()
        self.wake()

    def run_once(self) -> float | None:
        """Reset the connections that are due. Keep polling only if the family has Services."""
        if not self.destinations.services() and not self._timer.is_active:
            return None
        if not self._can_reset():
            return _POLL_SECONDS

        if self._needs_rescan.is_set():
            self._needs_rescan.clear()
            self._scanned_nodes = frozenset()

        # A dead node accepts no new connections, so one scan per death is enough.
        dead = self._dead_nodes()
        if dead.nodes - self._scanned_nodes:
            self._reset(list(filter(_is_resettable, self._connections_to_dead_nodes())))
        self._scanned_nodes = dead.nodes

        self._reset(self._expired_stalls())
        return _STALLED_POLL_SECONDS if self._timer.is_active else _POLL_SECONDS

    def _connections_to_dead_nodes(self) -> Iterator[ConntrackEntry]:
        for entry in conntrack.connections(self._family, "tcp", dnat=True):
            destination = self.destinations.at("tcp", entry.destination)
            dead = self._dead_nodes()  # a node can come back during a long scan
            if destination and self._policy.is_on_dead_node(destination, entry.endpoint[0], dead):
                yield entry

    def _expired_stalls(self) -> list[ConntrackEntry]:
        with self._socket as sock:
            replies = ReplyReader(sock)
            if self._timer.is_active:
                self._timer.confirm(replies.connections(self._family, RESET_ANSWERED))
            sent_at = replies.connections(self._family, STALLED)
            if not sent_at and not self._timer.is_active:
                return []
            entries = {
                connection: entry
                for connection, entry in conntrack.unacknowledged(self._family, list(sent_at))
                if self._is_replaced(entry.destination, entry.endpoint[0]) and _is_resettable(entry)
            }
            # Read these last, so that even a reply that has only just arrived prevents the reset.
            ips = {entry.endpoint[0] for entry in entries.values()}
            silent_since = replies.endpoints(self._family, SILENT, ips)
            replied_at = replies.endpoints(self._family, DIRECT_REPLY, silent_since)
        self._timer.forget({ip for ip, at in replied_at.items() if at > silent_since[ip]})

        stalls = {}
        for connection, entry in entries.items():
            destination = self.destinations.at("tcp", entry.destination)
            if destination and (ip := entry.endpoint[0]) in silent_since:
                port = destination.port  # all of its addresses share a timer
                address = (port.cluster_ip, port.port) if port.cluster_ip else entry.destination
                timer = TimerKey(address, ip, conntrack.client_of(self._family, entry)[0])
                stalls[connection] = Stall(timer, silent_since[ip], sent_at[connection])
        return [entries[connection] for connection in self._timer.expired(stalls, time.monotonic())]

    def _is_replaced(self, address: tuple[str, int], ip: str) -> bool:
        destination = self.destinations.at("tcp", address)
        return destination is not None and self._policy.is_replaced(destination, ip)

    def _reset(self, entries: list[ConntrackEntry]) -> None:
        errors = []
        for first in range(0, len(entries), _DELETE_BATCH_SIZE):
            batch = entries[first : first + _DELETE_BATCH_SIZE]
            # Send before deleting. The SYN-ACK needs the conntrack entry to pass the client's
            # NetworkPolicy, and to have its source translated to the Service's address.
            for entry in batch:
                client = conntrack.translated_client_of(self._family, entry)
                client_ip = conntrack.client_of(self._family, entry)[0]
                try:
                    trigger_reset(entry.endpoint, client, client_ip=client_ip)
                except OSError as error:
                    errors.append(f"{client_ip}: {error.strerror}")
            conntrack.delete(self._family, batch)
        if errors:
            logs.get().warning(
                "cannot send TCP segments for resets",
                count=len(errors),
                last_error=errors[-1],
                remedy="check this node's routes and its firewall rules for outgoing traffic",
            )

        counts = Counter((entry.destination, entry.endpoint[0]) for entry in entries)
        for (address, ip), count in counts.items():
            if destination := self.destinations.at("tcp", address):
                self._submit(ConnectionsReset(self._family, destination.port.service, ip, count))
