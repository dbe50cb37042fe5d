"""Results of the test connections that nodes open for ``kubectl onenth explain --connect``."""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING

import msgspec

from agent.diagnostics.checks.connections import Connection, ConnectResult, ConnectTarget
from agent.state.addresses import split_endpoint
from agent.text import unique
from kubectl_onenth.objects.service_facts import PortSpec, ServiceEndpoint

if TYPE_CHECKING:
    from collections.abc import Iterable

    from kubectl_onenth.explain.facts.node_traces import NodeTraces
    from kubectl_onenth.objects.pod_object import PodObject
    from kubectl_onenth.reports.responses import NoResponse

_OTHER_PROTOCOL = {"tcp": "udp", "udp": "tcp"}


class Attempt(msgspec.Struct, frozen=True):
    """A test connection from ``node`` to an endpoint, whose ``pod`` runs on ``endpoint_node``."""

    node: str
    pod: str
    endpoint_node: str
    connection: Connection

    @property
    def endpoint(self) -> ServiceEndpoint:
        """The endpoint that was tried, rebuilt from the connection's ``ip:port`` and protocol."""
        ip, port = split_endpoint(self.connection.endpoint)
        return ServiceEndpoint(ip, port, self.connection.protocol, self.pod, self.endpoint_node)

    @property
    def label(self) -> str:
        """The endpoint formatted for display, such as ``10.0.1.2:8080 (pod web-1)``."""
        address = str(self.connection.probe).removesuffix("/tcp")
        return f"{address} (pod {self.pod})" if self.pod else address

    @property
    def is_accepted(self) -> bool:
        """Whether the endpoint accepted the connection."""
        return self.connection.result is ConnectResult.ACCEPTED

    @property
    def is_from_own_node(self) -> bool:
        """Whether the attempt came from the endpoint's node, which NetworkPolicies always allow."""
        return self.node == self.endpoint_node

    @property
    def shows_no_listener(self) -> bool:
        """Whether the attempt proves that nothing is listening on the endpoint's IP and port.

        A refusal only proves this if it can't have come from a firewall: the attempt was made from
        the pod's own node, and no rule there blocks it.
        """
        is_refused = self.connection.result is ConnectResult.REFUSED
        return is_refused and self.is_from_own_node and not self.connection.rule


@dataclasses.dataclass
class ConnectFacts:
    """The results of ``--connect``. Without that option, every field keeps its default.

    Attributes:
        endpoint_count: The number of endpoints eligible for testing. ``attempts`` may cover only a
            sample of them.
        pod_ports: Extra test connections, made to find out which port a pod really listens on. When
            a pod refuses a connection or isn't ready, its node tries the ``candidate_ports``.
        at_localhost: Maps ``(pod name, port)`` to whether the pod listens on localhost, for the
            ports that could be checked with a port-forward.
        interrupted: Endpoints that changed while being tried, so their failures prove nothing.
        responses: The replies of the nodes that were asked to connect, as ``(node, response)``.
    """

    is_requested: bool = False
    endpoint_count: int = 0
    attempts: list[Attempt] = dataclasses.field(default_factory=list)
    pod_ports: dict[ConnectTarget, Connection] = dataclasses.field(default_factory=dict)
    at_localhost: dict[tuple[str, int], bool] = dataclasses.field(default_factory=dict)
    interrupted: set[ServiceEndpoint] = dataclasses.field(default_factory=set)
    responses: list[tuple[str, NodeTraces | NoResponse]] = dataclasses.field(default_factory=list)

    def attempts_to(self, endpoints: Iterable[ServiceEndpoint]) -> list[Attempt]:
        """Return every node's attempts to connect to any of ``endpoints``."""
        wanted = set(endpoints)
        return [attempt for attempt in self.attempts if attempt.endpoint in wanted]

    def refusals(self, endpoints: Iterable[ServiceEndpoint]) -> list[Attempt]:
        """Return the attempts that prove that one of ``endpoints`` has no listener."""
        return [attempt for attempt in self.attempts_to(endpoints) if attempt.shows_no_listener]

    def accepting(self, endpoints: Iterable[ServiceEndpoint]) -> list[ServiceEndpoint]:
        """Return the subset of ``endpoints`` that accepted a connection from at least one node."""
        attempts = self.attempts_to(endpoints)
        return unique(attempt.endpoint for attempt in attempts if attempt.is_accepted)

    def result_at(self, pod_port: ServiceEndpoint) -> ConnectResult | None:
        """Return the result recorded in ``pod_ports`` for a port, or None if it wasn't tried."""
        connection = self.pod_ports.get(pod_port.probe)
        return connection.result if connection else None


def candidate_ports(
    pod: PodObject, endpoint: ServiceEndpoint, spec: PortSpec
) -> list[ServiceEndpoint]:
    """Return the IP, port and protocol combinations that the pod might really be listening on.

    The candidates cover common configuration mistakes. They are variations on ``endpoint``, which
    must be TCP or UDP:

    - Each of the pod's IPs, since a dual-stack pod may listen in only one IP family.
    - UDP instead of TCP, or vice versa.
    - The targetPort, a container port, a readiness probe's port or the Service port.
    """
    candidates = [endpoint._replace(ip=ip) for ip in pod.ips.values()]
    candidates.append(endpoint._replace(protocol=_OTHER_PROTOCOL[endpoint.protocol]))
    candidates.append(endpoint._replace(port=pod.port_number(spec.target, endpoint.protocol)))
    declared = [port for port in pod.ports if port.protocol == endpoint.protocol.upper()]
    candidates += [endpoint._replace(port=port.container_port) for port in declared]
    for container in pod.containers:
        if container.readiness_probe:
            number = pod.port_number(container.readiness_probe.port, "tcp")
            candidates.append(endpoint._replace(port=number, protocol="tcp"))
    candidates.append(endpoint._replace(port=spec.port))
    return unique(candidate for candidate in candidates if 0 < candidate.port < 2**16)
