"""A real API server and DaemonSet controller, with simulated nodes for the proxies' pods."""

import contextlib
import json
import threading
from collections.abc import Callable
from typing import Self

from tests.support import programs
from tests.support.node_types import LINUX
from tests.support.objects import Object
from tests.support.real_api_server import RealApiServer
from tests.support.wait import until

NODES = "/api/v1/nodes"
PODS = "/api/v1/namespaces/kube-system/pods"
CONFIG_MAPS = "/api/v1/namespaces/kube-system/configmaps"
DAEMONSETS = "/apis/apps/v1/namespaces/kube-system/daemonsets"
_REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
_PROXIES = {"kube-proxy", "onenth"}
_POLL_INTERVAL_SECONDS = 0.1


class SimulatedNodes(contextlib.ExitStack):
    """A context manager that runs the DaemonSet controller, and plays the scheduler and kubelets.

    On a node that is up, a pod is bound once its host ports are free. It then becomes ready, unless
    a ConfigMap that it mounts is missing. A pod that removes onenth's rules first waits for the
    agent to stop and, in a rollback, for kube-proxy to start, as ``onenth cleanup`` does.

    Attributes:
        on_start: Called with a node's name and a pod that is about to start there. Returns the
            reason why its container can't start, such as ``CrashLoopBackOff``, or None if it can.
        down: The names of the nodes that are down.
        with_rules: The names of the nodes that have onenth's rules.
    """

    def __init__(self, api: RealApiServer) -> None:
        super().__init__()
        self.api = api
        self.on_start: Callable[[str, Object], str | None] = lambda _node, _pod: None
        self.down: set[str] = set()
        self.with_rules: set[str] = set()
        self._stopped = threading.Event()
        self._log = api.directory / "controller.log"

    def __enter__(self) -> Self:
        argv = [
            programs.require("kube-controller-manager"),
            f"--kubeconfig={self.api.kubeconfig('admin')}",
            "--controllers=daemonset-controller,garbage-collector-controller",
            "--leader-elect=false",
            "--secure-port=0",
        ]
        with self._log.open("w") as log:
            self._controller = self.enter_context(self.api.namespace.popen(argv, stderr=log))
        self.callback(self._controller.kill)
        thread = threading.Thread(target=self._run)
        thread.start()
        self.callback(thread.join)
        self.callback(self._stopped.set)
        return self

    def send(self, method: str, path: str, body: Object | None = None) -> Object:
        """Send a request, and return the response. Conflicts and missing objects aren't errors."""
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        data = json.dumps(body).encode() if body else None
        response = self.api.request(method, path, data, content_type=kind)
        assert response.status < 300 or response.status in {404, 409}, response.data
        result: Object = response.json()
        return result

    def add(self, name: str, labels: dict[str, str] = LINUX) -> None:
        self.send("POST", NODES, {"metadata": {"name": name, "labels": labels}})
        self._set_ready(f"{NODES}/{name}", "True")

    def delete(self, name: str) -> None:
        self.send("DELETE", f"{NODES}/{name}")
        self.with_rules.discard(name)
        self.down.discard(name)
        until(lambda: not self.pods(name))

    def label(self, name: str, proxy: str | None) -> None:
        """Set a node's label ``onenth.dev/proxy``, or remove it."""
        self.send("PATCH", f"{NODES}/{name}", {"metadata": {"labels": {"onenth.dev/proxy": proxy}}})

    def take_down(self, name: str) -> None:
        """Stop a node's kubelet, and mark the node and its pods as the node controller would."""
        self.down.add(name)
        self._set_ready(f"{NODES}/{name}", "Unknown")
        for pod in self.pods(name):
            self._set_ready(_path(pod), "False")

    def bring_up(self, name: str) -> None:
        self.down.remove(name)
        self._set_ready(f"{NODES}/{name}", "True")

    def labels(self) -> dict[str, str | None]:
        """Map each node's name to the value of its label ``onenth.dev/proxy``."""
        nodes = [node["metadata"] for node in self.send("GET", NODES)["items"]]
        return {node["name"]: node["labels"].get("onenth.dev/proxy") for node in nodes}

    def pods(self, node: str) -> list[Object]:
        return [pod for pod in self.send("GET", PODS)["items"] if _node(pod) == node]

    def proxies(self) -> dict[str, str]:
        """Map each node that is up to its ready proxy, or to a description of what is wrong."""
        assert self._controller.poll() is None, self._log.read_text("utf-8")
        pods = self.send("GET", PODS)["items"]
        result = {}
        for node in self.labels().keys() - self.down:
            ready = sorted(_PROXIES & {owner(p) for p in pods if _node(p) == node and _is_ready(p)})
            has_stale_rules = node in self.with_rules and ready != ["onenth"]
            result[node] = " and ".join(ready + ["stale rules"] * has_stale_rules) or "nothing"
        return result

    def _set_ready(self, path: str, status: str, **fields: object) -> None:
        conditions = [{"type": "Ready", "status": status}]
        self.send("PATCH", f"{path}/status", {"status": {"conditions": conditions, **fields}})

    def _run(self) -> None:
        while not self._stopped.wait(_POLL_INTERVAL_SECONDS):
            pods = self.send("GET", PODS)["items"]
            nodes = self.labels()
            for pod in pods:
                node = _node(pod)
                if node in self.down:
                    continue
                neighbors = [other for other in pods if other["spec"].get("nodeName") == node]
                if "deletionTimestamp" in pod["metadata"] or node not in nodes:
                    self.send("DELETE", f"{_path(pod)}?gracePeriodSeconds=0")
                elif "nodeName" not in pod["spec"]:
                    self._schedule(pod, neighbors)
                elif not _is_ready(pod) and "containerStatuses" not in pod["status"]:
                    self._start(pod, neighbors)

    def _schedule(self, pod: Object, neighbors: list[Object]) -> None:
        if not any(_host_ports(pod) & _host_ports(other) for other in neighbors):
            binding = {
                "metadata": {"name": pod["metadata"]["name"]},
                "target": {"name": _node(pod)},
            }
            self.send("POST", f"{_path(pod)}/binding", binding)
            pod["spec"]["nodeName"] = _node(pod)  # for the other pods in this pass

    def _start(self, pod: Object, neighbors: list[Object]) -> None:
        node = _node(pod)
        volumes = pod["spec"].get("volumes", ())
        for name in [volume["configMap"]["name"] for volume in volumes if "configMap" in volume]:
            if self.send("GET", f"{CONFIG_MAPS}/{name}")["kind"] != "ConfigMap":
                return

        if reason := self.on_start(node, pod):
            container = {"name": "any", "image": "", "state": {"waiting": {"reason": reason}}}
            self._set_ready(_path(pod), "False", containerStatuses=[container])
            return
        if owner(pod) == "onenth":
            self.with_rules.add(node)
        elif owner(pod) in {"onenth-rollback", "onenth-cleanup"}:
            has_agent = any(owner(other) == "onenth" for other in neighbors)
            has_kube_proxy = any(owner(p) == "kube-proxy" and _is_ready(p) for p in neighbors)
            if has_agent or (owner(pod) == "onenth-rollback" and not has_kube_proxy):
                return
            self.with_rules.discard(node)
        if node not in self.down:
            self._set_ready(_path(pod), "True")


def owner(pod: Object) -> str:
    """Return the name of a pod's DaemonSet."""
    return str(pod["metadata"]["ownerReferences"][0]["name"])


def _path(pod: Object) -> str:
    return f"{PODS}/{pod['metadata']['name']}"


def _node(pod: Object) -> str:
    """Return the node that the DaemonSet controller has created a pod for."""
    terms = pod["spec"]["affinity"]["nodeAffinity"][_REQUIRED]["nodeSelectorTerms"]
    return str(terms[0]["matchFields"][0]["values"][0])


def _is_ready(pod: Object) -> bool:
    conditions = {item["type"]: item["status"] for item in pod["status"].get("conditions", ())}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]


def _host_ports(pod: Object) -> set[int]:
    containers = pod["spec"]["containers"]
    return {port["hostPort"] for container in containers for port in container.get("ports", ())}
