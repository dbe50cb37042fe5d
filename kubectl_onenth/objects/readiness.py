"""Explain why a pod is not ready, based on its conditions, container statuses and Events."""

from collections.abc import Iterable

from agent.proxy.cluster.objects import Struct
from agent.text import group_by
from kubectl_onenth.objects.pod_object import ContainerStatus, PodObject

#: Events that add nothing to the pod's status, or that are out of date once it has a node.
_UNHELPFUL_REASONS = {"BackOff", "FailedScheduling"}


class _InvolvedObject(Struct, frozen=True):
    uid: str = ""


class _Series(Struct, frozen=True):
    last_observed_time: str | None = None


class EventObject(Struct, frozen=True):
    """The fields of a core/v1 Event that the plugin reads."""

    involved_object: _InvolvedObject = _InvolvedObject()
    type: str = ""
    reason: str = ""
    message: str = ""
    last_timestamp: str | None = None
    event_time: str | None = None
    series: _Series | None = None

    @property
    def time(self) -> str:
        """When it last occurred, in RFC 3339 format. Which field says so depends on the writer."""
        observed = self.series.last_observed_time if self.series else None
        return observed or self.last_timestamp or self.event_time or ""


def why_not_ready(pod: PodObject) -> str:
    """Return why a pod can't be a ready endpoint, such as "terminating", or "" if it can."""
    if pod.metadata.deletion_timestamp:
        return "terminating"
    conditions = pod.status.conditions or ()
    unmet = {condition.type: condition for condition in conditions if condition.status != "True"}
    if scheduled := unmet.get("PodScheduled"):
        return f"not scheduled: {scheduled.message or scheduled.reason}"
    if status := unready_container(pod):
        return _describe_container_state(status, is_init=pod.container(status.name) is None)
    if ready := unmet.get("Ready"):
        return f"the Ready condition is {ready.status}. {ready.message or ready.reason}".strip(". ")
    return "" if pod.ips else "no IP address yet"


def pods_by_state(pods: Iterable[PodObject]) -> dict[str, list[PodObject]]:
    """Group pods by why they aren't ready, with the largest group first."""
    groups = group_by(pods, why_not_ready)
    return dict(sorted(groups.items(), key=lambda item: -len(item[1])))


def unready_container(pod: PodObject) -> ContainerStatus | None:
    """Return the first unready container's status, starting with init containers, or None."""
    for status in pod.container_statuses:
        if not status.ready:
            return status
    return None


def quoted_cause(pod: PodObject, events: Iterable[EventObject]) -> str:
    """Return what Kubernetes says about why a pod's container isn't ready, or "" if nothing.

    That is the message in the container's status or, failing that, the latest Warning Event's.
    """
    status = unready_container(pod)
    if status is None:
        return ""
    states = status.state or {}
    if "running" not in states:
        exited = states.get("terminated") or (status.last_state or {}).get("terminated")
        # After an exit, the waiting state only says that the restart is delayed.
        if (details := exited or states.get("waiting")) and details.message:
            return details.message

    warnings = (
        event
        for event in events
        if (event.type, event.involved_object.uid) == ("Warning", pod.metadata.uid)
        and event.reason not in _UNHELPFUL_REASONS
    )
    return max(warnings, key=lambda event: event.time, default=EventObject()).message


def _describe_container_state(status: ContainerStatus, *, is_init: bool) -> str:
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
    if status.started is not False and not is_init:
        return f"the readiness probe of container {status.name} is failing"
    return f"container {status.name} is running but has not finished starting"
