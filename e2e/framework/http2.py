"""Run nginx and curl in pods, to see what happens to HTTP/2 connections during a disruption."""

import contextlib
import dataclasses
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from e2e.framework.docker import Docker
from e2e.framework.host import Host, host_port
from e2e.framework.services import Service
from e2e.framework.traffic import from_each
from e2e.framework.workloads import Workload, deployment_object
from e2e.providers.kind import KindCluster
from tests.support.paths import ROOT

_IMAGE = "onenth-e2e/http2:latest"
_PODS = ROOT / "e2e/pods"
#: Connections from one pod to one cluster IP. If a node has two of three endpoints, the chance that
#: it gets none of them is below 1e-7.
_CONNECTIONS = 16


class Response(NamedTuple):
    """A response's arrival as a Unix timestamp, its pod, and nginx's number for the connection."""

    time: float
    server: str
    connection: int


@dataclasses.dataclass(frozen=True)
class Session:
    """The responses to one client, which sends a request per second on a single connection."""

    node: str
    service: str
    family: str
    responses: Sequence[Response] = dataclasses.field(repr=False)

    @property
    def first_server(self) -> str:
        """The name of the pod that the client first connected to."""
        return self.responses[0].server

    @property
    def reconnected_at(self) -> float | None:
        """When a response first arrived on another connection, or None if none did."""
        first = self.first_server, self.responses[0].connection
        return next((r.time for r in self.responses if (r.server, r.connection) != first), None)


def load_image(docker: Docker, cluster: KindCluster) -> None:
    """Build the image that ``deploy`` needs, and copy it to all nodes."""
    docker.build(_PODS / "http2", _IMAGE)
    cluster.load_images(_IMAGE)


def deploy(cluster: KindCluster, name: str, replicas: int, nodes: Sequence[Host]) -> Workload:
    """Spread nginx pods, which also have curl, over ``nodes``, and wait until they're ready."""
    names = [node.name for node in nodes]
    deployment = deployment_object(name, replicas, nodes=names, image=_IMAGE)
    (container,) = deployment["spec"]["template"]["spec"]["containers"]
    del container["command"], container["args"]
    cluster.kubectl.apply([deployment])
    workload = Workload(cluster.kubectl, name, f"app={name}")
    workload.wait_ready(replicas)
    return workload


@contextlib.contextmanager
def sessions_from(pods: Sequence[Host], services: Mapping[str, Service]) -> Iterator[list[Session]]:
    """Hold connections from each pod to each cluster IP of ``services`` during a ``with`` block.

    Yields an empty list, which is filled when the block exits and every client has had a response.
    The keys of ``services`` become ``Session.service``.
    """
    urls = {
        f"http://{host_port(ip, 80)}/": (name, family)
        for name, service in services.items()
        for family, ip in service.ips.items()
    }
    sessions: list[Session] = []
    script = _PODS / "http2_sessions.py"
    with from_each(pods, script, urls=list(urls), per_url=_CONNECTIONS) as reports:
        yield sessions
    for pod, report in zip(pods, reports, strict=True):
        for url, (name, family) in urls.items():
            sessions.extend(
                Session(pod.node, name, family, [Response(*fields) for fields in responses])
                for responses in report[url]
            )
