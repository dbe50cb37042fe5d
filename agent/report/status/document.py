"""The status document that the agent serves on ``/statusz`` and that ``onenth status`` reads."""

import datetime as dt
import enum
import ipaddress
from collections.abc import Iterable
from typing import Any

import msgspec

from agent.addresses import Family, split_endpoint
from agent.conditions import Condition
from agent.proxy.state.external_addresses import ClosedFamily, IgnoredAddress
from agent.proxy.state.failures import InvalidFlow, severity, take_turns

#: Error messages are truncated to this length.
MAX_ERROR_CHARS = 500
#: Shown alongside the nodes that have never replied to a probe.
UNANSWERED_ADVICE = (
    "a node that has not yet replied to a probe cannot be ejected; the first probes take a minute"
    " per 400 nodes, so if this lasts, allow ping or TCP port 10250 between nodes"
)
#: How many Services, objects or cases the status lists for each kind of problem and IP family.
MAX_LISTED = 100
#: Failures that are up to this far apart are equally recent, as they are only counted periodically.
_RECENCY_SECONDS = 10
#: An outage ends after this long without a failure.
QUIET_SECONDS = 60


class AgentState(enum.Enum):
    """The agent's overall state. The values appear in JSON output and must remain stable."""

    #: The first sync is not complete.
    STARTING = "starting"
    #: The rules are up to date, apart from recent changes.
    HEALTHY = "healthy"
    #: A problem affects Services, or can affect them.
    DEGRADED = "degraded"


class LoggedEvent(msgspec.Struct, frozen=True):
    """A log entry kept for the status: its RFC 3339 timestamp, message and non-empty fields."""

    at: str
    event: str
    details: dict[str, Any]


class ActiveCondition(msgspec.Struct, frozen=True, kw_only=True):
    """A condition that holds. ``agent.conditions.Declaration`` describes the fields."""

    reason: str
    summary: str
    degrades: bool
    family: str = ""  # empty if it is about the whole node
    label: str = ""
    details: tuple[str, ...] = ()
    digest: str = ""

    @property
    def brief_details(self) -> list[str]:
        """The digest or else the details, without those that the summary includes."""
        texts = (self.digest,) if self.digest else self.details
        return [text for text in texts if text not in self.summary]


class QuarantinedService(msgspec.Struct, frozen=True, rename="camel"):
    """A Service whose rules the kernel rejected."""

    service: str
    reason: str
    retry_at: str


class InvalidObject(msgspec.Struct, frozen=True, rename="camel"):
    """An API object that failed validation, and is ignored entirely or in part.

    ``ignored_addresses`` and ``closed_families`` repeat some of a Service's ``reasons`` as data.
    """

    kind: str
    object: str
    reasons: tuple[str, ...]
    ignored_addresses: tuple[IgnoredAddress, ...] = ()
    closed_families: tuple[ClosedFamily, ...] = ()

    def is_about(self, subject: str) -> bool:
        """Return whether ``subject`` is the object's name, or one of its ignored IPs."""
        return subject == self.object or any(each.ip == subject for each in self.ignored_addresses)


class UnservedPart(msgspec.Struct, frozen=True):
    """An address or port that an object lists, but that the node refuses to serve."""

    object: str  # ``namespace/name``
    subject: str  # the address or port, in a few words
    reason: str

    def __str__(self) -> str:
        return f"{self.object}: {self.reason}"


class FamilyStatus(msgspec.Struct, rename="camel"):
    """The state of the rules for IPv4 or IPv6.

    ``last_sync`` and ``last_audit`` are RFC 3339 timestamps, and are empty until the first sync or
    audit. Services are identified as ``namespace/name``. Problems are in ``Status.conditions``,
    from which the stable fields ``takeover_error`` and ``quarantined`` are derived.
    """

    family: str
    services: int = 0
    endpoints: int = 0
    rules: dict[str, int] = {}  # rule count per table
    #: How a packet is matched to its Service: ``flat`` (a linear list of iptables rules), ``tree``
    #: (nested iptables chains) or ``map`` (an nftables map lookup).
    dispatch: str = ""
    node_ip: str = ""
    pod_detection: str = ""  # how traffic from pods is detected
    last_sync: str = ""
    last_audit: str = ""
    pending_seconds: float | None = None  # age of the oldest unsynced change; None if in sync
    failures: int = 0  # failed syncs since the last successful one
    takeover_error: str = ""  # why a previous proxy's rules can't be removed
    quarantined: tuple[QuarantinedService, ...] = ()
    failover: str = ""  # the agent's ``failover`` setting: none, retry, eject or full
    failover_pending: bool = False  # the first write of the failover table hasn't finished
    ejected: dict[str, tuple[str, ...]] = {}  # IPs of the ejected endpoints, by Service


class UnprotectedNodes(msgspec.Struct, frozen=True, rename="camel"):
    """Nodes that can't be ejected because the agent has no address at which to probe them.

    There is one such group for each cause, such as an address that is shared with another node.
    """

    count: int
    names: tuple[str, ...]  # truncated if there are many
    advice: str  # the reason and what to do about it


class OtherNodes(msgspec.Struct, frozen=True, rename="camel"):
    """The other nodes that host endpoints, grouped by how they respond to failover probes."""

    answering: int = 0  # nodes that reply to probes, and so can be ejected if they go down
    ejected: tuple[str, ...] = ()  # node names
    #: Nodes that have never replied, or whose probes a firewall drops. They can't be ejected,
    #: because a failed probe doesn't show that such a node is down.
    unanswered: int = 0
    unanswered_names: tuple[str, ...] = ()  # truncated if there are many
    unprotected: tuple[UnprotectedNodes, ...] = ()  # no address to probe; not counted above


