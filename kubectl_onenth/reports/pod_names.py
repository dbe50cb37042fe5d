"""Find the pods that had the IPs of a failure's clients and endpoints at the time."""

import contextlib
from collections.abc import Callable, Sequence

from agent.errors import InspectionError
from agent.report.status.document import FailingService
from kubectl_onenth.objects.pod_object import PodObject
from kubectl_onenth.reports.responses import parse_time

#: The pods of up to this many nodes are listed, and those of as many namespaces.
_MAX_LOOKUPS = 10
#: A node may count a failure this long after it happened.
_COUNTING_DELAY_SECONDS = 10


class PodNames:
    """Looks up pods by IP. ``list_pods`` is ``ClusterClient.pods``.

    We list a node's or a namespace's pods, because the API server has an index for those, whereas
    it would go through all pods to find an IP. Pods that can't be listed remain unknown.
    """

    def __init__(self, list_pods: Callable[..., Sequence[PodObject]]) -> None:
        self._list_pods = list_pods
        self._nodes: set[str] = set()
        self._namespaces: set[str] = set()
        self._owners: dict[str, dict[str, PodObject]] = {}  # by IP, then by ``namespace/name``

    def client(self, ip: str, node: str, failure: FailingService) -> PodObject | None:
        """Return the pod that is behind one of the clients that ``node`` reports."""
        self._list_node(node)
        return self._owner(ip, failure, is_latest=ip == failure.clients[0])

    def endpoint(self, ip: str, failure: FailingService) -> PodObject | None:
        """Return the pod that is behind one of a failure's silent endpoints."""
        namespace = failure.service.partition("/")[0]
        if ip not in self._owners and namespace.replace("-", "").isalnum():
            self._list(self._namespaces, namespace, namespace)
        pod = self._owner(ip, failure, is_latest=ip == failure.endpoints[0])
        if pod and len(self._namespaces) >= _MAX_LOOKUPS:  # the others may be on the same node
            self._list_node(pod.spec.node_name)
        return pod

    def _list_node(self, node: str) -> None:
        self._list(self._nodes, node, "", field_selector=f"spec.nodeName={node}")

    def _list(self, listed: set[str], key: str, namespace: str, **selectors: str) -> None:
        if key in listed or len(listed) >= _MAX_LOOKUPS:
            return
        listed.add(key)
        with contextlib.suppress(InspectionError):
            for pod in self._list_pods(namespace, **selectors):
                for ip in () if pod.spec.host_network else pod.ips.values():
                    self._owners.setdefault(ip, {})[name_or_ip(pod, ip)] = pod

    def _owner(self, ip: str, failure: FailingService, *, is_latest: bool) -> PodObject | None:
        """Return the pod that had an IP when it failed, or None if that is uncertain.

        A finished pod still lists its IP, which may have gone to a newer pod. Only a failure's
        latest IP is known to have failed at its end. The others did at any time since it began.
        """
        began = parse_time(failure.since) or 0
        ended = parse_time(failure.until) or began + failure.age - failure.idle
        owners = [pod for pod in self._owners.get(ip, {}).values() if _created(pod) <= ended]
        if not owners:
            return None
        newest = max(owners, key=_created)
        if _has_finished_before(newest, began - _COUNTING_DELAY_SECONDS):
            return None  # the IP went to a pod that has since been deleted
        earliest = ended if is_latest else began
        if len(owners) > 1:
            earliest -= _COUNTING_DELAY_SECONDS
        return newest if _created(newest) <= earliest else None


def name_or_ip(pod: PodObject | None, ip: str) -> str:
    """Return a pod's ``namespace/name``, or the IP if its pod is unknown."""
    return f"{pod.namespace}/{pod.name}" if pod else ip


def _created(pod: PodObject) -> float:
    return parse_time(pod.metadata.creation_timestamp or "") or 0


def _has_finished_before(pod: PodObject, time: float) -> bool:
    states = (state for each in pod.container_statuses for state in (each.state or {}).values())
    ends = [end for state in states if (end := parse_time(state.finished_at or ""))]
    return pod.has_terminated and max(ends, default=time) < time
