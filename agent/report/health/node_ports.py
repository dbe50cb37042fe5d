"""Serve the health check node ports of Services."""

import concurrent.futures
import json
from collections.abc import Callable, Iterable, Mapping

from aiohttp import web

from agent.addresses import WILDCARDS, Family
from agent.proxy.cluster.objects import Key
from agent.proxy.sync import events
from agent.proxy.sync.events import SyncEvent
from agent.report.http.http_server import HttpThread, Limits, Listener
from agent.report.http.responses import JSON, Handler


class HealthCheckServer(HttpThread):
    """Serves the health check node ports, which tell load balancers where endpoints run.

    A LoadBalancer Service with ``externalTrafficPolicy: Local`` has one such port on every node. It
    returns 200 while this node has a ready endpoint and the agent is healthy, and 503 otherwise.
    Each of the Service's IP families has its own listeners and endpoint count. The body and headers
    match kube-proxy's, and the request path is ignored.

    The ``set_*`` methods return a future that completes once the server thread has applied the
    change. Ports that can't be bound are reported to ``on_failure`` and retried.
    """

    def __init__(
        self,
        healthy: Callable[[], bool],
        on_failure: Callable[[Listener, str], None],
        max_sockets: int | None = None,
    ) -> None:
        super().__init__("serve-nodeports", Limits(listeners=max_sockets), on_failure)
        self._healthy = healthy
        self._addresses = {family: [wildcard] for family, wildcard in WILDCARDS.items()}
        self._services: dict[Family, Mapping[Key, tuple[int, int]]] = {}

    def observe(self, event: SyncEvent) -> None:
        """Update the listeners when the health check ports or the node port addresses change."""
        if isinstance(event, events.HealthPortsChanged):
            self.set_services(event.family, event.ports)
        elif isinstance(event, events.NodeConfigChanged):
            self.set_addresses(event.view.family, event.view.node_port_ips)

    def set_addresses(
        self, family: Family, addresses: Iterable[str] | None
    ) -> concurrent.futures.Future[None]:
        """Listen on these addresses only; None means all of the node's addresses in the family."""
        self._addresses[family] = [WILDCARDS[family]] if addresses is None else list(addresses)
        return self._apply()

    def set_services(
        self, family: Family, ports: Mapping[Key, tuple[int, int]]
    ) -> concurrent.futures.Future[None]:
        """Replace the Services of one IP family.

        ``ports`` maps each Service to ``(health check node port, ready endpoints on this node)``.
        """
        self._services[family] = dict(ports)
        return self._apply()

    def _apply(self) -> concurrent.futures.Future[None]:
        return self.listen(
            {
                Listener(key, address, port): self._handler(family, key)
                for family, services in self._services.items()
                for key, (port, _) in services.items()
                for address in self._addresses[family]
            }
        )

    def _handler(self, family: Family, service: Key) -> Handler:
        async def handle(_: web.BaseRequest) -> web.Response:
            # A request can arrive after the Service is deleted, but before its port is closed.
            _port, ready = self._services[family].get(service, (0, 0))
            return service_health_response(service, ready, healthy=self._healthy())

        return handle


def service_health_response(service: Key, local_endpoints: int, *, healthy: bool) -> web.Response:
    """Build the response for a health check node port, formatted like kube-proxy's."""
    body = {
        "service": {"namespace": service.namespace, "name": service.name},
        "localEndpoints": local_endpoints,
        "serviceProxyHealthy": healthy,
    }
    return web.Response(
        status=200 if local_endpoints and healthy else 503,
        body=json.dumps(body, indent="\t").encode(),
        content_type=JSON,
        headers={"X-Load-Balancing-Endpoint-Weight": str(local_endpoints)},
    )
