"""Limits and result types for ``explain --connect``, which opens real connections to endpoints."""

from __future__ import annotations

import enum
import itertools
from typing import TYPE_CHECKING, NamedTuple, TypeVar

import msgspec

if TYPE_CHECKING:
    from collections.abc import Iterable

T = TypeVar("T")

#: Maximum number of endpoints that one command connects to.
MAX_ENDPOINTS = 10
#: Linux takes three seconds to give up on an ARP or NDP lookup. Wait longer than that, so that a
#: failed lookup is reported as "unreachable" rather than as a timeout.
CONNECT_TIMEOUT_SECONDS = 4.0
#: A port that IANA hasn't assigned, so it should be closed. It serves as a control: if a host
#: returns an error for this port but not for the port being tested, the tested port is likely open.
CLOSED_PORT = 4


class ConnectResult(enum.Enum):
    """The outcome of a connection attempt. The values appear in JSON output and must not change."""

    #: The endpoint replied, or its UDP port appears to be open: the host returned no error for that
    #: port, but did return one for ``CLOSED_PORT``.
    ACCEPTED = "accepted"
    #: A TCP RST or an ICMP "port unreachable" error, from either the endpoint or a REJECT rule.
    REFUSED = "refused"
    NO_ANSWER = "no answer"
    #: Any other error, such as a missing route or a failed ARP lookup.
    UNREACHABLE = "unreachable"


class ConnectTarget(NamedTuple):
    """An endpoint (``ip:port``) to connect to, and the protocol to use (``tcp`` or ``udp``)."""

    endpoint: str
    protocol: str = "tcp"

    def __str__(self) -> str:
        return f"{self.endpoint}/{self.protocol}"


class DnsResponse(msgspec.Struct, frozen=True):
    """A DNS response code, such as ``NXDOMAIN``, and the IPs that the name resolved to."""

    code: str
    addresses: tuple[str, ...] = ()


class Connection(msgspec.Struct, frozen=True):
    """The result of connecting from a node directly to an endpoint, bypassing its Service.

    Attributes:
        endpoint: The endpoint as ``ip:port``.
        is_local: Whether the endpoint is a pod or a host process on this node.
        rule: For a failed connection, a rule on this node that blocks it or might block it. Empty
            if there is no such rule or the connection succeeded.
        dns: The response to the ``--resolve`` query, or None if there was no query or no response.
        interface: The outgoing interface of a failed connection, or empty if unknown.
    """

    endpoint: str
    result: ConnectResult
    is_local: bool = False
    rule: str = ""
    protocol: str = "tcp"
    dns: DnsResponse | None = None
    interface: str = ""

    @property
    def probe(self) -> ConnectTarget:
        """The endpoint and protocol that were tested."""
        return ConnectTarget(self.endpoint, self.protocol)

    @property
    def has_failed(self) -> bool:
        """Whether the attempt failed. A UDP timeout doesn't count, as servers needn't reply."""
        is_udp_timeout = (self.protocol, self.result) == ("udp", ConnectResult.NO_ANSWER)
        return self.result is not ConnectResult.ACCEPTED and not is_udp_timeout

    @property
    def shows_no_listener(self) -> bool:
        """Whether the result proves that nothing is listening on the endpoint's port.

        A refusal can come from either a closed port or a REJECT rule. We can see only this node's
        rules, so a refusal is proof only if the endpoint is local and no rule here blocks it.
        """
        return self.result is ConnectResult.REFUSED and self.is_local and not self.rule


def sample_endpoints(groups: Iterable[Iterable[T]], limit: int = MAX_ENDPOINTS) -> list[T]:
    """Return a limited number of distinct items, taking one from each group in turn.

    For example, ``[[a, b], [c, d]]`` with a limit of 3 gives ``[a, c, b]``.
    """
    rounds = itertools.zip_longest(*groups)
    items = dict.fromkeys(item for items in rounds for item in items if item is not None)
    return list(items)[:limit]
