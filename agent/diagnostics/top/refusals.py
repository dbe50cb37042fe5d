"""Work out which endpoints and destinations have recently refused TCP connections.

A *destination* is the IP and port that a client connected to, before DNAT. For a node port, the IP
is one of the node's. The rules of the ``onenth-failover`` nftables table record refused and
accepted connections in sets with fixed timeouts, so an element's remaining time reveals its age.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, NamedTuple

from agent.failover import sets

if TYPE_CHECKING:
    from collections.abc import Mapping

    from agent.failover.sets import SetKey

#: A destination is only reported as refusing if it has accepted no connection for this long.
_MIN_SECONDS_SINCE_ACCEPT = 5.0


class Refusals(NamedTuple):
    """The endpoints and destinations that are currently refusing connections.

    Attributes:
        endpoints: ``(destination IP, destination port, endpoint IP)`` for each endpoint whose last
            reply to a SYN was an RST or an ICMP "unreachable" error.
        destinations: ``(IP, port)`` for each destination that appears to refuse all connections.
            One of its endpoints has refused, and the last accepted connection (if any) was both
            before that refusal and over five seconds ago. The destination may still have healthy
            endpoints that no client has tried.
    """

    endpoints: frozenset[tuple[str, int, str]] = frozenset()
    destinations: frozenset[tuple[str, int]] = frozenset()


def find_refusals(
    refusing: Mapping[SetKey, float], known_good: Mapping[SetKey, float], seconds: float
) -> Refusals:
    """Return the refusals that happened in the last ``seconds``.

    The two mappings hold the ``refusing`` set (endpoints that refused a connection) and the
    ``known-good`` set (destinations that accepted one). Each maps a set key to the seconds until it
    expires.
    """
    endpoints = set()
    destinations = set()
    for key, ttl in refusing.items():
        age = sets.REFUSING.seconds - ttl
        if key and age <= seconds:
            address, port = destination = str(key[0]), int(key[1])
            endpoints.add((address, port, str(key[2])))

            # Accepted connections refresh a known-good element at most once every 1.5 s
            # (``ACCEPTING.seconds``). Subtract that interval from the element's age, since another
            # connection may have been accepted after the last refresh.
            known_good_age = sets.KNOWN_GOOD.seconds - known_good.get(destination, -math.inf)
            if known_good_age - sets.ACCEPTING.seconds > max(age, _MIN_SECONDS_SINCE_ACCEPT):
                destinations.add(destination)
    return Refusals(frozenset(endpoints), frozenset(destinations))
