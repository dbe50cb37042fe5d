"""Divide the Service ports of round robin among maps of endpoints.

Each such port has chains of its own. The kernel checks all elements of a map for each chain that
uses it (``nf_tables_bind_set``), so the time to write one map grows with the square of its ports.
A hash of their names would let a tenant choose names that share a map. So a port gets any map that
has room, and keeps it.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import TYPE_CHECKING

from agent.modes.nftables.rules.chains import parse_entry_chain

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

#: More ports make a full write slower. Fewer need more maps, which nft reads for each change.
PORTS_PER_MAP = 32


class MapNumbers:
    """The number of the maps of each Service port."""

    def __init__(self, existing_chains: Iterable[str] = ()) -> None:
        """Take the numbers from the names of chains, to compile a table that is compared with them.

        Such a table is not for writing: its maps can get more than ``PORTS_PER_MAP`` ports.
        """
        self._maps = Counter[str]()  # how many numbers each protocol has used
        #: By protocol, each number once for each further port that its maps have room for.
        self._free: dict[str, list[int]] = defaultdict(list)
        self._by_service: dict[str, dict[str, int]] = {}
        for chain in filter(None, map(parse_entry_chain, existing_chains)):
            self._by_service.setdefault(chain.service, {})[chain.port] = chain.map_number

    def assign(self, service: str, ports: Collection[str]) -> dict[str, int]:
        """Return the number for each ``port_id``, and release those of the Service's others."""
        before = self._by_service.pop(service, {})
        numbers = {port: before.pop(port) for port in ports if port in before}
        for port, number in before.items():
            self._free[_protocol(port)].append(number)
        numbers |= {port: self._take(_protocol(port)) for port in ports if port not in numbers}
        if numbers:
            self._by_service[service] = numbers
        return numbers

    def _take(self, protocol: str) -> int:
        free = self._free[protocol]
        if not free:
            free += [self._maps[protocol]] * PORTS_PER_MAP
            self._maps[protocol] += 1
        return free.pop()


def _protocol(port_id: str) -> str:
    return port_id.split("/")[2]
