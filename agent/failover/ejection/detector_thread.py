"""The background thread that detects dead nodes.

The failover table has a set of the endpoints that haven't replied to a client's SYN, data or UDP
request. This thread polls that set and probes the endpoints' nodes. It then tells the main loop
which nodes to eject.
"""

import math
import queue
import time
from collections.abc import Callable, Collection

from agent import logs
from agent.addresses import Family
from agent.errors import KernelError
from agent.failover.ejection.peers import NodePeers
from agent.failover.ejection.probe_limit import ProbeLimit
from agent.failover.ejection.prober import Prober
from agent.failover.ejection.state_machine import NodeDetector
from agent.failover.table.reader import ReplyReader
from agent.linux import sysctl
from agent.linux.netlink import PersistentSocket
from agent.linux.worker import Worker
from agent.proxy.state.ejection import NO_EJECTION, Ejection
from agent.proxy.state.model import FailoverLevel
from agent.proxy.sync.events import NodesProbed
from agent.proxy.sync.rate_limit import RateLimit

#: How long an endpoint must be unresponsive before its node is probed.
_MIN_UNRESPONSIVE_SECONDS = 0.1
#: The polling interval while any node needs probing, and the interval the rest of the time.
_BUSY_POLL_SECONDS = 0.1
_IDLE_POLL_SECONDS = 0.2
#: If this many endpoints are unresponsive, stop reading the set and probe every node for
#: ``_PROBE_ALL_SECONDS``. Otherwise, a flood of unresponsive pods could hide a dead node by filling
#: the set or making it slow to read.
MAX_UNRESPONSIVE_ENDPOINTS = 500
_PROBE_ALL_SECONDS = 2.0
#: Linux's default for ``gc_thresh3``.
_DEFAULT_NEIGHBOR_TABLE_SIZE = 1024
_READ_FAILED_EVENT = "cannot read unresponsive endpoints, retrying"


class DetectorThread(Worker):
    """Performs the I/O for ``NodeDetector``, which decides which nodes to probe and eject.

    Args:
        level: This node's ``failover`` setting, ``eject`` or ``full``.
        peers: The other nodes and their endpoints.
        submit: Puts an event on the main loop's queue.
        count_probe: Called with the target IP of each probe.

    Attributes:
        confirms_deaths: Whether ``confirmed_dead`` is needed. Any thread may set this.
        confirmed_dead: The nodes whose connections should be reset. Any thread may read this.
    """

    cpu_share = 0.5

    def __init__(
        self,
        level: FailoverLevel,
        peers: NodePeers,
        submit: Callable[[NodesProbed], None],
        count_probe: Callable[[str], None],
    ) -> None:
        super().__init__("probes", _READ_FAILED_EVENT)
        self.confirms_deaths = False
        self.confirmed_dead = NO_EJECTION
        self._level = level
        self._peers = peers
        self._submit = submit
        self._prober = Prober(count_probe)
        self._detector = NodeDetector(
            peers,
            confirms_deaths=lambda: self.confirms_deaths,
            limit=ProbeLimit(_neighbor_table_size(), time.monotonic),
            start_probe=self._prober.start,
            has_replied=self._has_replied,
            clock=time.monotonic,
        )
        self._families: frozenset[Family] = frozenset()
        self._to_check: queue.SimpleQueue[Collection[str]] = queue.SimpleQueue()
        self._socket = PersistentSocket()
        self._probe_all_until = -math.inf
        self._sample: Collection[str] = ()  # of the unresponsive IPs, while there are too many
        self._warnings = RateLimit(1 / 60, 1, time.monotonic)

    def watch(self, family: Family) -> None:
        """Start polling an IP family's failover table. Call this once the table exists."""
        self._families |= {family}
        self.wake()

    def update(self, removed_ips: Collection[str]) -> None:
        """Call this after a sync has updated the peers. ``removed_ips`` get their nodes probed."""
        if not self._families:  # until then, the thread doesn't run
            return
        if removed_ips:
            self._to_check.put(removed_ips)
        # With peers, the thread is polling, and ``NodeDetector`` relies on evenly spaced ticks.
        if not self._peers.addresses:
            self.wake()

    def stop(self) -> None:
        """Stop the thread, and close its sockets."""
        super().stop()
        self._prober.close()
        self._socket.close()

    def run_once(self) -> float | None:
        """Update the node states, start any probes that are due, and report changes.

        Returns the number of seconds until the next tick, or None if there is nobody to probe.
        """
        while not self._to_check.empty():
            self._detector.check(self._to_check.get())
        if self._detector.tick(self._prober.poll(), self._read_unresponsive(), self._sample):
            self.confirmed_dead = self._ejection_of(self._detector.confirmed_dead())
            states = self._detector.states()
            ejection = self._ejection_of([name for name in states if states[name].is_ejected])
            self._submit(NodesProbed(states, ejection, self._peers.address_problems()))

        if self._detector.is_isolated and self._warnings.take():
            logs.get().warning(
                "no other node replies, pausing ejections",
                remedy="check this node's network link and firewall",
            )
        if self._peers.is_alone():
            self._prober.close()
            self.record_success("read")  # there is nothing left to read
            return None
        return _BUSY_POLL_SECONDS if self._detector.is_busy else _IDLE_POLL_SECONDS

    def _ejection_of(self, nodes: Collection[str]) -> Ejection:
        ips = frozenset(ip for name in nodes for ip in self._peers.addresses[name])
        return Ejection(frozenset(nodes), ips, self._level)

    def _read_unresponsive(self) -> dict[str, float] | None:
        """Map each unresponsive endpoint IP to how long it has been unresponsive, in seconds.

        Returns None if there are too many, or if the set can't be read.
        """
        if time.monotonic() < self._probe_all_until:
            return None

        self._sample = ()
        ips: dict[str, float] = {}
        for family in self._families & self._peers.endpoints.families:
            try:
                with self._socket as sock:
                    durations = ReplyReader(sock).unresponsive(family, MAX_UNRESPONSIVE_ENDPOINTS)
            except KernelError as error:
                self._warn(error)
                self.record_failure("read", error)
                return None
            if len(durations) == MAX_UNRESPONSIVE_ENDPOINTS:
                self._sample = [*ips, *durations]
                self.record_success("read")
                self._socket.close()
                self._probe_all_until = time.monotonic() + _PROBE_ALL_SECONDS
                return None
            ips |= {
                ip: seconds
                for ip, seconds in durations.items()
                if seconds >= _MIN_UNRESPONSIVE_SECONDS
            }
        self.record_success("read")
        return ips

    def _has_replied(self, ips: Collection[str], since: float) -> bool | None:
        try:
            with self._socket as sock:
                return ReplyReader(sock).has_replied(ips, since)
        except KernelError as error:
            self._warn(error)
            return None

    def _warn(self, error: KernelError) -> None:
        """Log a netlink error instead of raising it.

        Probing must continue, or the agent wouldn't notice when an ejected node comes back.
        """
        if self._warnings.take():
            logs.get().warning(_READ_FAILED_EVENT, error=str(error))


def _neighbor_table_size() -> int:
    """Return the smaller IP family's ``gc_thresh3``, or its default if the sysctl isn't visible."""
    sizes = [sysctl.read_int(f"net/{name}/neigh/default/gc_thresh3") for name in ("ipv4", "ipv6")]
    return min(filter(None, sizes), default=_DEFAULT_NEIGHBOR_TABLE_SIZE)
