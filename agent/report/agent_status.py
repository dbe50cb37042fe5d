"""The status document that the agent serves on ``/statusz`` and that ``onenth status`` reads."""

from __future__ import annotations

import datetime as dt
import enum
import heapq
import ipaddress
import itertools
from collections import Counter
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from agent import logs
from agent.addresses import Family, split_endpoint
from agent.proxy.state.model import DetectLocal, NodeConfig
from agent.text import pluralize

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

    from agent.proxy.cluster.objects import Key, Kind
    from agent.proxy.cluster.source import ApiFailure
    from agent.proxy.sync.family_syncer import RuleStatistics
    from agent.proxy.sync.quarantine import QuarantineEntry

#: Error messages are truncated to this length.
MAX_ERROR_CHARS = 500
#: Shown alongside the nodes that have never replied to a probe.
UNANSWERED_ADVICE = (
    "a node that has never replied to a probe cannot be ejected;"
    " allow ping or TCP port 10250 between nodes"
)
#: Shown alongside the Services in ``FamilyStatus.unreachable_from_pods``.
UNRECOGNIZED_PODS_ADVICE = (
    "pods are not recognized, so externalTrafficPolicy: Local drops their connections on nodes"
    " without an endpoint; set clusterCIDR or detectLocalMode"
)
#: How many Services the status lists for each kind of problem and IP family.
_MAX_LISTED_SERVICES = 100
#: How many invalid objects the status lists.
_MAX_LISTED_OBJECTS = 100
_POD_DETECTION = {
    None: "not detected: no traffic is treated as coming from pods",
    DetectLocal.CIDR: "detected by source CIDR",
    DetectLocal.BRIDGE: "detected by bridge",
    DetectLocal.PREFIX: "detected by interface name prefix",
}


class AgentState(enum.Enum):
    """The agent's overall state. The values appear in JSON output and must remain stable."""

    #: The first sync is not complete.
    STARTING = "starting"
    #: The rules are up to date, apart from recent changes.
    HEALTHY = "healthy"
    #: A problem affects Services, or can affect them.
    DEGRADED = "degraded"


class Summary(NamedTuple):
    """The agent's overall state, with a one-line explanation such as its most urgent problem."""

    state: AgentState
    text: str


class LoggedEvent(msgspec.Struct, frozen=True):
    """A log entry kept for the status: its RFC 3339 timestamp, message and non-empty fields."""

    at: str
    event: str
    details: dict[str, Any]


class QuarantinedService(msgspec.Struct, frozen=True, rename="camel"):
    """A Service whose rules the kernel rejected."""

    service: str
    reason: str
    rejections: int
    retry_at: str


class InvalidObject(msgspec.Struct, frozen=True, rename="camel"):
    """An API object that failed validation, and is ignored entirely or in part."""

    kind: str
    object: str
    reasons: tuple[str, ...]

    def is_about(self, subject: str) -> bool:
        """Return whether ``subject`` is the object's name, or a word in one of the reasons."""
        return subject == self.object or any(f" {subject} " in text for text in self.reasons)


