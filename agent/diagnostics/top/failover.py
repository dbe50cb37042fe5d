"""Read ejected endpoints and refused connections from the ``onenth-failover`` nftables table.

A missing table or set counts as empty. A failed netlink request raises KernelError.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, NamedTuple

from agent.failover import sets
from agent.failover.kernel.table import read_keys

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from agent.addresses import Family
    from agent.failover.sets import SetKey

#: A destination is only reported as refusing if it has accepted no connection for this long.
_MIN_SECONDS_SINCE_ACCEPT = 5.0


def read_refusals(family: Family, seconds: float) -> Refusals:
    """Return the refusals of the last ``seconds``. The table only remembers them for 60 seconds."""
    refusing = read_keys(family, sets.REFUSING.name, (str, int, str))
    known_good = read_keys(family, sets.KNOWN_GOOD.name, (str, int)) if refusing else {}
    return find_refusals(refusing, known_good, seconds)


def ejected_endpoints(family: Family) -> dict[str, list[str]]:
    """Return the endpoint IPs that the agent stopped using because their node is unreachable.

    The result is keyed by the Service's cluster IP, and each list is sorted.
    """
    keys = read_keys(family, sets.EJECTED, sets.STATIC_SETS[sets.EJECTED].key)
    endpoints: dict[str, list[str]] = {}
    for cluster_ip, ip in sorted(filter(None, keys)):
        endpoints.setdefault(str(cluster_ip), []).append(str(ip))
    return endpoints


def retryable_connections(family: Family) -> Collection[SetKey]:
    """Return the pending TCP connections that failover will retry if their current attempt fails.

    Each key is ``(client IP, client port, destination IP, destination port)``.
    """
    return read_keys(family, sets.CONNECTING.name, (str, int, str, int))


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
