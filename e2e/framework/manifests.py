"""Render the manifests in deploy/ for the end-to-end tests."""

from collections.abc import Mapping
from typing import Any

from e2e.framework.agents import METRICS_PORT
from e2e.framework.kubectl import Object
from tests.support.deploy import helm
from tests.support.deploy.kustomize import render

#: The agent's sync period in seconds. It is shorter than the default of 30 so that tests spend less
#: time waiting for the agent to repair damaged rules.
SYNC_PERIOD = 10


def agent_objects(overlay: str, settings: Mapping[str, str], image: str) -> list[Object]:
    """Return the objects that deploy the agent, with its metrics exposed on the node's IPs.

    External IPs are allowed, as the upstream conformance tests require.

    Args:
        overlay: The name of a directory in deploy/overlays.
        settings: ``ONENTH_*`` environment variables, which override the overlay's.
        image: The image for all of the DaemonSet's containers.
    """
    objects = render(f"overlays/{overlay}")
    variables = {
        "ONENTH_IPTABLES_SYNC_PERIOD": f"{SYNC_PERIOD}s",
        "ONENTH_METRICS_BIND_ADDRESS": f"0.0.0.0:{METRICS_PORT}",
        "ONENTH_ALLOWED_EXTERNAL_IPS": "all",
        **settings,
    }
    for container in containers(objects):
        container["image"] = image
        kept = [item for item in container["env"] if item["name"] not in variables]
        container["env"] = kept + [{"name": key, "value": text} for key, text in variables.items()]
    (agent,) = pod_spec(objects)["containers"]
    agent["ports"].append({"name": "metrics", "containerPort": METRICS_PORT})
    return objects


def pod_spec(objects: list[Object]) -> Object:
    """Return the pod spec of the only DaemonSet in ``objects``, which can be modified in place."""
    (daemonset,) = (obj for obj in objects if obj["kind"] == "DaemonSet")
    spec: Object = daemonset["spec"]["template"]["spec"]
    return spec


def containers(objects: list[Object]) -> list[Object]:
    """Return the init containers and regular containers of the only DaemonSet in ``objects``."""
    spec = pod_spec(objects)
    return [*spec.get("initContainers", ()), *spec["containers"]]


def alert_rules() -> dict[str, Any]:
    """Return the alerts in the format of a Prometheus rule file."""
    rule = helm.objects("monitoring: {enabled: true}")["PrometheusRule/onenth"]
    spec: dict[str, Any] = rule["spec"]
    return spec
