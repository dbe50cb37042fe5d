"""Explain why a pod is not ready, based on its conditions and container statuses."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from kubectl_onenth.objects.pod_object import ContainerStatus, PodObject, ReadinessProbe


def why_not_ready(pod: PodObject) -> str:
    """Return why a pod can't be a ready endpoint, such as "terminating", or "" if it can."""
    if pod.metadata.deletion_timestamp:
        return "terminating"
    conditions = pod.status.conditions or ()
    unmet = {condition.type: condition for condition in conditions if condition.status != "True"}
    if scheduled := unmet.get("PodScheduled"):
        return f"not scheduled: {scheduled.message or scheduled.reason}"
    if status := unready_container(pod):
        return _describe_container_state(pod, status)
    if ready := unmet.get("Ready"):
        return f"the Ready condition is {ready.status}. {ready.message or ready.reason}".strip(". ")
    return "" if pod.ips else "no IP address yet"


def unready_container(pod: PodObject) -> ContainerStatus | None:
    """Return the first unready container's status, starting with init containers, or None."""
    for status in pod.container_statuses:
        if not status.ready:
            return status
    return None


def readiness_probe(pod: PodObject, status: ContainerStatus) -> ReadinessProbe | None:
    """Return the readiness probe of the container that ``status`` describes, if it has one."""
    container = pod.container(status.name)
    return container.readiness_probe if container else None


def _describe_container_state(pod: PodObject, status: ContainerStatus) -> str:
    states = status.state or {}
    exited = states.get("terminated") or (status.last_state or {}).get("terminated")
    waiting = states.get("waiting")
    if exited and "running" not in states:
        reason = f" ({waiting.reason})" if waiting else ""
        return (
            f"container {status.name} exited with code {exited.exit_code}, {exited.reason}{reason}"
        )
    if waiting:
        return f"container {status.name} is waiting: {waiting.reason}"
    probe = readiness_probe(pod, status)
    if probe and status.started is not False:
        return f"the readiness probe of container {status.name} ({probe}) is failing"
    return f"container {status.name} is running but has not finished starting"