class FamilyStatus(msgspec.Struct, rename="camel"):
    """The state of the rules for IPv4 or IPv6.

    ``last_sync`` and ``last_audit`` are RFC 3339 timestamps, and are empty until the first sync or
    audit. Services are identified as ``namespace/name``.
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
    overdue: bool = False  # a change has been pending long enough to fail the health checks
    failures: int = 0  # failed syncs since the last successful one
    sync_error: str = ""  # why the last sync failed; empty if it succeeded
    check_error: str = ""  # why the rules couldn't be checked for drift in the last audit period
    takeover_error: str = ""  # why a previous proxy's rules can't be removed
    ignored: bool = False  # syncs are failing, but harmlessly: the family has no Services
    contested: bool = False  # another program keeps changing onenth's rules
    quarantined: tuple[QuarantinedService, ...] = ()
    oversized: dict[str, str] = {}  # Services that exceed a size limit, with the reason
    #: Services with ``externalTrafficPolicy: Local``, if traffic from pods isn't detected.
    unreachable_from_pods: tuple[str, ...] = ()
    kernel_problems: tuple[str, ...] = ()  # kernel settings and missing routes that affect traffic
    failover: str = ""  # the agent's ``failover`` setting: none, retry, eject or full
    failover_pending: bool = False  # the first write of the failover table hasn't finished
    failover_error: str = ""  # why the failover table can't be written
    failover_limitation: str = ""  # the failover features that this kernel doesn't support
    #: The nftables sets in the failover table that overflowed in the last minute. A connection that
    #: can't be recorded because a set is full gets no failover.
    failover_full_sets: tuple[str, ...] = ()
    ejected: dict[str, tuple[str, ...]] = {}  # IPs of the ejected endpoints, by Service

    def set_node(self, node: NodeConfig) -> None:
        """Record the node's IP and how traffic from pods is detected."""
        self.node_ip = node.ip
        self.pod_detection = f"{_POD_DETECTION[node.detect_local]} {node.detect_value}".rstrip()

    def set_rules(self, statistics: RuleStatistics) -> None:
        """Record the Service, endpoint and rule counts and the rule layout after a sync."""
        self.services = len(statistics.services)
        self.endpoints = statistics.endpoints
        self.rules = statistics.rules
        self.dispatch = statistics.layout

    def set_oversized(self, reasons: Mapping[Key, str]) -> None:
        """Record up to 100 oversized Services, sorted by namespace and name."""
        self.oversized = {str(key): reasons[key] for key in sorted(reasons)[:_MAX_LISTED_SERVICES]}

    def set_unreachable_from_pods(self, services: Collection[Key]) -> None:
        """Record up to 100 affected Services, sorted by namespace and name."""
        first = heapq.nsmallest(_MAX_LISTED_SERVICES, services)
        self.unreachable_from_pods = tuple(map(str, first))

    def set_quarantined(self, entries: Mapping[Key, QuarantineEntry], clock_offset: float) -> None:
        """Record up to 100 quarantined Services, sorted by namespace and name.

        ``clock_offset`` is Unix time minus monotonic time. Adding it to an entry's monotonic retry
        time gives a timestamp that can be displayed.
        """
        self.quarantined = tuple(
            QuarantinedService(
                service=str(service),
                reason=entry.reason[:MAX_ERROR_CHARS],
                rejections=entry.rejections,
                retry_at=rfc3339(entry.until + clock_offset),
            )
            for service, entry in sorted(entries.items())[:_MAX_LISTED_SERVICES]
        )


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
    other_nodes: OtherNodes = OtherNodes()


class InvalidObjects:
    """Tracks invalid API objects until they are fixed or deleted, and logs each problem once.

    Args:
        on_count_change: Called with an object kind and its new number of invalid objects.
    """

    def __init__(self, on_count_change: Callable[[Kind, int], None]) -> None:
        self._on_count_change = on_count_change
        self._reasons: dict[tuple[Kind, Key | None], list[str]] = {}
        self._counts: Counter[Kind] = Counter()
        self._log = logs.get()

    def update(self, kind: Kind, key: Key | None, reasons: Sequence[str], event: str = "") -> None:
        """Replace the recorded problems of one object, and log a warning for each new one.

        Args:
            kind: The object's kind.
            key: The object's namespace and name, or None if they are unknown.
            reasons: All of its current problems; empty if it is now valid or has been deleted.
            event: The log message for the warnings.
        """
        known = self._reasons.pop((kind, key), [])
        reasons = [reason[:MAX_ERROR_CHARS] for reason in reasons]
        new = [reason for reason in reasons if reason not in known]
        if reasons:
            self._reasons[kind, key] = reasons

        for reason in new:
            self._log.warning(event, kind=kind.value, object=_display_name(key), reason=reason)
        if known and not reasons:
            self._log.info(
                "invalid object fixed or deleted", kind=kind.value, object=_display_name(key)
            )

        if bool(known) != bool(reasons):
            self._counts[kind] += 1 if reasons else -1
            self._on_count_change(kind, self._counts[kind])

    def keep(self, kind: Kind, invalid: Collection[Key | None]) -> None:
        """Keep tracking the objects in ``invalid``, and forget all other objects of this kind."""
        for known, key in list(self._reasons):
            if known is kind and key not in invalid:
                self.update(kind, key, [])

    def status(self, about: str = "") -> tuple[InvalidObject, ...]:
        """Return up to 100 invalid objects for the status document.

        If ``about`` is a ``namespace/name`` or an IP, the objects that have this name, or whose
        problems mention this IP, come first.
        """
        objects: Iterable[InvalidObject] = (
            InvalidObject(kind.value, _display_name(key), (*why,))
            for (kind, key), why in self._reasons.items()
        )
        if about:
            objects = sorted(objects, key=lambda invalid: not invalid.is_about(about))
        return tuple(itertools.islice(objects, _MAX_LISTED_OBJECTS))


