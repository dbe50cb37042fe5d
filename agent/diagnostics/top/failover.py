"""Read ejected endpoints and refused connections from the ``onenth-failover`` nftables table.

A missing table or set counts as empty. A failed netlink request raises KernelError.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.diagnostics.top.refusals import Refusals, find_refusals
from agent.failover import sets
from agent.failover.kernel.table import read_keys

if TYPE_CHECKING:
    from collections.abc import Collection

    from agent.failover.sets import SetKey
    from agent.state.model import Family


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
