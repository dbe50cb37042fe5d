"""Run kubectl with a fixed kubeconfig."""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from e2e.framework.host import Host, by_family
from e2e.framework.shell import run, wait_for
from tests.support import programs

#: The namespace in which tests create their pods and Services.
NAMESPACE = "onenth-e2e"
SYSTEM = "kube-system"
Object = dict[str, Any]


class Kubectl:
    """The kubectl command for one cluster.

    Args:
        kubeconfig: The file whose current context selects the cluster.
    """

    def __init__(self, kubeconfig: Path) -> None:
        self.kubeconfig = kubeconfig
        self.prefix = (programs.require("kubectl"), "--kubeconfig", str(kubeconfig))

    def __call__(self, *argv: str, stdin: str = "") -> str:
        """Run kubectl and return its standard output.

        Raises:
            CommandError: kubectl failed.
        """
        return run(*self.prefix, *argv, stdin=stdin).stdout

    def get(self, *argv: str) -> Object:
        """Return the parsed JSON from ``kubectl get``: a single object or a Kubernetes List."""
        obj: Object = json.loads(self("get", *argv, "-o", "json"))
        return obj

    def items(self, *argv: str) -> list[Object]:
        """Return the items of a ``kubectl get`` list."""
        objects: list[Object] = self.get(*argv)["items"]
        return objects

    def apply(self, objects: Sequence[Object]) -> None:
        """Create or update all the objects with a single ``kubectl apply``."""
        self("apply", "-f", "-", stdin=_manifest(objects))

    def delete(self, objects: Sequence[Object]) -> None:
        """Delete objects, and wait until their pods are gone."""
        options = ("--ignore-not-found", "--cascade=foreground")
        self("delete", *options, "-f", "-", stdin=_manifest(objects))

    def wait_rolled_out(self, what: str, namespace: str = NAMESPACE) -> None:
        """Wait for a workload, such as ``deployment/coredns``, to finish rolling out."""
        self("-n", namespace, "rollout", "status", what)

    def pods(self, selector: str, namespace: str = NAMESPACE) -> list[Object]:
        """Return the pods that match a label selector, including terminating pods."""
        return self.items("-n", namespace, "pods", "-l", selector)

    def ready_pod(self, selector: str, node: str, namespace: str = NAMESPACE) -> Object:
        """Wait until a pod that matches a label selector is ready on ``node``, and return it."""
        on_node = ("-l", selector, "--field-selector", f"spec.nodeName={node}")
        pods = wait_for(
            f"a pod matching {selector} is ready on {node}",
            lambda: list(filter(is_ready, self.items("-n", namespace, "pods", *on_node))),
        )
        return pods[0]

    def host(self, pod: Object) -> Host:
        """Return a Host that runs commands in the pod with ``kubectl exec``."""
        name, namespace = pod["metadata"]["name"], pod["metadata"]["namespace"]
        return Host(
            name=name,
            ips=by_family(entry["ip"] for entry in pod["status"]["podIPs"]),
            prefix=(*self.prefix, "-n", namespace, "exec", "-i", name, "--"),
            node=pod["spec"]["nodeName"],
        )


def _manifest(objects: Sequence[Object]) -> str:
    return json.dumps({"apiVersion": "v1", "kind": "List", "items": list(objects)})


def is_ready(pod: Object) -> bool:
    """Return True if a pod is ready and not terminating."""
    conditions = {c["type"]: c["status"] for c in pod["status"].get("conditions", ())}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]


def container_id(pod: Object) -> str:
    """Return the ID of a pod's only container, without a prefix such as ``containerd://``.

    The ID changes on every restart, and is empty until the container has been created.
    """
    (status,) = pod["status"]["containerStatuses"]
    return str(status.get("containerID", "")).rpartition("/")[2]
