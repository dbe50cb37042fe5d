"""The limit that all probes of other nodes share.

Probing a node on the same link adds an entry to the kernel's neighbor table. Linux can't evict the
entry while it considers the neighbor reachable, and once the table is full, it drops all packets
to new neighbors. So what has to be limited is the number of distinct addresses in a period.
"""

from collections.abc import Callable

from agent.proxy.sync.rate_limit import RateLimit

#: How long a probe can pin its entry: up to 45 s while it is reachable, 8 s while the kernel checks
#: it again, and 5 s after that. So can a failed probe, because a firewalled node answers ARP.
_PINNED_SECONDS = 60.0
#: The share of the table that probes may fill, and the share if they are urgent. With Linux's
#: default of 1,024 entries, that is 410 and 666 nodes a minute.
_ROUTINE_SHARE = 0.4
_URGENT_SHARE = 0.65
#: A probe lasts at most four ticks of the detector, so the burst also bounds the open sockets.
_PROBES_PER_SECOND = 100
_BURST = 50


class ProbeLimit:
    """Decides whether a probe may start. Not thread-safe.

    Args:
        table_size: How many entries the neighbor table can hold.
        clock: Returns monotonic time in seconds.
    """

    def __init__(self, table_size: int, clock: Callable[[], float]) -> None:
        self._table_size = table_size
        self._clock = clock
        self._rate = RateLimit(_PROBES_PER_SECOND, _BURST, clock)
        #: When each address was last probed, oldest first.
        self._probed_at: dict[str, float] = {}

    def has_room(self, ip: str, *, is_urgent: bool) -> bool:
        """Return whether probing ``ip`` would keep probes within their share of the table."""
        cutoff = self._clock() - _PINNED_SECONDS
        while (oldest := next(iter(self._probed_at), "")) and self._probed_at[oldest] <= cutoff:
            del self._probed_at[oldest]
        share = _URGENT_SHARE if is_urgent else _ROUTINE_SHARE
        return ip in self._probed_at or len(self._probed_at) < share * self._table_size

    def take(self, ip: str, *, is_urgent: bool) -> bool:
        """Count a probe of ``ip`` and return True, or return False if it has to wait."""
        if not (self.has_room(ip, is_urgent=is_urgent) and self._rate.take()):
            return False
        self._probed_at.pop(ip, None)
        self._probed_at[ip] = self._clock()
        return True
