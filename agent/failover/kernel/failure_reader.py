"""Read what the failover table has counted, and attribute it to Service ports.

Section 9 of ``table.nft`` does the counting. Its sets are empty while all Services work.
"""

import itertools
import socket
import time
from collections import Counter
from typing import TYPE_CHECKING

from agent.addresses import bracketed
from agent.failover import sets
from agent.failover.handovers import Handovers
from agent.failover.tally import Tally
from agent.linux.netlink import PersistentSocket
from agent.linux.nftables_sets import NftSet
from agent.linux.worker import Worker
from agent.proxy.state.destinations import Destinations
from agent.proxy.state.failures import Failure, InvalidFlow, Reason, latest_flows
from agent.proxy.state.model import FAILOVER_TABLE
from agent.proxy.sync.events import FailuresCounted
from agent.report.agent_status import rfc3339

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from agent.addresses import Family
    from agent.failover.sets import SetKey

#: The time between readings, and so how long a destination must be silent to count as unanswered.
_PERIOD_SECONDS = 5.0
#: Thousands of failures reach the main loop in small batches, so that syncs can run in between.
_FAILURES_PER_EVENT = 200
_EVENT_INTERVAL_SECONDS = 0.01
_PROTOCOLS: dict[object, str] = {socket.IPPROTO_TCP: "tcp", socket.IPPROTO_UDP: "udp"}


class FailureReader(Worker):
    """Reads one IP family's failures, and submits an event if there is anything to report.

    ``table_handle`` returns the kernel's ID for the failover table, or None unless it is intact.

    Attributes:
        destinations: The Service ports. The main thread sets this.
        handovers: The main thread records each sync's changes here.
    """

    cpu_share = 0.01
    min_delay_seconds = _PERIOD_SECONDS
    #: One tenant can make a reading take seconds. A minute's pause would end everyone's outages.
    max_cooldown_seconds = 20.0

    def __init__(
        self,
        family: Family,
        table_handle: Callable[[], int | None],
        submit: Callable[[FailuresCounted], None],
    ) -> None:
        super().__init__("failures", "cannot count failed connections")
        self.destinations = Destinations()
        self.handovers = Handovers()
        self._family = family
        self._table_handle = table_handle
        self._submit = submit
        self._socket = PersistentSocket()
        self._handle: int | None = None  # of the table that ``_tallies`` are about
        self._tallies: dict[Reason, Tally] = {}

    def stop(self) -> None:
        """Stop the thread, and close its socket."""
        super().stop()
        self._socket.close()

    def step(self) -> float | None:
        """Report the connections that have failed since the last step."""
        handle = self._table_handle()
        if handle is None:
            return None
        if handle != self._handle:
            self._handle = handle
            self._tallies = {each: Tally(awaits_reply=each is Reason.UNANSWERED) for each in Reason}

        # Read everything before advancing a tally, so that a failed read loses no count.
        readings = {each: self._read(sets.TALLIES[each], str, int, bytes) for each in Reason}
        invalid = latest_flows(self._invalid())
        if self._table_handle() != handle:  # the readings may be from the next table
            return _PERIOD_SECONDS

        self.handovers.advance()
        counts: Counter[Failure] = Counter()
        for reason, elements in readings.items():
            for key, increase in self._tallies[reason].advance(elements, time.monotonic()).items():
                if failure := self._failure_at(key, reason):
                    counts[failure] += increase
        if counts or invalid:
            self._submit_gradually(counts, invalid)
        return _PERIOD_SECONDS

    def _submit_gradually(self, counts: Counter[Failure], invalid: Sequence[InvalidFlow]) -> None:
        """Submit the worst first, since there may not be room to name all of the Services."""
        batches = itertools.batched(counts.most_common(), _FAILURES_PER_EVENT, strict=False)
        for batch in list(batches) or [()]:
            self._submit(FailuresCounted(self._family, dict(batch), invalid))
            self.sleep_unless_stopped(_EVENT_INTERVAL_SECONDS)

    def _failure_at(self, key: SetKey, reason: Reason) -> Failure | None:
        """Name a tally's element.

        Returns None if no Service has it, as with a host port, or if its Service has just changed.
        """
        ip, number, protocol = str(key[0]), int(key[1]), _PROTOCOLS.get(key[2], "")
        destination = self.destinations.at(protocol, (ip, number))
        if destination is None:
            return None
        port = destination.port
        addresses = (protocol, ip, number), (protocol, "", number)  # the second is a node port
        if any(self.handovers.had_other_owner(each, port.service) for each in addresses):
            return None
        return Failure(port.service, f"{port.port}/{port.protocol.upper()}", reason, port.name)

    def _invalid(self) -> Iterator[InvalidFlow]:
        # A packet sets its element to expire a whole timeout later.
        offset = time.time() - time.monotonic() - sets.INVALID_TCP.seconds
        for key, (packets, expires_at) in self._read(
            sets.INVALID_TCP.name, str, int, str, int
        ).items():
            source, destination = (
                f"{bracketed(str(ip))}:{port}" for ip, port in (key[:2], key[2:])
            )
            yield InvalidFlow(source, destination, packets, rfc3339(expires_at + offset))
        for key, (packets, expires_at) in self._read(sets.INVALID_OTHER.name, str, str).items():
            yield InvalidFlow(str(key[0]), str(key[1]), packets, rfc3339(expires_at + offset))

    def _read(self, name: str, *fields: type) -> dict[SetKey, tuple[int, float]]:
        """Map each element of a set to its count, and the monotonic time of its expiry."""
        with self._socket as sock:
            entries = NftSet(self._family, FAILOVER_TABLE, name, fields).scan(sock)
            return {key: (packets, time.monotonic() + ttl) for key, ttl, packets in entries}
