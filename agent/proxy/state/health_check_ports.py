"""State for the health check node ports of Services with ``externalTrafficPolicy: Local``.

Load balancers poll these ports to find the nodes that have a ready endpoint. Endpoints that are
only serving while they terminate don't count, because traffic must stop before they exit.
"""

from collections.abc import Iterable
from collections.abc import Set as AbstractSet

from agent.proxy.cluster.objects import Key
from agent.proxy.state.destinations import DestinationChange


class HealthCheckPortState:
    """Counts local ready endpoints per Service with a health check node port, in one IP family."""

    def __init__(self) -> None:
        self._services: dict[Key, tuple[int, int]] = {}
        self._quarantined: AbstractSet[Key] = frozenset()
        self._is_new = True

    @property
    def services(self) -> dict[Key, tuple[int, int]]:
        """Each Service's ``(health check node port, number of distinct local ready endpoint IPs)``.

        The number is 0 for a quarantined Service, since no rules lead to its endpoints.
        """
        return {
            key: (port, 0 if key in self._quarantined else ready)
            for key, (port, ready) in self._services.items()
        }

    def update(self, changes: Iterable[DestinationChange], quarantined: AbstractSet[Key]) -> bool:
        """Refresh ``services`` after a sync, and return whether it changed. The first call does.

        Args:
            changes: The Services that were changed or deleted.
            quarantined: All Services whose rules the kernel rejected.
        """
        is_changed = self._is_new or quarantined != self._quarantined
        self._is_new = False
        self._quarantined = quarantined
        for key, _, ports in changes:
            before = self._services.pop(key, None)
            if ports and (number := ports[0].port.health_check_node_port):
                ready = {
                    endpoint.ip
                    for port in ports
                    for endpoint in port.listed
                    if endpoint.local and endpoint.ready and endpoint.ip not in port.ejected
                }
                self._services[key] = number, len(ready)
            is_changed |= before != self._services.get(key)
        return is_changed
