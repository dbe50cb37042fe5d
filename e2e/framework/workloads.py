"""Manifests for echo server Deployments, and helpers to scale and restart any Deployment."""

import dataclasses
from collections.abc import Sequence

from e2e.framework.host import Host
from e2e.framework.kubectl import NAMESPACE, Kubectl, Object, is_ready
from e2e.framework.shell import wait_equal

#: The echo servers listen on this port for both TCP and UDP.
PORT = 8080
#: Deployments and Services with this label are deleted after each test module.
TEST_LABEL = "onenth.dev/e2e"


@dataclasses.dataclass(frozen=True)
class Workload:
    """A handle on a Deployment that exists in the cluster.

    Attributes:
        selector: The label that selects the Deployment's pods, as ``key=value``.
    """

    kubectl: Kubectl
    name: str
    selector: str
    namespace: str = NAMESPACE

    def pods(self) -> list[Host]:
        """Return the pods that are currently ready, as hosts that can run commands."""
        pods = self.kubectl.pods(self.selector, self.namespace)
        return [self.kubectl.host(pod) for pod in pods if is_ready(pod)]

    def pod_names(self) -> set[str]:
        """Return the names of the ready pods. Each echo server responds with its pod's name."""
        return {pod.name for pod in self.pods()}

    def scale(self, replicas: int) -> None:
        """Scale the Deployment, and wait until it has exactly ``replicas`` pods, all ready."""
        deployment = f"deployment/{self.name}"
        self.kubectl("-n", self.namespace, "scale", deployment, f"--replicas={replicas}")
        self.wait_ready(replicas)

    def restart(self) -> None:
        """Replace every pod in a rolling update, and wait until the old pods are gone."""
        replicas = len(self.pods())
        self.kubectl("-n", self.namespace, "rollout", "restart", f"deployment/{self.name}")
        self.wait_ready(replicas)

    def delete_pod(self, pod: Host) -> None:
        """Delete a pod, and wait until its replacement is ready."""
        replicas = len(self.pods())
        self.kubectl("-n", self.namespace, "delete", "pod", pod.name)
        self.wait_ready(replicas)

    def wait_ready(self, replicas: int) -> None:
        """Wait until exactly ``replicas`` pods exist and all are ready."""
        self.kubectl.wait_rolled_out(f"deployment/{self.name}", self.namespace)
        wait_equal(
            f"{replicas} pods of {self.name}",
            lambda: [is_ready(pod) for pod in self.kubectl.pods(self.selector, self.namespace)],
            [True] * replicas,
        )


def deployment_object(name: str, replicas: int, *, nodes: Sequence[str], image: str) -> Object:
    """Return a Deployment of echo servers labeled ``app=<name>``, spread over ``nodes``."""
    labels = {"app": name}
    pod = {
        # The echo server should exit immediately on SIGTERM, but would ignore the signal if it ran
        # as PID 1. Sharing the process namespace makes the pause container PID 1 instead.
        "shareProcessNamespace": True,
        "enableServiceLinks": False,
        "tolerations": [{"key": "node-role.kubernetes.io/control-plane", "operator": "Exists"}],
        **placement(labels, nodes),
        "containers": [_echo_server(image)],
    }
    return {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": name, "namespace": NAMESPACE, "labels": {TEST_LABEL: ""}},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": labels},
            "strategy": {"rollingUpdate": {"maxUnavailable": 0, "maxSurge": 1}},
            "template": {"metadata": {"labels": labels}, "spec": pod},
        },
    }


def placement(labels: dict[str, str], nodes: Sequence[str]) -> Object:
    """Return pod spec fields that spread the pods matching ``labels`` evenly over ``nodes``."""
    spread = {
        "maxSkew": 1,
        "topologyKey": "kubernetes.io/hostname",
        "whenUnsatisfiable": "DoNotSchedule",
        "labelSelector": {"matchLabels": labels},
        "matchLabelKeys": ["pod-template-hash"],
    }
    return {"topologySpreadConstraints": [spread], "affinity": _node_affinity(nodes)}


def _node_affinity(nodes: Sequence[str]) -> Object:
    expression = {"key": "kubernetes.io/hostname", "operator": "In", "values": list(nodes)}
    selector = {"nodeSelectorTerms": [{"matchExpressions": [expression]}]}
    return {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": selector}}


def _echo_server(image: str) -> Object:
    return {
        "name": "server",
        "image": image,
        "imagePullPolicy": "IfNotPresent",
        "command": ["python", "-m", "agent.diagnostics.testbed.echo_server"],
        "args": ["--name", "$(POD_NAME)", "--port", str(PORT), "--protocol", "tcp,udp"],
        "ports": [{"containerPort": PORT}],
        # The server exits when its standard input closes.
        "stdin": True,
        "env": [{"name": "POD_NAME", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}],
        "readinessProbe": {"tcpSocket": {"port": PORT}, "periodSeconds": 1, "timeoutSeconds": 10},
        # Without a CPU request, the pod gets almost no CPU time while its node is busy.
        "resources": {"requests": {"cpu": "200m"}},
    }
