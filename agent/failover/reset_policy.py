"""Decide when an endpoint is dead, and whether to reset its established TCP connections.

An endpoint *departs* from its Service port when Kubernetes removes it, or when its node is
*ejected*, meaning that the agent has found the node unreachable and stopped using it. A departed
endpoint that still has established connections through this node is a *candidate* for a reset.

Most candidates are healthy pods that are draining, unready or relabeled, and they must keep their
connections. So a candidate is dead only if it stays unresponsive through a whole *check*, which
consists of five rounds, one per second:

1. The first round probes the endpoint from this node. Getting no reply is inconclusive, because a
   NetworkPolicy may have dropped the probe.
2. Each of the other rounds injects SYNs into the endpoint's existing connections. A live kernel
   replies with a challenge ACK (RFC 5961, section 4.2), which passes any stateful firewall.
3. From the third round on, a *witness* (some other node) must also reply to a probe, to rule out
   that this node has lost its link.

Any packet from the endpoint to any client proves it alive and ends the check. An EndpointSlice can
list any IP address, even another tenant's. To keep one Service from affecting another's result,
each Service port checks its endpoints separately, using its own connections.

The *failover level* is the setting that controls how much failover the agent does: ``none``,
``retry``, ``eject`` or ``full``, in increasing order. Only the last two reset connections.
"""

from __future__ import annotations

import enum
import math
from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING

from agent.state.model import FailoverLevel

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator

    from agent.cluster.objects import Key
    from agent.state.destinations import Destination, DestinationChange
    from agent.state.model import Endpoint, ServicePort

_ROUNDS = 5
_ROUNDS_WITHOUT_WITNESS = 2
#: Time between the end of a check that found the endpoint alive and the start of the next one.
_RECHECK_SECONDS = 5.0
#: Maximum number of checks that start in one round.
MAX_NEW_CHECKS = 50
#: The preferred and the maximum fraction of a CPU core to spend on scanning conntrack.
_SCAN_CPU_SHARE = 0.02
_MAX_SCAN_CPU_SHARE = 0.1
#: The preferred upper limit on the wait between scans. The wait, the scan and the five-second check
#: should together take at most 15 s, our target from an endpoint's removal to the reset.
_SCAN_DEADLINE_SECONDS = 6.0


class DepartureReason(enum.Enum):
    """Why an endpoint has left its Service port."""

    #: Kubernetes removed the endpoint, or it is neither ready nor serving.
    REMOVED = enum.auto()
    #: The endpoint's node is ejected. This leads to resets only at the ``full`` failover level.
    EJECTED = enum.auto()


@dataclass(eq=False, slots=True)
class ResetCandidate:
    """A departed endpoint that still has connections, and the progress of its check.

    Attributes:
        service: The Service that the endpoint belonged to.
        ip: The endpoint's IP address.
        nodes: A one-element set with the name of the endpoint's node. Empty if no node is known.
        failed_rounds: The number of consecutive rounds in which the endpoint was unresponsive.
        checked_at: When the previous check ended, in monotonic seconds.
    """

    service: Key
    ip: str
    nodes: frozenset[str] = frozenset()
    failed_rounds: int = 0
    checked_at: float = -math.inf

    @property
    def is_dead(self) -> bool:
        """Whether the endpoint has failed every round of a check."""
        return self.failed_rounds >= _ROUNDS

    @property
    def needs_witness(self) -> bool:
        """Whether the check has reached the rounds that require a witness (the third onward)."""
        return self.failed_rounds >= _ROUNDS_WITHOUT_WITNESS

    def is_witnessed(
        self, departure: DepartureReason, other_nodes: set[str], replied: set[str]
    ) -> bool:
        """Return whether we can rule out this node's own link as the reason for a failed round.

        Args:
            departure: Why the endpoint left.
            other_nodes: The names of all nodes except this one.
            replied: The witnesses that replied in this round.
        """
        if replied - self.nodes:
            return True
        # A two-node cluster has no third node to act as a witness, so Kubernetes' removal of the
        # endpoint serves as confirmation instead. If the endpoint's node is unknown, as after an
        # agent restart, assume that the endpoint ran on the cluster's other node.
        has_no_witness = other_nodes <= self.nodes if self.nodes else len(other_nodes) <= 1
        return has_no_witness and departure is DepartureReason.REMOVED

    def end_check(self, now: float) -> None:
        """Treat the endpoint as alive until its next check."""
        self.failed_rounds = 0
        self.checked_at = now


