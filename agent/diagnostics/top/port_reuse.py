"""Tell when a client may have reused its source ports between two dumps of conntrack.

Conntrack has one entry per client port and destination, so ``onenth top`` sees only the last
connection from each port.
"""

from collections import Counter

from agent.addresses import Family
from agent.linux import conntrack
from agent.linux.conntrack import ConntrackEntry

#: Linux comes back to a TCP port after about 3,000 connections to one destination. It can do so
#: sooner, because it starts over at a random port every ten seconds.
_MANY_CONNECTIONS = 1000
#: UDP ports are random, so with this many flows, 2% of the new ones take over an existing entry.
_MANY_UDP_FLOWS = 500
#: A client has few ports to choose from if it reuses this share of them from one dump to the next.
_HIGH_REUSE = 0.1


class PortReuse:
    """Follows each client's ports for each destination. Its keys are hashes, to save memory."""

    def __init__(self, family: Family) -> None:
        self._family = family
        self._ports: set[int] = set()
        self._earlier_ports: set[int] = set()
        self._entries: Counter[int] = Counter()
        self._earlier_entries: Counter[int] = Counter()
        self._new: Counter[int] = Counter()
        self._reused: Counter[int] = Counter()

    def begin_dump(self) -> None:
        """Make the entries that were added so far those of the previous dump."""
        self._earlier_ports, self._ports = self._ports, set()
        self._earlier_entries, self._entries = self._entries, Counter()
        self._new.clear()
        self._reused.clear()

    def add(self, entry: ConntrackEntry, *, is_new: bool) -> bool:
        """Note an entry, and return whether its client may have made more than conntrack shows."""
        ip, number = conntrack.raw_client(self._family, entry)
        client = hash((ip, entry.protocol, entry.destination))
        self._entries[client] += 1
        if entry.protocol == "udp":
            return self._entries[client] >= _MANY_UDP_FLOWS

        port = hash((client, number))
        self._ports.add(port)
        if not is_new:
            return False
        self._new[client] += 1
        self._reused[client] += port in self._earlier_ports
        has_few_ports = self._reused[client] > self._earlier_entries[client] * _HIGH_REUSE
        return has_few_ports or self._new[client] >= _MANY_CONNECTIONS