def _display_name(key: Key | None) -> str:
    return str(key or "(no name)")


def summarize(
    families: Sequence[FamilyStatus],
    api_failure: ApiFailure | None = None,
    unserved: str = "",
    *,
    missing_node: str = "",
    ejected_nodes: int = 0,
) -> Summary:
    """Determine the agent's overall state, and describe its most urgent problem if it has any.

    Args:
        families: The status of each IP family. Those marked ``ignored`` never degrade the state.
        api_failure: The ongoing failure to get updates from the API server, if any.
        unserved: The Node's primary IP family if the agent can't serve it, otherwise empty.
        missing_node: This node's name if its Node object doesn't exist, otherwise empty.
        ejected_nodes: The number of other nodes that are currently ejected.
    """
    ignored = [family.family for family in families if family.ignored]
    families = [family for family in families if not family.ignored]

    if problem := _node_problem(families, api_failure, unserved, missing_node):
        return Summary(AgentState.DEGRADED, problem)
    if ejected_nodes:
        text = f"{pluralize(ejected_nodes, 'node is', 'nodes are')} unreachable and ejected"
        return Summary(AgentState.DEGRADED, text)

    if not all(family.last_sync for family in families):
        return Summary(AgentState.STARTING, "Starting")
    if any(family.pending_seconds is not None for family in families):
        return Summary(AgentState.HEALTHY, "Changes are pending")
    return Summary(AgentState.HEALTHY, _healthy_text(families, ignored))


def _healthy_text(families: Sequence[FamilyStatus], ignored: Sequence[str]) -> str:
    if any(family.unreachable_from_pods for family in families):
        return "Healthy, but pods are not recognized, which affects Local Services"
    if ignored:
        return (
            f"Healthy: {ignored[0]} syncs are failing, but no Service has an {ignored[0]} address"
        )
    return "Healthy: rules are up to date"


def family_remedy(failing: str) -> str:
    """Return advice on how to disable the ``failing`` IP family (``IPv4`` or ``IPv6``)."""
    (other,) = (family.value for family in Family if family.value != failing)
    return f"if the cluster does not use {failing}, set ipFamilies (--ip-families) to {other}"


def _node_problem(
    families: Sequence[FamilyStatus],
    api_failure: ApiFailure | None,
    unserved: str,
    missing_node: str,
) -> str:
    """Describe the most urgent problem on this node, or return an empty string."""
    if unserved:
        return f"{unserved} Services do not work: iptables or the kernel has no {unserved} support"
    if api_failure is not None:
        age = f"{api_failure.seconds:.0f} s"
        return f"No updates from the API server for {age}: {api_failure.error}"
    if missing_node and not any(family.failures for family in families):
        return f"Node {missing_node} not found: local endpoints may be missed; check --node-name"
    return _family_problem(families)


def _family_problem(families: Sequence[FamilyStatus]) -> str:
    """Summarize the most urgent problem in any IP family, or return an empty string."""
    if any(family.failures for family in families):
        problem = "Syncs are failing: rules are out of date"
    elif any(family.contested for family in families):
        problem = "Another program keeps changing onenth's rules"
    elif any(family.takeover_error for family in families):
        problem = "A previous proxy's rules cannot be removed"
    elif any(family.overdue for family in families):
        problem = "Changes have been pending for too long: rules are out of date"
    elif any(family.kernel_problems for family in families):
        problem = "Kernel settings or missing routes affect connections"
    elif any(family.quarantined for family in families):
        problem = "The kernel rejected the rules of some Services"
    elif any(family.check_error for family in families):
        problem = "Some rules cannot be checked: changes by other programs may go unnoticed"
    elif any(family.oversized for family in families):
        problem = "Some Services are too large and only partially served"
    else:
        problem = _failover_problem(families)
    return problem


def _failover_problem(families: Sequence[FamilyStatus]) -> str:
    if any(family.failover_error for family in families):
        return "Services work, but failover is unavailable"
    if any(family.failover_full_sets for family in families):
        return "Services work, but some connections get no failover because its sets are full"
    return ""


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
