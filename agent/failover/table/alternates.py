"""Choose *alternates*: the endpoints to try when a TCP handshake with a Service fails.

When the client retransmits its SYN, the rules in the ``onenth-failover`` nftables table can DNAT it
to an alternate. Listing every endpoint there would double the size of the ruleset, so each
destination, written as ``(IP, port)`` or ``(node port,)``, gets at most five.

Each of the five slots is an nftables map from destination to endpoint IP. All of a destination's
alternates must use the same port, which is stored once, in a separate map. In Python, a map element
looks like ``("alternate-0", ("10.96.0.1", 80, "10.1.0.2"))``.

An alternate normally keeps its slot while the Service sends traffic to that endpoint, so most
changes to a large Service don't touch the maps. Retries depend on this too: the rules pick a slot
when a connection is refused, and expect it to hold the same endpoint when the client retransmits.
"""

import zlib
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property

from agent.failover.table import sets
from agent.failover.table.sets import Element, SetKey
from agent.proxy.state.model import Endpoint

#: The names of the port map and slot maps: ``("alternate-port", "alternate-0", ...)``. There is one
#: group of maps for ``(IP, port)`` keys (length 2), and another for ``(node port,)`` keys.
_MAPS_BY_KEY_LENGTH = {
    2: (sets.ALTERNATE_PORT, *sets.ALTERNATES),
    1: tuple(map(sets.node_port_set_name, (sets.ALTERNATE_PORT, *sets.ALTERNATES))),
}


def by_destination(elements: Iterable[Element]) -> dict[SetKey, dict[str, str | int]]:
    """Group the elements of the slot and port maps by destination, ignoring all other elements.

    For example: ``{("10.96.0.1", 80): {"alternate-port": 8080, "alternate-0": "10.1.0.2"}}``.
    """
    values: dict[SetKey, dict[str, str | int]] = {}
    for name, fields in elements:
        if name in sets.ALTERNATE_MAPS:
            values.setdefault(fields[:-1], {})[name] = fields[-1]
    return values


class AlternatePool:
    """The endpoints from which a destination's alternates are drawn.

    In each method, ``key`` is the destination and ``current`` is what the maps now hold for it,
    such as ``{"alternate-port": 8080, "alternate-0": "10.1.0.2"}``.

    Args:
        endpoints: The endpoints that every client of the destination may be sent to, in any order.
        seed: Determines the pseudorandom order in which endpoints fill empty slots.
    """

    def __init__(self, endpoints: Sequence[Endpoint], seed: str) -> None:
        self._seed = zlib.crc32(seed.encode())
        self._ips: dict[str | int, set[str]] = {}  # endpoint IPs by endpoint port
        for endpoint in endpoints:
            self._ips.setdefault(endpoint.port, set()).add(endpoint.ip)

    def keep(self, key: SetKey, current: Mapping[str, str | int]) -> list[Element]:
        """Return the destination's current elements that still match an endpoint in the pool."""
        return [(name, (*key, value)) for name, value in self._valid_values(key, current).items()]

    def fill(self, key: SetKey, current: Mapping[str, str | int]) -> list[Element]:
        """Return the destination's elements, keeping valid alternates and filling empty slots.

        If the port map has no valid entry yet, use the port that the most endpoints listen on.
        """
        if not self._ips:
            return []

        port_map, *slots = _MAPS_BY_KEY_LENGTH[len(key)]
        values = self._valid_values(key, current) or {
            port_map: max(self._ips, key=self._endpoint_count)
        }
        filled_slots = len(values) - 1  # one value is the port
        if filled_slots < min(len(slots), self._endpoint_count(values[port_map])):
            taken = set(values.values())
            unused = (ip for ip in self._shuffled[values[port_map]] if ip not in taken)
            values.update(zip([name for name in slots if name not in values], unused, strict=False))
        return [(name, (*key, value)) for name, value in values.items()]

    def _valid_values(self, key: SetKey, current: Mapping[str, str | int]) -> dict[str, str | int]:
        port_map = _MAPS_BY_KEY_LENGTH[len(key)][0]
        ips = self._ips.get(current.get(port_map, 0))
        if not ips:
            return {}
        return {name: value for name, value in current.items() if name == port_map or value in ips}

    def _endpoint_count(self, port: str | int) -> int:
        return len(self._ips[port])

    @cached_property
    def _shuffled(self) -> dict[str | int, list[str]]:
        """The endpoint IPs for each port, shuffled deterministically by the seed."""

        def rank(ip: str) -> tuple[int, str]:
            # A CRC is linear, so similar IPs get related values. Multiplying by a large odd
            # constant (Fibonacci hashing) keeps adjacent IPs from sorting next to each other.
            return zlib.crc32(ip.encode(), self._seed) * 0x9E3779B1 & 0xFFFFFFFF, ip

        return {port: sorted(ips, key=rank) for port, ips in self._ips.items()}
