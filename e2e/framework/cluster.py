"""The cluster for the end-to-end tests, in which onenth's agent is the only Service proxy.

Each node runs a *toolbox*: a privileged pod with hostNetwork and hostPID, through which tests read
the node's rules and kill its processes. The toolbox and the test pods reuse the agent's image, so
no other image has to be pulled.
"""

import contextlib
import dataclasses
import functools
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from e2e.framework.agents import SELECTOR, Agents
from e2e.framework.host import Family, Host
from e2e.framework.kubectl import NAMESPACE, SYSTEM, Kubectl, Object, container_id, is_ready
from e2e.framework.shell import run, wait_for
from e2e.framework.workloads import TEST_LABEL, Workload, deployment_object

CONTROL_PLANE = "node-role.kubernetes.io/control-plane"
_API_SERVER_MANIFEST = "/etc/kubernetes/manifests/kube-apiserver.yaml"


class Cluster:
    """A cluster under test.

    This class is used directly for an existing cluster (``--provider external``). The kind and
    minikube subclasses override provider-specific methods, such as ``create`` and ``reboot``.

    Args:
        kubeconfig: A kubeconfig file with administrator credentials.
        agent_objects: The agent's manifests.
        image: The name of the agent's image on the nodes. Upgrade tests also need an image with
            ``-next`` appended to this name.

    Attributes:
        nodes: The workers, followed by the control plane nodes. Commands sent to a node run in its
            toolbox pod. Empty until ``set_up`` has run.
    """

    def __init__(self, kubeconfig: Path, agent_objects: list[Object], image: str) -> None:
        self.kubectl = Kubectl(kubeconfig)
        self.agents = Agents(self.kubectl, agent_objects)
        self.image = image
        self.nodes: list[Host] = []

    def set_up(self) -> None:
        """Create the cluster, deploy the agent and the toolbox, and wait until they are ready."""
        self.create()
        # Deploy the agent first, because a CNI plugin may need the API server's Service.
        self.agents.deploy()
        self.kubectl("wait", "--for=condition=Ready", "nodes", "--all", "--timeout=-1s")
        self.kubectl.apply([_namespace(), _toolbox_daemonset(self.image)])
        self.kubectl.wait_rolled_out("deployment/coredns", SYSTEM)
        nodes = self.kubectl.items("nodes")
        nodes.sort(key=lambda node: CONTROL_PLANE in node["metadata"]["labels"])
        self.nodes = [self._toolbox(node["metadata"]["name"]) for node in nodes]

    def _toolbox(self, node: str) -> Host:
        pod = self.kubectl.ready_pod("app=toolbox", node)
        return dataclasses.replace(self.kubectl.host(pod), name=node)

    @property
    def families(self) -> list[Family]:
        """The cluster's IP families, primary family first."""
        return list(self.nodes[0].ips)

    @functools.cached_property
    def outside(self) -> Host:
        """The machine running the tests, for use as an external client.

        Its IPs are the source addresses that it uses to reach the nodes.
        """
        ips = {}
        for family, ip in self.nodes[0].ips.items():
            tokens = run("ip", "route", "get", ip).stdout.split()
            ips[family] = tokens[tokens.index("src") + 1]
        return Host("this machine", ips, python=sys.executable)

    def workload(
        self, name: str, replicas: int, nodes: Sequence[Host], image: str = ""
    ) -> Workload:
        """Start echo servers, spread over ``nodes``, and wait until they are ready.

        ``image`` must be based on the agent's, which is the default.
        """
        names = [node.name for node in nodes]
        deployment = deployment_object(name, replicas, nodes=names, image=image or self.image)
        self.kubectl.apply([deployment])
        workload = Workload(self.kubectl, name, f"app={name}")
        workload.wait_ready(replicas)
        return workload

    def kill(self, pod: Host) -> None:
        """Send SIGKILL to a test pod's container, and wait until it has restarted and is ready."""
        (node,) = (node for node in self.nodes if node.name == pod.node)
        read_pod = functools.partial(self.kubectl.get, "-n", NAMESPACE, "pod", pod.name)
        killed = container_id(read_pod())
        node.kill_container(killed)
        wait_for(
            f"a new server in {pod.name}",
            read_pod,
            accept=lambda now: is_ready(now) and container_id(now) != killed,
        )

    def wait_node(self, node: Host, *, ready: str) -> None:
        """Wait until a node's Ready condition has the given status: True, False or Unknown."""
        self.kubectl("wait", f"--for=condition=Ready={ready}", "node", node.name, "--timeout=-1s")

    def delete_test_objects(self) -> None:
        """Delete the Deployments and Services that tests created."""
        selection = ("deployments,services", "--all-namespaces", "-l", TEST_LABEL)
        self.kubectl("delete", *selection, "--cascade=foreground")

    @contextlib.contextmanager
    def api_server_stopped(self) -> Iterator[None]:
        """Stop kube-apiserver during the ``with`` block, by moving its static pod's manifest."""
        prefix = self.node_command(self.nodes[-1].name)
        backup = "/root/kube-apiserver.yaml"
        run(*prefix, "mv", _API_SERVER_MANIFEST, backup)
        try:
            # Poll /version, because /readyz starts failing early in the shutdown, while the API
            # server is still serving requests.
            wait_for("the API server has stopped", lambda: not self._api_responds("/version"))
            yield
        finally:
            run(*prefix, "mv", backup, _API_SERVER_MANIFEST)
            wait_for("the API server is ready", lambda: self._api_responds("/readyz"))

    def _api_responds(self, path: str) -> bool:
        argv = (*self.kubectl.prefix, "get", "--raw", path, "--request-timeout=20s")
        return run(*argv, check=False).returncode == 0

    def without_api_server(self, pod: Host) -> Host:
        """Return a copy of a test pod's Host that works while the API server is down.

        It runs commands through the node's container runtime instead of ``kubectl exec``.
        """
        container = container_id(self.kubectl.get("-n", NAMESPACE, "pod", pod.name))
        prefix = (*self.node_command(pod.node), *self.container_command(container))
        return dataclasses.replace(pod, prefix=prefix)

    def restart_node(self, node: Host) -> None:
        """Reboot a node, and wait until its agent, toolbox and test pods are ready again."""
        old_containers = set(self._containers_on(node).values())
        self.reboot(node.name)
        # Pods keep a stale Ready condition for a while, so also wait for new container IDs.
        wait_for(
            f"the pods of {node.name} have restarted",
            lambda: self._containers_on(node),
            accept=lambda now: not set(now.values()) & {None, *old_containers},
        )

    def _containers_on(self, node: Host) -> dict[str, str | None]:
        """Map each agent, toolbox and test pod on a node to its container ID (None if unready)."""
        on_node = ("pods", "--field-selector", f"spec.nodeName={node.name}")
        pods = [
            *self.kubectl.items("-n", NAMESPACE, *on_node),
            *self.kubectl.items("-n", SYSTEM, "-l", SELECTOR, *on_node),
        ]
        return {
            pod["metadata"]["name"]: container_id(pod) if is_ready(pod) else None for pod in pods
        }

    def create(self) -> None:
        """Create the cluster without kube-proxy and load the agent's images. A no-op by default."""

    def delete(self) -> None:
        """Delete the test namespace. The agent stays, because the cluster has no other proxy."""
        self.kubectl("delete", "namespace", NAMESPACE, "--ignore-not-found")

    def export_logs(self, directory: Path) -> None:
        """Save the nodes' logs in ``directory``. A no-op unless the provider can access them."""

    def node_command(self, node: str) -> tuple[str, ...]:
        """Return an argv prefix that runs a command on a node without using the API server.

        Skips the test unless the provider overrides this method.
        """
        pytest.skip(f"cannot reach {node} without the API server")

    def container_command(self, container: str) -> tuple[str, ...]:
        """Return an argv prefix that, on a node, runs a command in the container with this ID."""
        return ("crictl", "exec", "-i", container)

    def reboot(self, node: str) -> None:
        """Stop and start a node. Skips the test unless the provider overrides this method."""
        pytest.skip(f"cannot restart {node}")


