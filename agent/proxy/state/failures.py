"""The ways in which connections to a Service fail, as counted by failover's table."""

import enum
import heapq
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import msgspec

if TYPE_CHECKING:
    from collections.abc import Iterable

    from agent.proxy.cluster.objects import Key


class Reason(enum.StrEnum):
    """Why a connection attempt failed. The values appear in metrics and JSON output."""

    NO_ENDPOINTS = "no_endpoints"
    #: The traffic policy is Local, and all endpoints are on other nodes.
    NO_LOCAL_ENDPOINTS = "no_local_endpoints"
    #: The client got an RST or an ICMP error.
    REFUSED = "refused"
    #: The destination replied to no client's SYN for several seconds.
    UNANSWERED = "unanswered"
    #: The connection succeeded, but only after a retry.
    RECOVERED = "recovered"


@dataclass(frozen=True)
class Failure:
    """A way in which a Service's ``port``, such as ``53/UDP``, fails its clients."""

    service: Key
    port: str
    reason: Reason
    #: ``ServicePort.name``. Renaming a port doesn't make its failures different ones.
    target: str = field(default="", compare=False)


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
