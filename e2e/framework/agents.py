"""Control the DaemonSet of onenth's node agent, and query the agents' metrics and health."""

import contextlib
import functools
import json
from collections.abc import Iterable, Iterator

from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample

from e2e.framework.host import Host, host_port
from e2e.framework.kubectl import SYSTEM, Kubectl, Object, container_id
from e2e.framework.shell import wait_equal, wait_for

SELECTOR = "app.kubernetes.io/name=onenth"
METRICS_PORT = 10249
HEALTH_PORT = 10256
_DAEMONSET = "daemonset/onenth"


class Agents:
    """Deploys, updates and disrupts the agent pods in a cluster.

    Args:
        kubectl: The client for the cluster.
        objects: The manifests of the DaemonSet and its supporting objects, such as its roles.
    """

    def __init__(self, kubectl: Kubectl, objects: list[Object]) -> None:
        self._kubectl = kubectl
        self._objects = objects

    def deploy(self) -> None:
        """Deploy the agents, and wait until they are ready."""
        self._kubectl.apply(self._objects)
        self.wait_ready()

    def wait_ready(self) -> None:
        """Wait for the rollout to finish, at which point every agent has programmed its rules."""
        self._kubectl.wait_rolled_out(_DAEMONSET, SYSTEM)

    @contextlib.contextmanager
    def removed(self) -> Iterator[None]:
        """Delete the DaemonSet, and redeploy it on exit. The agents' rules stay in the kernel."""
        self._kubectl.delete([obj for obj in self._objects if obj["kind"] == "DaemonSet"])
        try:
            yield
        finally:
            self.deploy()

    @contextlib.contextmanager
    def uninstalled(self) -> Iterator[None]:
        """Like ``removed``, but also delete the supporting objects, such as its roles."""
        with self.removed():
            self._kubectl.delete(self._objects)
            yield

    @contextlib.contextmanager
    def removed_from(self, node: Host) -> Iterator[None]:
        """Keep the agent off one node during the ``with`` block, without restarting the others."""
        others = {"key": "metadata.name", "operator": "NotIn", "values": [node.name]}
        terms = {"nodeSelectorTerms": [{"matchFields": [others]}]}
        affinity = {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": terms}}
        original = self._kubectl.get("-n", SYSTEM, _DAEMONSET)["spec"]
        pod = self._pod(node)["metadata"]["name"]
        self._patch({"type": "OnDelete", "rollingUpdate": None}, affinity)
        try:
            self._kubectl("-n", SYSTEM, "wait", "--for=delete", f"pod/{pod}", "--timeout=-1s")
            yield
        finally:
            self._patch(original["updateStrategy"], original["template"]["spec"]["affinity"])
            self._pod(node)

    def _patch(self, strategy: Object, affinity: Object) -> None:
        spec = {"updateStrategy": strategy, "template": {"spec": {"affinity": affinity}}}
        patch = json.dumps({"spec": spec})
        self._kubectl("-n", SYSTEM, "patch", _DAEMONSET, "--type=merge", "--patch", patch)

    def restart(self) -> None:
        """Replace all agent pods with a rolling update, and wait for it to finish."""
        self._kubectl("-n", SYSTEM, "rollout", "restart", _DAEMONSET)
        self.wait_ready()

    def set_image(self, image: str) -> None:
        """Switch all containers to ``image``, and wait for the rolling update to finish."""
        self._kubectl("-n", SYSTEM, "set", "image", _DAEMONSET, f"*={image}")
        self.wait_ready()

    def kill(self, node: Host) -> None:
        """Send SIGKILL to a node's agent, and wait until it has restarted and is ready."""
        killed = container_id(self._pod(node))
        node.kill_container(killed)
        wait_for(f"a new agent on {node.name}", lambda: container_id(self._pod(node)) != killed)

    def images(self) -> set[str]:
        """Return the distinct images in the agent pods' specs, including terminating pods."""
        pods = self._kubectl.pods(SELECTOR, SYSTEM)
        return {pod["spec"]["containers"][0]["image"] for pod in pods}

    def on(self, node: Host) -> Host:
        """Wait until a node's agent pod is ready, and return a Host that runs commands in it."""
        return self._kubectl.host(self._pod(node))

    def wait_until_no_service_fails(self, nodes: Iterable[Host]) -> None:
        """Wait until the failures that earlier tests provoked have left these nodes' status.

        That takes a quiet minute, during which ``verify`` names them in its first line.
        """

        def failing(node: Host) -> list[Object]:
            status = self.on(node).run("onenth", "status", "-o", "json")
            return json.loads(status)["failingServices"]

        for node in nodes:
            wait_equal(f"no failing Services on {node.name}", functools.partial(failing, node), [])

    def metrics_target(self, node: Host) -> str:
        """Return the ``ip:port`` that the PodMonitor would scrape for a node's agent."""
        pod = self._pod(node)
        ports = {port["name"]: port for port in pod["spec"]["containers"][0]["ports"]}
        return host_port(pod["status"]["podIP"], ports["metrics"]["containerPort"])

    def _pod(self, node: Host) -> Object:
        return self._kubectl.ready_pod(SELECTOR, node.name, SYSTEM)


def samples(node: Host, name: str) -> list[Sample]:
    """Scrape a node's agent, and return the samples called ``name``, one per label set."""
    _, text = node.get(METRICS_PORT, "/metrics")
    families = text_string_to_metric_families(text)
    return [sample for family in families for sample in family.samples if sample.name == name]


def probe(node: Host, path: str) -> int:
    """Request /healthz, /livez or /readyz from a node's agent, and return the HTTP status."""
    status, _ = node.get(HEALTH_PORT, path)
    return status
