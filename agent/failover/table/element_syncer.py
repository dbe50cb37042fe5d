"""Keep the set and map elements of the ``onenth-failover`` table in sync with the Service rules.

A retry that goes to an alternate bypasses the Service rules, so an alternate must always be an
endpoint that those rules could also select. Stale alternates are therefore deleted before each sync
of those rules (``withdraw``), and new ones are only added after the sync (``update``).

Any method that writes can raise KernelError, which ``agent.failover.table.syncer`` handles.
"""

import math
from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import chain, islice

from agent.failover.table import alternates, sets
from agent.failover.table.elements import (
    node_elements,
    restricted_keys,
    service_elements,
    stale_alternates,
)
from agent.failover.table.kernel_protocol import TableKernel
from agent.failover.table.sets import Element, SetKey
from agent.proxy.cluster.objects import Key
from agent.proxy.state.destinations import DestinationChange, Destinations, PortEndpoints

#: Maximum number of Services per ``write_pending`` call, so that it can't stall the main loop.
_SERVICES_PER_STEP = 200
#: The cooldown after ``loadBalancerSourceRanges`` changes, during which the Service address gets no
#: alternates. Retries to an alternate skip the source range check, so without a cooldown, a newly
#: blocked client could finish a handshake that it began before the change. After this long, the
#: failover table has forgotten those handshakes and won't redirect them.
COOLDOWN_SECONDS = sets.HANDSHAKE_SECONDS + sets.STEERING_SECONDS


