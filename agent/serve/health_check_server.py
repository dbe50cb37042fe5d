"""Health check node ports, by which load balancers find the nodes with local endpoints.

A Service with ``externalTrafficPolicy: Local`` has one such port on every node. It answers 200
while this node has a ready endpoint and the agent is healthy, and 503 otherwise. Body and headers
are kube-proxy's, and every path gets the same answer.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from agent.serve.http_message import JSON, Response
from agent.serve.http_server import HttpThread, Listener

if TYPE_CHECKING:
    import concurrent.futures
    from collections.abc import Callable, Iterable, Mapping

    from agent.cluster.objects import Key
    from agent.serve.http_message import Handler
    from agent.state.model import Family


class HealthCheckServer(HttpThread):
    """Serves the health check node ports of all Services. Each request calls ``healthy``."""

    def __init__(
        self, healthy: Callable[[], bool], on_failure: Callable[[Listener, str], None]
    ) -> None:
        super().__init__("serve-nodeports", on_failure=on_failure)
        self._healthy = healthy
        self._addresses: tuple[str, ...] = ("",)
        self._services: dict[Family, dict[Key, tuple[int, int]]] = {}
        self._ready: dict[Key, int] = {}

    def set_addresses(self, addresses: Iterable[str] | None) -> concurrent.futures.Future[None]:
        """Listen on these addresses only; None means all addresses of the node."""
        self._addresses = ("",) if addresses is None else tuple(addresses)
        return self._apply()

    def set_services(
        self, family: Family, ports: Mapping[Key, tuple[int, int]]
    ) -> concurrent.futures.Future[None]:
        """Set the port of each Service of a family, and its number of local ready endpoints."""
        self._services[family] = dict(ports)
        return self._apply()

    def _apply(self) -> concurrent.futures.Future[None]:
        services: dict[Key, tuple[int, int]] = {}
        for family in self._services.values():
            for key, port_and_ready in family.items():  # dual-stack: the family with more counts
                services[key] = max(port_and_ready, services.get(key, port_and_ready))
        self._ready = {key: ready for key, (_, ready) in services.items()}
        return self.listen(
            {
                Listener(key, address, port): self._handler(key)
                for key, (port, _) in services.items()
                for address in self._addresses
            }
        )

    def _handler(self, service: Key) -> Handler:
        return lambda _: answer(service, self._ready.get(service, 0), healthy=self._healthy())


def answer(service: Key, local_endpoints: int, *, healthy: bool) -> Response:
    """Return kube-proxy's response for a Service, with the same layout of its JSON."""
    body = {
        "service": {"namespace": service.namespace, "name": service.name},
        "localEndpoints": local_endpoints,
        "serviceProxyHealthy": healthy,
    }
    return Response(
        status=200 if local_endpoints and healthy else 503,
        body=json.dumps(body, indent="\t").encode(),
        content_type=JSON,
        headers=(("X-Load-Balancing-Endpoint-Weight", str(local_endpoints)),),
    )