def scan_interval(cpu_seconds: float) -> float:
    """Return the seconds to wait between conntrack scans, given the CPU time of the last scan.

    After an endpoint is removed, a scan finds out whether it still has connections. Scanning a
    large table is expensive, so we wait and cover several removals at once. The interval normally
    keeps scanning at 2% of a core. If that would mean waiting longer than
    ``_SCAN_DEADLINE_SECONDS``, scanning may use up to 10%.
    """
    preferred = min(cpu_seconds / _SCAN_CPU_SHARE, _SCAN_DEADLINE_SECONDS)
    return max(preferred, cpu_seconds / _MAX_SCAN_CPU_SHARE)


def due_candidates(candidates: Collection[ResetCandidate], now: float) -> list[ResetCandidate]:
    """Return the candidates whose check is in progress, and up to ``MAX_NEW_CHECKS`` that are due.

    Namespaces take turns, so a tenant with many unready pods can't delay other tenants' resets.
    """
    in_progress = [candidate for candidate in candidates if candidate.failed_rounds]
    turns: dict[ResetCandidate, int] = {}
    per_namespace = Counter[str]()
    for candidate in sorted(candidates, key=lambda candidate: candidate.checked_at):
        if not candidate.failed_rounds and now >= candidate.checked_at + _RECHECK_SECONDS:
            turns[candidate] = per_namespace[candidate.service.namespace]
            per_namespace[candidate.service.namespace] += 1
    return in_progress + sorted(turns, key=turns.__getitem__)[:MAX_NEW_CHECKS]


class ResetPolicy:
    """Decides which endpoints are eligible for resets, based on the failover level.

    The ``eject`` level covers removed endpoints, and ``full`` adds those on ejected nodes. Lower
    levels never reset connections. A Service's annotation can lower the node's level, but not raise
    it.

    Attributes:
        dead_nodes: The names of the ejected nodes that don't reply to probes. Another thread
            replaces this set.
    """

    def __init__(self, node_level: FailoverLevel) -> None:
        self.dead_nodes = frozenset[str]()
        self._node_level = node_level

    def departure(self, destination: Destination, ip: str) -> DepartureReason | None:
        """Return why an IP has left a Service port, or None if it hasn't or resets are disabled."""
        level = self._level(destination.port)
        if level < FailoverLevel.EJECT or destination.port.protocol != "tcp":
            return None
        if not destination.is_served_by(ip):
            return DepartureReason.REMOVED
        if level is FailoverLevel.FULL and ip in destination.ejected:
            return DepartureReason.EJECTED
        return None

    def departed_endpoints(self, change: DestinationChange) -> Iterator[Endpoint]:
        """Yield the endpoints that departed in one sync, from ports that have resets enabled.

        Service ports that the sync deleted altogether are skipped.
        """
        after = {destination.port.port_name: destination for destination in change.after}
        for old in change.before:
            if new := after.get(old.port.port_name):
                for endpoint in _possibly_departed(old, new):
                    if self.departure(new, endpoint.ip):
                        yield endpoint

    def reason_to_reset(
        self, destination: Destination, candidate: ResetCandidate
    ) -> DepartureReason | None:
        """Return the reason to reset the candidate's connections, should it turn out to be dead.

        None means that its connections must be left alone either way.
        """
        departure = self.departure(destination, candidate.ip)
        if departure is DepartureReason.EJECTED:
            # An ejected node isn't necessarily dead: a node that has just come back can be briefly
            # ejected again because its pods don't respond yet. Leave those connections alone.
            return departure if candidate.nodes & self.dead_nodes else None
        # With no ready endpoint to reconnect to, the client's best chance is to wait for the old
        # one. Only the ``full`` level resets the connection anyway.
        has_alternative = any(endpoint.ready for endpoint in destination.selected)
        if has_alternative or self._level(destination.port) is FailoverLevel.FULL:
            return departure
        return None

    def _level(self, port: ServicePort) -> FailoverLevel:
        # Don't use ``port.failover_on``, which can lower the level to preserve session affinity. A
        # dead endpoint has lost its sessions, so there is nothing to preserve.
        return min(port.failover, self._node_level)


def _possibly_departed(old: Destination, new: Destination) -> Iterable[Endpoint]:
    """Return the endpoints of ``old`` that are no longer serving, or newly ejected, in ``new``.

    This prefilter has to be cheap, since it runs in the sync thread for every change.
    """
    unaffected = {endpoint.ip for endpoint in new.serving} - (new.ejected - old.ejected)
    return (endpoint for endpoint in old.serving if endpoint.ip not in unaffected)
