"""The ways in which connections to a Service fail, as counted by failover's table."""

import enum
import heapq
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

import msgspec

from agent.proxy.cluster.objects import Key


class Reason(enum.StrEnum):
    """Why a connection attempt failed. The values appear in metrics and JSON output."""

    NO_ENDPOINTS = "no_endpoints"
    #: The traffic policy is Local, and all endpoints are on other nodes.
    NO_LOCAL_ENDPOINTS = "no_local_endpoints"
    #: The client got an RST or an ICMP error.
    REFUSED = "refused"
    #: An endpoint replied to no client's SYN or DNS query for seconds, and no retry succeeded.
    UNANSWERED = "unanswered"
    #: The Service has the cluster IP, but not the port.
    WRONG_PORT = "wrong_port"
    #: The IP is in a ServiceCIDR, but no Service has it.
    UNALLOCATED_IP = "unallocated_ip"
    #: The connection succeeded, but only after a retry.
    RECOVERED = "recovered"
    #: Like ``NO_LOCAL_ENDPOINTS``, but at a node port or one of several external addresses. Many
    #: load balancers find the right nodes by failing to connect to the others.
    WRONG_NODE = "wrong_node"


#: The reasons that mean that a Service is broken. Only these cause an Event or an alert.
OUTAGE_REASONS = Reason.NO_ENDPOINTS, Reason.NO_LOCAL_ENDPOINTS, Reason.REFUSED, Reason.UNANSWERED
#: The reasons that mean that clients call an address which doesn't exist.
MISDIRECTED_REASONS = Reason.WRONG_PORT, Reason.UNALLOCATED_IP


def severity(reason: str) -> int:
    """Return 2 for an outage, 1 for a misdirected client, and 0 if nothing need have failed."""
    return 2 if reason in OUTAGE_REASONS else int(reason in MISDIRECTED_REASONS)


@dataclass(frozen=True)
class Failure:
    """A way in which a Service's ``port``, such as ``53/UDP``, fails its clients.

    An unallocated IP takes the place of a Service's name, with an empty namespace. The remaining
    fields are details, which don't make a failure a different one.

    Attributes:
        target: ``ServicePort.name``.
        clients: The IPs of the latest clients.
        endpoints: The IPs of the endpoints that didn't reply.
    """

    service: Key
    port: str
    reason: Reason
    target: str = field(default="", compare=False)
    clients: tuple[str, ...] = field(default=(), compare=False)
    endpoints: tuple[str, ...] = field(default=(), compare=False)


def first_named(ips: Iterable[str]) -> tuple[str, ...]:
    """Return the first three distinct clients or endpoints."""
    return tuple(dict.fromkeys(ips))[:3]


def take_turns[T](
    items: Iterable[T], rank: Callable[[T], tuple[int, ...]], namespace: Callable[[T], str]
) -> list[T]:
    """Sort by rank. Within each, namespaces take turns, so that none fills a shortened list."""
    turns: Counter[object] = Counter()

    def next_turn(item: T) -> tuple[int, ...]:
        group = rank(item), namespace(item)
        turns[group] += 1
        return *group[0], turns[group]

    return sorted(items, key=next_turn)


class InvalidFlow(msgspec.Struct, frozen=True):
    """A flow whose packets conntrack considers invalid, the ``last`` at this RFC 3339 time.

    ``source`` and ``destination`` are ``ip:port`` for TCP, and IPs for other protocols.
    """

    source: str
    destination: str
    packets: int
    last: str

    def __str__(self) -> str:
        return f"{self.source} to {self.destination}: {self.packets:,}, last at {self.last}"


def latest_flows(flows: Iterable[InvalidFlow]) -> tuple[InvalidFlow, ...]:
    """Return the five flows that most recently sent an invalid packet."""
    return tuple(heapq.nlargest(5, flows, key=lambda flow: flow.last))
