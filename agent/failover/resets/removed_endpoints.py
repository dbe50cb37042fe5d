"""Remember where recently removed endpoints ran, for the ``full`` failover level.

If all clients of a dead node are idle, the first sign of its death is that Kubernetes removes its
endpoints. The agent must then still be able to probe the node and find its connections.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from agent.failover.ejection.node_endpoints import NodeEndpoints
from agent.proxy.cluster.objects import Key
from agent.proxy.state.destinations import DestinationChange
from agent.proxy.state.model import Endpoint, ServicePort

#: Enough time to confirm that a node is dead, which takes about 6 s, and to scan conntrack.
_RETENTION_SECONDS = 30.0
#: Bounds the memory that a tenant can use up by constantly replacing its endpoints.
_MAX_REMOVALS = 20_000


class _Removal(NamedTuple):
    endpoint: Endpoint
    expires_at: float


class RemovedEndpoints:
    """The remote endpoints that stopped serving without warning in the last 30 seconds.

    They stay in ``index`` for that long, so their nodes remain peers. Only the thread that updates
    ``index`` may call ``record`` and ``expire``.
    """

    def __init__(self, index: NodeEndpoints, clock: Callable[[], float]) -> None:
        self._index = index
        self._clock = clock
        #: Keyed by Service and endpoint IP, oldest first.
        self._removals: OrderedDict[tuple[Key, str], _Removal] = OrderedDict()

    def get(self, port: ServicePort, ip: str) -> Endpoint | None:
        """Return the endpoint with this IP that was removed from the port's Service, if any."""
        removal = self._removals.get((port.service, ip))
        return removal.endpoint if removal else None

    def record(self, changes: Iterable[DestinationChange]) -> set[str]:
        """Record the endpoints that a sync removed, and return their IPs.

        Call this before ``index`` gets the same changes.
        """
        ips = set()
        for change in changes:
            for endpoint in _abruptly_removed(change):
                key = change.service, endpoint.ip
                self._index.add(endpoint.node, endpoint.ip)
                if key in self._removals:
                    self._forget(key)
                self._removals[key] = _Removal(endpoint, self._clock() + _RETENTION_SECONDS)
                ips.add(endpoint.ip)
        return ips

    def expire(self) -> None:
        """Forget the endpoints that were removed more than 30 seconds ago, or exceed the limit."""
        while self._removals:
            key, oldest = next(iter(self._removals.items()))
            if oldest.expires_at > self._clock() and len(self._removals) <= _MAX_REMOVALS:
                return
            self._forget(key)

    def _forget(self, key: tuple[Key, str]) -> None:
        endpoint = self._removals.pop(key).endpoint
        self._index.remove(endpoint.node, endpoint.ip)


def _abruptly_removed(change: DestinationChange) -> Iterator[Endpoint]:
    """Yield the remote endpoints that a Service lost, unless it was deleted.

    Terminating endpoints are skipped, so that ordinary rollouts don't make every agent send probes.
    """
    remaining = {endpoint.ip for destination in change.after for endpoint in destination.serving}
    for destination in change.before if change.after else ():
        for endpoint in destination.serving:
            if not (endpoint.ip in remaining or endpoint.local or endpoint.terminating):
                yield endpoint
