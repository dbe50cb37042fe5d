"""Translate the DaemonSet in deploy/ into ``docker run`` options.

The agent gets its environment, arguments, capabilities, read-only root and mounts from the
manifests. So the tests detect a capability that is missing from the manifests.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from e2e.local.machines import Node

_HANDLED = {
    "name", "image", "imagePullPolicy", "args", "env", "envFrom", "ports", "startupProbe",
    "livenessProbe", "readinessProbe", "resources", "terminationMessagePolicy",
    "securityContext", "volumeMounts",
}  # fmt: skip
TOKEN_PATH = "/var/run/secrets/kubernetes.io/serviceaccount"  # noqa: S105  a path


def daemonset(objects: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the only DaemonSet in ``objects``."""
    (manifest,) = (obj for obj in objects if obj["kind"] == "DaemonSet")
    return manifest


def container_options(
    objects: list[dict[str, Any]],
    container: dict[str, Any],
    node: Node,
    account: Path,
    privileged: Sequence[str],
) -> list[str]:
    """Return the options of ``docker run`` for a container of the agent's pod.

    Args:
        objects: the rendered manifests.
        container: an entry of the pod's ``containers`` or ``initContainers``.
        node: where it runs.
        account: folder of this machine with the ServiceAccount's token and certificate.
        privileged: the options that make a container privileged.
    """
    spec = daemonset(objects)["spec"]["template"]["spec"]
    unknown = set(container) - _HANDLED
    if unknown:
        raise NotImplementedError(f"the DaemonSet has {unknown}, which Docker is not told of yet")
    options = [f"--env={name}={value}" for name, value in _environment(objects, container, node)]
    options += _security(container["securityContext"], privileged)
    options += _mounts(spec, container, node)
    options += ["--volume", f"{account}:{TOKEN_PATH}:ro"]
    if spec["hostNetwork"]:
        options += ["--network", f"container:{node.container}"]
    return options


def _environment(
    objects: list[dict[str, Any]], container: dict[str, Any], node: Node
) -> list[tuple[str, str]]:
    fields = {"spec.nodeName": node.name, "status.hostIP": node.ips["IPv4"]}
    env: dict[str, str] = {"KUBERNETES_SERVICE_HOST": "10.96.0.1"}
    env["KUBERNETES_SERVICE_PORT"] = "443"
    env["ONENTH_PROXY_MODE"] = node.mode
    for source in container["envFrom"]:
        name = source["configMapRef"]["name"]
        (config,) = (
            obj for obj in objects if obj["kind"] == "ConfigMap" and obj["metadata"]["name"] == name
        )
        env |= config["data"]
    for variable in container.get("env", ()):
        if "value" in variable:
            env[variable["name"]] = variable["value"]
        else:
            env[variable["name"]] = fields[variable["valueFrom"]["fieldRef"]["fieldPath"]]
    return list(env.items())


def _security(context: dict[str, Any], privileged: Sequence[str]) -> list[str]:
    if context["privileged"]:
        return [*privileged, "--read-only"] if context["readOnlyRootFilesystem"] else [*privileged]
    options = ["--user", str(context["runAsUser"])]
    options += [f"--cap-drop={name}" for name in context["capabilities"]["drop"]]
    options += [f"--cap-add={name}" for name in context["capabilities"]["add"]]
    if context["readOnlyRootFilesystem"]:
        options.append("--read-only")
    if not context["allowPrivilegeEscalation"]:
        options += ["--security-opt", "no-new-privileges"]
    return options


def _mounts(spec: dict[str, Any], container: dict[str, Any], node: Node) -> list[str]:
    hosts = {volume["name"]: volume["hostPath"]["path"] for volume in spec["volumes"]}
    options = []
    for mount in container["volumeMounts"]:
        path = hosts[mount["name"]]
        node_path = node.folder / path.lstrip("/")
        source = node_path if node_path.exists() else path
        mode = ":ro" if mount.get("readOnly") else ""
        options += ["--volume", f"{source}:{mount['mountPath']}{mode}"]
    return options