POLICY_HINT = "a NetworkPolicy may be the cause"


class FailureCount(msgspec.Struct, frozen=True):
    """A Service port at which connections have failed for one reason, with no quiet minute between.

    Attributes:
        service: ``namespace/name``, with ``*`` for either if too many fail to list them all.
            For an unallocated cluster IP, it is that IP.
        port: The number and protocol, such as ``53/UDP``.
        age: The seconds since the first failure was counted.
        idle: The seconds since the latest failure.
        clients: Up to three of the latest clients.
        endpoints: Up to three endpoints that didn't reply.
        hint: ``POLICY_HINT`` if they have ignored only one client, so they may well be healthy.
    """

    service: str
    port: str
    reason: str
    connections: int
    age: int
    idle: int
    clients: tuple[str, ...] = ()
    endpoints: tuple[str, ...] = ()
    hint: str = ""

    @property
    def is_harmless(self) -> bool:
        """Whether the clients have retried, or are probably a load balancer's health checks."""
        return not severity(self.reason)

    @property
    def parties(self) -> str:
        """The clients and silent endpoints, such as ``from 10.1.0.5; no reply from 10.1.2.7``."""
        lists = ("from", self.clients), ("no reply from", self.endpoints)
        parts = [f"{label} {', '.join(names)}" for label, names in lists if names]
        return "; ".join(filter(None, (*parts, self.hint)))


class FailingService(FailureCount, frozen=True, kw_only=True):
    """One node's ``FailureCount``. Timestamps are in RFC 3339 format."""

    target: str  # ``service`` with the port's name, if it has one: ``namespace/name:port``
    since: str  # when the first failure was counted
    until: str = ""  # when the last one was, if the outage has ended

    def __str__(self) -> str:
        end = f" until {self.until}" if self.until else f", last {self.idle} s ago"
        count = f"{self.connections:,} since {self.since}{end}"
        return f"{self.service} {self.port}: {self.reason}, {count}, {self.parties}".rstrip(", ")


def worst_first[Row: FailureCount](rows: Iterable[Row]) -> list[Row]:
    """Sort by severity, then those that still fail before the quiet ones, then by size."""
    return take_turns(
        sorted(rows, key=lambda row: -row.connections),
        rank=lambda row: (-severity(row.reason), min(row.idle, QUIET_SECONDS) // _RECENCY_SECONDS),
        namespace=lambda row: row.service.partition("/")[0],
    )


class Status(msgspec.Struct, frozen=True, rename="camel"):
    """A snapshot of the agent's full status, taken at ``at``. Timestamps are in RFC 3339 format."""

    state: AgentState
    summary: str  # human-readable explanation of the state
    mode: str
    facts: dict[str, str]  # details to display, such as versions and settings
    at: str
    started: str
    pending: dict[str, int]  # number of unsynced changes per object kind
    families: tuple[FamilyStatus, ...]
    invalid_objects: tuple[InvalidObject, ...]
    events: tuple[LoggedEvent, ...]  # recent log entries, newest first
    event_counts: dict[str, int]  # how often each log message has been recorded since startup
    unserved: tuple[UnservedPart, ...] = ()  # these don't affect ``state``
    other_nodes: OtherNodes = OtherNodes()
    conditions: tuple[ActiveCondition, ...] = ()  # most urgent first
    failing_services: tuple[FailingService, ...] = ()  # in the last minute; see ``worst_first``
    past_failures: tuple[FailingService, ...] = ()  # those that have ended within the last hour
    failures_not_counted: str = ""  # why that list may be empty although Services fail
    invalid_flows: tuple[InvalidFlow, ...] = ()  # the latest few
    first_line: str = ""  # that of ``onenth status``; only ``/statusz`` fills it in

    def without_clients(self) -> Status:
        """Return a copy that doesn't tell which addresses called which Services."""

        def anonymous(rows: Iterable[FailingService]) -> tuple[FailingService, ...]:
            return tuple(msgspec.structs.replace(row, clients=()) for row in rows)

        return msgspec.structs.replace(
            self,
            failing_services=anonymous(self.failing_services),
            past_failures=anonymous(self.past_failures),
            invalid_flows=(),
        )

    def details(self, condition: Condition, family: str = "") -> tuple[str, ...]:
        """Return the text of each case that a condition has in an IP family, or on the node."""
        for each in self.conditions:
            if (each.reason, each.family) == (condition.value.reason, family):
                return each.details
        return ()


def family_remedy(failing: str) -> str:
    """Return advice on how to disable the ``failing`` IP family (``IPv4`` or ``IPv6``)."""
    (other,) = (family.value for family in Family if family.value != failing)
    return f"if the cluster does not use {failing}, set ipFamilies (--ip-families) to {other}"


def status_address(metrics_address: str) -> str:
    """Return the ``ip:port`` at which loopback clients find the status page.

    That is the metrics address itself, unless the metrics server doesn't listen on loopback. It is
    empty if that server is disabled, or has port 0 and so can't be found.
    """
    host, port = split_endpoint(metrics_address) if metrics_address else ("", 0)
    if not port:
        return ""
    ip = ipaddress.ip_address(host)
    return metrics_address if ip.is_loopback or ip.is_unspecified else f"127.0.0.1:{port}"


def rfc3339(timestamp: float, precision: str = "seconds") -> str:
    """Format a Unix timestamp in UTC, such as ``2026-01-31T12:00:00Z``.

    ``precision`` is a ``timespec`` value of ``datetime.isoformat``, such as ``microseconds``.
    """
    when = dt.datetime.fromtimestamp(timestamp, dt.UTC)
    return when.isoformat(timespec=precision).replace("+00:00", "Z")
