"""Remember which Services have just given up an address, such as a load balancer IP or node port.

The rules count failures by address, and the agent reads them seconds later. If the address has gone
to another Service in between, there is no telling which of the two they belong to.
"""

from collections import deque
from collections.abc import Iterable

from agent.addresses import SocketAddress
from agent.proxy.cluster.objects import Key
from agent.proxy.state.destinations import DestinationChange, PortEndpoints

#: A handover can overlap with a reading, and an unanswered handshake takes two more to be reported.
_READINGS = 3
#: Bounds the memory while there are no readings, because the failover table can't be written.
_MAX_PENDING = 100_000


class Handovers:
    """The main thread calls ``record``, and the thread that reads the failures calls the rest."""

    def __init__(self) -> None:
        self._pending: deque[tuple[SocketAddress, Key]] = deque(maxlen=_MAX_PENDING)
        self._former_owners: deque[dict[SocketAddress, set[Key]]] = deque(maxlen=_READINGS)

    def record(self, changes: Iterable[DestinationChange]) -> None:
        """Note the addresses that a sync has taken from their Services."""
        for service, before, after in changes:
            if before and [each.port for each in before] != [each.port for each in after]:
                released = _addresses(before) - _addresses(after)
                self._pending.extend((address, service) for address in released)

    def advance(self) -> None:
        """Start on a new reading, and forget the handovers that can no longer affect one."""
        owners: dict[SocketAddress, set[Key]] = {}
        while self._pending:
            address, service = self._pending.popleft()
            owners.setdefault(address, set()).add(service)
        self._former_owners.append(owners)

    def had_other_owner(self, address: SocketAddress, service: Key) -> bool:
        """Return whether this reading's failures at an address may be another Service's."""
        former = (key for owners in self._former_owners for key in owners.get(address, ()))
        return any(key != service for key in former)


def _addresses(destinations: Iterable[PortEndpoints]) -> set[SocketAddress]:
    return {address for each in destinations for address in each.port.socket_addresses}
