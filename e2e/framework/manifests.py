"""Render the manifests in deploy/ for the end-to-end tests."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from tests.support.kustomize import render

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from e2e.framework.kubectl import Object

#: Resource kinds that can't be applied without the Prometheus Operator's CRDs.
_PROMETHEUS_OPERATOR_KINDS = {"PodMonitor", "PrometheusRule"}
#: The agent's sync period in seconds. It is shorter than the default of 30 so that tests spend less
#: time waiting for the agent to repair damaged rules.
SYNC_PERIOD = 10


def agent_objects(
    overlay: str, settings: Mapping[str, str], image: str, components: Sequence[str] = ()
) -> list[Object]:
    """Return the objects that deploy the agent: a kustomize overlay plus the monitoring component.

    Objects that need the Prometheus Operator are left out.

    Args:
        overlay: The name of a directory in deploy/overlays.
        settings: ``ONENTH_*`` environment variables to set in the agent's ConfigMap.
        image: The image for all of the DaemonSet's containers.
        components: The names of additional directories in deploy/components.
    """
    objects = render(f"overlays/{overlay}", "monitoring", *components)
    for obj in objects:
        if obj["kind"] == "ConfigMap" and obj["metadata"]["name"] == "onenth":
            obj["data"] |= {"ONENTH_IPTABLES_SYNC_PERIOD": f"{SYNC_PERIOD}s", **settings}
    for container in containers(objects):
        container["image"] = image
    return [obj for obj in objects if obj["kind"] not in _PROMETHEUS_OPERATOR_KINDS]


def pod_spec(objects: list[Object]) -> Object:
    """Return the pod spec of the only DaemonSet in ``objects``, which can be modified in place."""
    (daemonset,) = (obj for obj in objects if obj["kind"] == "DaemonSet")
    spec: Object = daemonset["spec"]["template"]["spec"]
    return spec


def containers(objects: list[Object]) -> list[Object]:
    """Return the init containers and regular containers of the only DaemonSet in ``objects``."""
    spec = pod_spec(objects)
    return [*spec["initContainers"], *spec["containers"]]


def alert_rules() -> dict[str, Any]:
    """Return the alerts in the format of a Prometheus rule file."""
    objects = render("base", "monitoring")
    (rule,) = (obj for obj in objects if obj["kind"] == "PrometheusRule")
    spec: dict[str, Any] = rule["spec"]
    return spec