class ElementSyncer:
    """Incrementally updates the elements of one IP family's failover table.

    It only writes to the kernel while it knows the table's contents: after ``fill_new_table`` and
    until ``forget_table``. At other times, it just keeps track of changes to Services.
    """

    def __init__(self, kernel: TableKernel, clock: Callable[[], float]) -> None:
        self._kernel = kernel
        self._clock = clock
        self._destinations = Destinations()
        self._has_table = False
        self._written: dict[Key, tuple[Element, ...]] = {}
        self._node_elements: set[Element] = set()
        self._node_ips = frozenset[str]()
        self._pending: set[Key] = set()  # Services that ``write_pending`` must write
        self._changing: set[Key] = set()  # Services mid-sync, whose rules may be old or new
        self._quarantined: frozenset[Key] = frozenset()
        # When the cooldown of each (IP, port) ends. Infinite until the new Service rules are
        # applied.
        self._cooldown_ends: dict[SetKey, float] = {}

    @property
    def has_pending(self) -> bool:
        """Whether any Services are still waiting for ``write_pending`` to write their elements."""
        return bool(self._pending)

    def written(self) -> set[Element]:
        """Return the elements that should now be in the kernel."""
        return self._node_elements.union(*self._written.values())

    def oldest(self) -> list[Element]:
        """Return one element of each set, from the Service that was written longest ago."""
        newest_first = chain(*reversed(self._written.values()), self._node_elements)
        return list(dict(newest_first).items())

    def fill_new_table(self) -> None:
        """Write the node's IPs to an empty table, and queue all Services for ``write_pending``."""
        self._has_table = True
        self._pending = set(self._destinations.services())
        self._write(())

    def forget_table(self) -> None:
        """Treat the table's contents as unknown, and stop writing until ``fill_new_table``."""
        self._has_table = False
        self._written = {}
        self._node_elements = set()
        self._pending = set()
        self._cooldown_ends = {}  # the replacement table will have no record of earlier handshakes

    def withdraw(self, changes: Sequence[DestinationChange]) -> None:
        """Delete the alternates that ``changes`` will invalidate. Call this before the sync.

        Addresses whose source ranges change begin a cooldown, and lose all of their alternates.
        """
        self._changing.update(change.service for change in changes)
        if not self._has_table:
            return

        removed: set[Element] = set()
        for change in changes:
            changed = {
                key for key, _ in _source_ranges(change.before) - _source_ranges(change.after)
            }
            self._cooldown_ends |= dict.fromkeys(changed, math.inf)
            if written := self._written.get(change.service):
                stale = stale_alternates(written, change.after, self._destinations.node)
                stale |= _alternates_at(changed, written)
                self._written[change.service] = tuple(set(written) - stale)
                removed |= stale
        if removed:
            self._kernel.change(added=(), removed=removed)

    def update(self, destinations: Destinations, changes: Sequence[DestinationChange]) -> None:
        """Update the changed Services' elements. Call this once their new rules are applied."""
        self._destinations = destinations
        services = {change.service for change in changes}
        self._changing -= services
        services |= self._cool_down_changed_node_ips()

        # Start the timers of new cooldowns, unless a Service is still mid-sync. Its old rules could
        # still be admitting clients from the old source ranges.
        if not self._changing:
            end = self._clock() + COOLDOWN_SECONDS
            self._cooldown_ends = {
                key: min(until, end) for key, until in self._cooldown_ends.items()
            }

        # A quarantined Service has no rules, as the kernel rejected them, so it must not have
        # alternates either. Rewrite the Services that entered or left quarantine.
        services |= self._quarantined ^ destinations.quarantined
        self._quarantined = destinations.quarantined
        if self._has_table:
            self._write(services)

    def write_pending(self) -> None:
        """Queue the Services whose cooldown is over, then write one batch of queued Services."""
        now = self._clock()
        for key in [key for key, until in self._cooldown_ends.items() if until <= now]:
            del self._cooldown_ends[key]
            if destination := self._destinations.at("tcp", (str(key[0]), int(key[1]))):
                self._pending.add(destination.port.service)
        if self._pending:
            self._write(list(islice(self._pending, _SERVICES_PER_STEP)))

    def _cool_down_changed_node_ips(self) -> set[Key]:
        """Start a cooldown for load balancer IPs that were just added to or removed from this node.

        This only applies to IPs with ``loadBalancerSourceRanges``. While such an IP belongs to the
        node, an unrelated host port or node port rule can DNAT a blocked client's SYN. The failover
        rules would take that DNAT to mean that the client is allowed, and could send its retry to
        an alternate (see ``restricted_keys``).

        Returns the Services whose IPs began a cooldown.
        """
        moved = self._node_ips ^ self._destinations.node_ips
        self._node_ips = self._destinations.node_ips
        services = set()
        for destination in self._destinations if moved and self._has_table else ():
            for key in restricted_keys(destination, moved):
                self._cooldown_ends[key] = math.inf
                services.add(destination.port.service)
        return services

    def _write(self, services: Collection[Key]) -> None:
        """Bring the elements for the node's IPs and the given Services up to date.

        A single diff covers all of the Services, because an address can move between Services.
        """
        old = self._node_elements
        self._node_elements = node_elements(self._destinations.node_ips)
        new = set(self._node_elements)
        for service in services:
            written = self._written.pop(service, ())
            old.update(written)
            if desired := self._desired_elements(service, written):
                self._written[service] = tuple(desired)
                new |= desired

        self._pending.difference_update(services)
        if old != new:
            self._kernel.change(added=new - old, removed=old - new)

    def _desired_elements(self, service: Key, written: Iterable[Element]) -> set[Element]:
        ports = self._destinations.of_service(service)
        current = alternates.by_destination(written)
        elements = service_elements(ports, current, index=self._destinations)
        if service in self._changing or service in self._quarantined:
            return {element for element in elements if element[0] not in sets.ALTERNATE_MAPS}
        if any(destination.port.source_ranges for destination in ports):
            return elements - _alternates_at(self._cooldown_ends, elements)
        return elements


def _source_ranges(destinations: Iterable[PortEndpoints]) -> set[tuple[SetKey, tuple[str, ...]]]:
    """Return ``((IP, port), source ranges)`` for each TCP load balancer IP and external IP.

    External IPs are listed with empty ranges. That way, turning one into a load balancer IP with
    ranges is detected as a change of ranges.
    """
    ports = [destination.port for destination in destinations if destination.port.protocol == "tcp"]
    return {((ip, port.port), ()) for port in ports for ip in port.external_ips} | {
        ((ip, port.port), port.source_ranges) for port in ports for ip in port.load_balancer_ips
    }


def _alternates_at(keys: Collection[SetKey], elements: Iterable[Element]) -> set[Element]:
    return {
        (name, fields)
        for name, fields in elements
        if name in sets.ALTERNATE_MAPS and fields[:-1] in keys
    }
