"""Tell observers which endpoints the kernel's rules have.

Conntrack cleanup, failover and the health check node ports all depend on that. A conntrack entry
outlives the rule that created it, so cleanup also has to know when rules may have been missing, and
which UDP addresses had rules although their Service was deleted.
"""

from collections.abc import Callable, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass

from agent.addresses import Family, SocketAddress
from agent.proxy.cluster.objects import Key
from agent.proxy.state.destinations import (
    DestinationChange,
    Destinations,
    PendingChanges,
    ejected_of,
)
from agent.proxy.state.health_check_ports import HealthCheckPortState
from agent.proxy.state.model import NodeConfig
from agent.proxy.state.store import Store
from agent.proxy.sync import events
from agent.proxy.sync.events import RulesMissing

type _Addresses = frozenset[SocketAddress]


@dataclass(eq=False, kw_only=True)
class ServedEndpoints:
    """Follows one IP family's syncs: call ``prepare`` before each, and ``commit`` if it succeeds.

    Attributes:
        find_deleted_udp: Reads which UDP addresses have rules, other than the given ones.
        foreign_commits: Counts other programs' changes to the rules, or returns None if it can't.
        destinations: The Service ports and endpoints as of the last successful sync.
    """

    family: Family
    find_deleted_udp: Callable[[AbstractSet[SocketAddress]], _Addresses]
    foreign_commits: Callable[[], int | None]
    report: events.ReportEvent

    def __post_init__(self) -> None:
        self.destinations = Destinations()
        self._health_ports = HealthCheckPortState()
        self._has_begun_ejecting = False
        self._commits_seen: int | None = None
        #: The UDP addresses of deleted Services that the current sync, or a failed one, removes.
        self._deleted_udp: _Addresses = frozenset()
        #: Those that the first successful sync removed, or None until then.
        self._deleted_at_startup: _Addresses | None = None

    @property
    def may_omit_ejected(self) -> bool:
        """Whether the last successful sync, or an attempt since, left out ejected endpoints."""
        return self._has_begun_ejecting or bool(ejected_of(self.destinations))

    def prepare(self, store: Store, node: NodeConfig, *, is_full_repair: bool) -> PendingChanges:
        """Announce what a sync is about to change, and return that for ``commit``."""
        pending = self.destinations.pending(store, node)
        self._has_begun_ejecting |= any(ejected_of(change.after) for change in pending.changes)
        # Failover must stop sending retries to an endpoint before the Service's rules drop it.
        self.report(events.DestinationsChanging(self.family, pending.changes))

        is_first = self._deleted_at_startup is None
        if is_first:
            self._commits_seen = self.foreign_commits()
        if is_first or is_full_repair:  # another program may have restored old rules
            self._deleted_udp |= self.find_deleted_udp(self._udp_addresses(pending))
        return pending

    def commit(
        self, pending: PendingChanges, quarantined: AbstractSet[Key], *, full: bool, is_repair: bool
    ) -> None:
        """Publish the new endpoints, now that they are in the rules.

        If a UDP flow's conntrack entry were deleted any earlier, the old rules could send the flow
        to the removed endpoint again.
        """
        if is_repair:
            rules_missing = RulesMissing.UNTIL_REPAIR
        elif full or self.destinations.quarantined - quarantined:
            rules_missing = RulesMissing.UNTIL_NOW
        else:
            rules_missing = RulesMissing.NO

        changes = self.destinations.apply(pending)
        self.destinations.quarantined = frozenset(quarantined)
        self._has_begun_ejecting = False
        deleted, self._deleted_udp = self._deleted_udp, frozenset()
        if self._deleted_at_startup is None:
            self._deleted_at_startup = deleted
        self._publish(rules_missing, changes, deleted)

    def update_health_ports(self, pending: PendingChanges) -> None:
        """Publish the health check node ports, if the committed changes affect them."""
        if self._health_ports.update(pending.changes, self.destinations.quarantined):
            self.report(events.HealthPortsChanged(self.family, self._health_ports.services))

    def set_node_port_ips(self, ips: frozenset[str]) -> None:
        """Record which IPs node ports are served on."""
        before, self.destinations.node_ips = self.destinations.node_ips, ips
        if ips != before and self._deleted_at_startup is not None:  # or the first sync tells
            # Flows to a new IP have bypassed its node ports, and those to a former IP still use
            # them, so all flows need checking.
            self._publish(RulesMissing.UNTIL_NOW)

    def leftovers_removed(self) -> None:
        """Have the flows deleted again that a previous proxy's rules have been recreating."""
        if self._deleted_at_startup:
            self._publish(RulesMissing.UNTIL_NOW, deleted_udp=self._deleted_at_startup)

    def check_foreign_commits(self) -> None:
        """Have flows checked if another program may have flushed the rules and restored them."""
        commits = self.foreign_commits()
        if commits is None or commits != self._commits_seen:
            self._commits_seen = commits
            self._publish(RulesMissing.POSSIBLY)

    def _udp_addresses(self, pending: PendingChanges) -> set[SocketAddress]:
        """Return the addresses of the UDP Service ports from before and after a sync."""
        new = (destination for change in pending.changes for destination in change.after)
        ports = (destination.port for destination in (*self.destinations, *new))
        udp_ports = (port for port in ports if port.protocol == "udp")
        return {address for port in udp_ports for address in port.socket_addresses}

    def _publish(
        self,
        rules_missing: RulesMissing,
        changes: Sequence[DestinationChange] = (),
        deleted_udp: _Addresses = frozenset(),
    ) -> None:
        self.report(
            events.DestinationsChanged(
                self.family, self.destinations, changes, rules_missing, deleted_udp
            )
        )
