"""The interface of a test cluster, which each provider implements.

A provider creates pods and Services, either as plain containers or in a real cluster. Tests use
only nodes, pods, Services and the agent on each node.
"""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING, Any, Literal, Protocol

if TYPE_CHECKING:
    import contextlib
    from collections.abc import Mapping, Sequence
    from pathlib import Path

Family = Literal["IPv4", "IPv6"]
#: The port of every server in a pod, TCP and UDP.
PORT = 8080


class UnsupportedError(Exception):
    """The provider does not support an operation. The test is skipped with this message."""


@dataclasses.dataclass(frozen=True)
class Place:
    """A place to run commands: a pod, a node's network namespace, or the test host.

    Attributes:
        name: the name in messages.
        prefix: the command prefix that runs a command in this place and forwards standard input.
        python: the Python executable. In a pod, it can import ``agent``.
        ips: the IP addresses by family.
        node: the name of the node, or an empty string for the test host.
    """

    name: str
    prefix: tuple[str, ...]
    python: str
    ips: Mapping[Family, str]
    node: str = ""

    def command(self, *argv: str) -> list[str]:
        """Return the command that runs Python with ``argv`` in this place."""
        return [*self.prefix, self.python, *argv]


@dataclasses.dataclass(frozen=True)
class ServicePort:
    """A port of a Service, with the target port on its pods."""

    port: int
    target: int = PORT
    protocol: str = "TCP"
    name: str = ""


@dataclasses.dataclass(frozen=True)
class Service:
    """A Service with the addresses and ports that the cluster allocated.

    Attributes:
        ips: the cluster IPs by family.
        node_ports: the node ports by Service port.
        health_check_node_port: the health check node port, or 0 if unset.
    """

    name: str
    namespace: str
    ips: Mapping[Family, str]
    ports: tuple[ServicePort, ...]
    node_ports: Mapping[int, int]
    health_check_node_port: int = 0


class Workload(Protocol):
    """Pods that run the same server, like a Deployment."""

    @property
    def name(self) -> str: ...

    def pods(self) -> Sequence[Place]:
        """Return the ready pods."""

    def scale(self, replicas: int) -> None:
        """Set the number of pods and wait until it is reached."""

    def rollout(self) -> None:
        """Replace every pod, one after the other, as a rolling update does."""

    def delete_pod(self, pod: Place) -> None:
        """Delete a pod and wait until its replacement is ready."""


class Agents(Protocol):
    """The agent on every node."""

    def wait_ready(self, timeout: float = 90.0) -> None:
        """Wait until every agent is ready and has synced its rules."""

    def kill(self, node: str) -> None:
        """Kill the agent on a node with SIGKILL. It restarts automatically."""

    def restart(self) -> None:
        """Restart the agents one at a time."""

    def upgrade(self) -> None:
        """Switch to the other of the two images and wait until the agents are ready."""

    def remove(self) -> None:
        """Remove the agent from every node. Its rules remain."""

    def deploy(self) -> None:
        """Deploy the agent on every node and wait until it is ready."""

    def logs(self, node: str) -> str:
        """Return the log of the agent on a node."""

    def images(self) -> set[str]:
        """Return the images of the running agents."""

    def command(self, node: str, *argv: str) -> list[str]:
        """Return the command that runs ``argv`` in the agent's container, with its privileges."""

    def metrics(self, node: str) -> str:
        """Return the /metrics response of the agent on a node."""

    def metrics_target(self, node: str) -> str:
        """Return the host and port at which Prometheus on the test host scrapes an agent."""

    def probe(self, node: str, which: str) -> int:
        """Return the HTTP status of /healthz, /livez or /readyz."""


class Cluster(Protocol):
    """A cluster whose only proxy is the agent."""

    @property
    def description(self) -> str:
        """A one-line summary of the cluster's components."""

    @property
    def families(self) -> Sequence[Family]: ...

    @property
    def nodes(self) -> Sequence[str]:
        """Names of the nodes that pods run on; there are at least two."""

    @property
    def agents(self) -> Agents: ...

    @property
    def outside(self) -> Place:
        """The test host, which acts as an external client."""

    def node(self, name: str) -> Place:
        """Return a node's network namespace, with the privileges to read its rules."""

    def steady(self, place: Place) -> Place:
        """Return ``place`` with a command prefix that works without the API server."""

    def backend(self, node: str) -> str:
        """Return the iptables backend of the node's kubelet: legacy or nft."""

    def workload(
        self, name: str, replicas: int = 1, *, nodes: Sequence[str] = (), dns: bool = False
    ) -> Workload:
        """Start pods and wait until they are ready.

        Args:
            name: the workload name and prefix of the pod names. Each pod responds with its name.
            replicas: the number of pods.
            nodes: the nodes to spread the pods over. Empty means all nodes.
            dns: run a DNS server on port 53 instead of the echo server.
        """

    def expose(
        self,
        workload: Workload,
        ports: Sequence[ServicePort] = (ServicePort(80),),
        *,
        kind: str = "ClusterIP",
        **spec: Any,
    ) -> Service:
        """Create a Service for a workload. ``spec`` sets additional fields of the Service."""

    def wait_programmed(self, service: Service, endpoints: int) -> None:
        """Wait until the rules of every node have ``endpoints`` endpoints for the Service."""

    def dns_service(self) -> tuple[Service, Workload]:
        """Return the Service and the workload of the cluster DNS."""

    def delete(self, what: Workload | Service) -> None:
        """Delete a workload or a Service."""

    def api_service(self) -> str:
        """Return the cluster IP of the API server, or "" if it has no Service."""

    def outage(self) -> contextlib.AbstractContextManager[None]:
        """Stop the API server for the duration of the ``with`` block."""

    def restart_node(self, node: str) -> None:
        """Restart a node and wait until its pods and its agent are ready."""

    def other_proxy(
        self, service: Service, workload: Workload
    ) -> contextlib.AbstractContextManager[str]:
        """Replace the agent with kube-proxy on every node for the duration of the block.

        Only ``service``, which must be named "takeover", has to work during that time. Yields a
        description of kube-proxy or its substitute.
        """

    def collect(self, folder: Path) -> None:
        """Write provider-specific diagnostics to ``folder``."""

    def close(self) -> None:
        """Delete the resources that the provider created."""
