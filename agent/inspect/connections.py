"""The real connections of ``explain --connect``: their limits and their results."""

from __future__ import annotations

import enum
import itertools
from typing import TYPE_CHECKING, TypeVar

import msgspec

if TYPE_CHECKING:
    from collections.abc import Iterable

T = TypeVar("T")

#: Endpoints that one command connects to, each once.
MAX_ENDPOINTS = 10
#: Seconds for a connection. Linux reports a neighbour as unreachable after three.
CONNECT_SECONDS = 4.0
#: The last line of a result without faults, with ``--connect`` and without it.
NEVER_CHECKED = "Not checked: DNS, the MTU, and what the servers answer."
ONLY_RULES_CHECKED = "Only rules and settings were checked; --connect also tries the endpoints."


class ConnectResult(enum.Enum):
    """The answer to a TCP connect; the value is its stable name in JSON."""

    ACCEPTED = "accepted"
    #: A reset, or the ICMP error "port unreachable", which REJECT rules send.
    REFUSED = "refused"
    NO_ANSWER = "no answer"
    #: Any other error, such as a missing route or neighbour.
    UNREACHABLE = "unreachable"


class Connection(msgspec.Struct, frozen=True):
    """A connection from a node to an endpoint (``ip:port``), not through its Service.

    Attributes:
        is_local: the endpoint is a pod or a process of this node.
        rule: a rule of this node that stops the connection, or can stop it; empty if it succeeds.
    """

    endpoint: str
    result: ConnectResult
    is_local: bool = False
    rule: str = ""

    @property
    def shows_no_listener(self) -> bool:
        """Whether a refusal is from the endpoint itself: no other node and no rule is between."""
        return self.result is ConnectResult.REFUSED and self.is_local and not self.rule


def some_endpoints(groups: Iterable[Iterable[T]]) -> list[T]:
    """Return at most ``MAX_ENDPOINTS`` different items: the first of each group, and so on."""
    rounds = itertools.zip_longest(*groups)
    items = dict.fromkeys(item for items in rounds for item in items if item is not None)
    return list(items)[:MAX_ENDPOINTS]
