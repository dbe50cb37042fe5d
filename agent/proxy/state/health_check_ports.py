"""State for the health check node ports of Services with ``externalTrafficPolicy: Local``.

Load balancers poll these ports to find the nodes that have a ready endpoint. Endpoints that are
only serving while they terminate don't count, because traffic must stop before they exit.
"""

import itertools
from collections.abc import Iterable
from collections.abc import Set as AbstractSet

from agent.addresses import Family
from agent.proxy.cluster.objects import Key
from agent.proxy.state.store import ServiceRecord


class HealthCheckPortState:
    """Counts local ready endpoints per Service with a health check node port, in one IP family."""

    def __init__(self, family: Family) -> None:
        self._family = family
        self._services: dict[Key, tuple[int, int]] = {}
        self._quarantined: AbstractSet[Key] = frozenset()
        self._changed = True

    @property
    def services(self) -> dict[Key, tuple[int, int]]:
        """Each Service's ``(health check node port, number of distinct local ready endpoint IPs)``.

        The number is 0 for a quarantined Service, since no rules lead to its endpoints.
        """
        return {
            key: (port, 0 if key in self._quarantined else ready)
            for key, (port, ready) in self._services.items()
        }

    def take_changed(self) -> bool:
        """Return whether ``services`` changed since the last call. The first call returns True."""
        changed = self._changed
        self._changed = False
        return changed

    def update(self, records: Iterable[ServiceRecord], quarantined: AbstractSet[Key]) -> None:
        """Refresh ``services``, which may be published once the rules are in the kernel.

        Args:
            records: The Services that were changed or deleted.
            quarantined: All Services whose rules the kernel rejected.
        """
        self._changed |= quarantined != self._quarantined
        self._quarantined = quarantined
        for record in records:
            before = self._services.pop(record.key, None)
            ports = record.service_ports(self._family)
            number = ports[0].health_check_node_port if ports else 0
            if number:
                endpoints = itertools.chain(*record.endpoints(self._family).values())
                ready = {endpoint.ip for endpoint in endpoints if endpoint.local and endpoint.ready}
                self._services[record.key] = number, len(ready)
            self._changed |= before != self._services.get(record.key)