def _namespace() -> Object:
    """Return the test Namespace, labeled so that Pod Security allows the privileged toolbox."""
    labels = {"pod-security.kubernetes.io/enforce": "privileged"}
    metadata = {"name": NAMESPACE, "labels": labels}
    return {"apiVersion": "v1", "kind": "Namespace", "metadata": metadata}


def _toolbox_daemonset(image: str) -> Object:
    labels = {"app": "toolbox"}
    container = {
        "name": "toolbox",
        "image": image,
        "imagePullPolicy": "IfNotPresent",
        "command": ["sleep", "infinity"],
        "securityContext": {"privileged": True},
        "resources": {"requests": {"cpu": "50m"}},
        "volumeMounts": [{"name": "xtables-lock", "mountPath": "/run/xtables.lock"}],
    }
    lock = {"path": "/run/xtables.lock", "type": "FileOrCreate"}
    pod = {
        "hostNetwork": True,
        "hostPID": True,
        "dnsPolicy": "Default",
        "terminationGracePeriodSeconds": 0,
        "tolerations": [{"operator": "Exists"}],
        "containers": [container],
        "volumes": [{"name": "xtables-lock", "hostPath": lock}],
    }
    return {
        "apiVersion": "apps/v1",
        "kind": "DaemonSet",
        "metadata": {"name": "toolbox", "namespace": NAMESPACE},
        "spec": {
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": pod},
        },
    }
