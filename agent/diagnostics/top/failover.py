"""Read what failover knows: endpoints' states from its table, and failures from the agent.

A missing table or set counts as empty. A failed netlink request raises KernelError.
"""

from collections.abc import Collection

from agent.addresses import Family
from agent.failover.table import sets
from agent.failover.table.reader import read_keys
from agent.failover.table.sets import SetKey
from agent.report.http.local_http import LocalHttpError
from agent.report.status.client import decode, fetch_status
from agent.report.status.document import FailingService

_AGENT_TIMEOUT_SECONDS = 3


def failing_services() -> tuple[FailingService, ...]:
    """Return the running agent's record of failing Services, or nothing if it doesn't respond."""
    try:
        # Without an address, this asks over netlink, which works whatever flags the agent has.
        return decode(*fetch_status("", _AGENT_TIMEOUT_SECONDS)).failing_services
    except LocalHttpError:
        return ()


def refusing_endpoints(family: Family, seconds: float) -> list[tuple[str, int, str]]:
    """Return ``(destination IP, port, endpoint IP)`` for each endpoint that is refusing.

    Its last reply to a SYN was an RST or an ICMP "unreachable" error, at most ``seconds`` ago. The
    table only remembers those for 60 seconds.
    """
    keys = read_keys(family, sets.REFUSING.name, (str, int, str))
    recent = (key for key, ttl in keys.items() if key and sets.REFUSING.seconds - ttl <= seconds)
    return [(str(ip), int(port), str(endpoint)) for ip, port, endpoint in recent]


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
