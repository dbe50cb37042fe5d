"""Shard the endpoint maps of the Service ports that have their own entry chains.

These are the ports with round robin or with many endpoints. The kernel validates all of a map's
elements for every chain that uses it (``nf_tables_bind_set``), so the time to write a map is
quadratic in the number of such ports that share it.

Choosing the map by hashing the port's name would let a tenant craft names that all land in one map.
Instead, a port is assigned to any map that isn't full, and stays there.
"""

from collections import Counter, defaultdict
from collections.abc import Collection

#: A higher value slows down full syncs. A lower one means more maps, which slows down every sync,
#: because nft reads them on each run.
PORTS_PER_MAP = 32


class MapShards:
    """Tracks which map each port is assigned to. Each protocol has its own maps."""

    def __init__(self) -> None:
        self._map_counts = Counter[str]()  # the number of maps allocated so far, per protocol
        #: A free list per protocol. A map with room for three more ports is listed three times.
        self._free: dict[str, list[int]] = defaultdict(list)
        self._by_service: dict[str, dict[str, int]] = {}

    def assign(self, service: str, ports: Collection[str]) -> dict[str, int]:
        """Return a shard number for each of a Service's ports, keeping existing assignments.

        ``service`` is ``namespace/name``, and each port is ``namespace/name/protocol/port_name``.
        Ports that the Service had before but that aren't in ``ports`` are released.
        """
        before = self._by_service.pop(service, {})
        numbers = {port: before.pop(port) for port in ports if port in before}
        for port, number in before.items():
            self._free[_protocol(port)].append(number)
        numbers |= {port: self._allocate(_protocol(port)) for port in ports if port not in numbers}
        if numbers:
            self._by_service[service] = numbers
        return numbers

    def _allocate(self, protocol: str) -> int:
        free = self._free[protocol]
        if not free:
            free += [self._map_counts[protocol]] * PORTS_PER_MAP
            self._map_counts[protocol] += 1
        return free.pop()


def _protocol(port_id: str) -> str:
    return port_id.split("/")[2]
