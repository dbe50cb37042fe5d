"""Run kubectl with a fixed kubeconfig."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from e2e.framework.shell import run, wait_for

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

#: The namespace of the test objects.
NAMESPACE = "onenth-e2e"
SYSTEM = "kube-system"
Object = dict[str, Any]


class Kubectl:
    """The kubectl command for one cluster.

    Args:
        kubeconfig: the file whose current context selects the cluster.
    """

    def __init__(self, kubeconfig: Path) -> None:
        self.prefix = ("kubectl", "--kubeconfig", str(kubeconfig))

    def __call__(self, *argv: str, stdin: str = "", timeout: float = 120.0) -> str:
        """Run kubectl and return its standard output.

        Raises:
            CommandError: kubectl failed.
        """
        return run(*self.prefix, *argv, stdin=stdin, timeout=timeout).stdout

    def get(self, *argv: str) -> Object:
        """Return the decoded output of ``kubectl get``: an object or a list."""
        obj: Object = json.loads(self("get", *argv, "-o", "json"))
        return obj

    def items(self, *argv: str) -> list[Object]:
        """Return the items of a ``kubectl get`` list."""
        objects: list[Object] = self.get(*argv)["items"]
        return objects

    def apply(self, objects: Sequence[Object]) -> None:
        """Create or change objects."""
        manifest = {"apiVersion": "v1", "kind": "List", "items": list(objects)}
        self("apply", "-f", "-", stdin=json.dumps(manifest))

    def delete(self, kind: str, name: str, namespace: str = NAMESPACE) -> None:
        """Delete an object and its dependents, and wait for the deletion."""
        self(
            "-n", namespace, "delete", kind, name, "--ignore-not-found", "--cascade=foreground",
            "--timeout=120s", timeout=150,
        )  # fmt: skip

    def rolled_out(self, what: str, namespace: str = NAMESPACE, timeout: int = 240) -> None:
        """Wait until the rollout of a Deployment or DaemonSet is complete."""
        self(
            "-n", namespace, "rollout", "status", what, f"--timeout={timeout}s",
            timeout=timeout + 30,
        )  # fmt: skip

    def pods(self, selector: str, namespace: str = NAMESPACE) -> list[Object]:
        """Return the pods that match a label selector, including terminating pods."""
        return self.items("-n", namespace, "pods", "-l", selector)

    def wait_gone(self, selector: str, namespace: str) -> None:
        """Wait until no pod has the label."""
        wait_for(
            f"no pod {selector}",
            lambda: self.pods(selector, namespace),
            accept=lambda pods: not pods,
            timeout=120,
            interval=0.5,
        )


def is_ready(pod: Object) -> bool:
    """Return True if a pod is ready and not terminating."""
    conditions = {c["type"]: c["status"] for c in pod["status"].get("conditions", ())}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]


def started(pod: Object) -> str:
    """Return the latest start time of a pod's containers, as a sortable RFC 3339 string."""
    statuses = pod["status"].get("containerStatuses", ())
    return max((s["state"].get("running", {}).get("startedAt", "") for s in statuses), default="")
