"""Look up pods by namespace, Service or endpoint without scanning all of them each time.

A *terminated* pod is one in the Succeeded or Failed phase. Its IP may already have been reused.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from kubectl_onenth.objects.network_policies import Party

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from kubectl_onenth.objects.pod_object import PodObject
    from kubectl_onenth.objects.service_facts import ServiceEndpoint, ServiceFacts


class PodIndex:
    """The pods that ``kubectl onenth explain`` has fetched, not necessarily from all namespaces."""

    def __init__(self) -> None:
        self._by_namespace: dict[str, dict[str, PodObject]] = {}
        self._by_name_and_ip: dict[tuple[str, str], PodObject] = {}
        self._by_ip: dict[str, PodObject] = {}
        self._by_service: dict[str, list[PodObject]] = {}

    def add(self, pods: Iterable[PodObject], namespace: str = "") -> None:
        """Add pods to the index, replacing older versions of the same pods.

        Pass the ``namespace`` that the pods were listed from, so that a namespace with no pods can
        be told apart from one that was never listed.
        """
        self._by_namespace.setdefault(namespace, {})
        for pod in pods:
            self._by_namespace.setdefault(pod.namespace, {})[pod.name] = pod
            if pod.has_terminated:
                continue
            for ip in pod.ips.values():
                self._by_name_and_ip[pod.name, ip] = pod
                if not pod.spec.host_network:
                    self._by_ip[ip] = pod

    def update_selection(self, service: ServiceFacts, pods: Sequence[PodObject]) -> None:
        """Record that the Service's selector now matches exactly ``pods``.

        Pods that no longer match stay in the index, so ``of_endpoint`` still finds them.
        """
        self.add(pods)
        self._by_service[service.name] = [pod for pod in pods if not pod.has_terminated]

    def in_namespace(self, namespace: str) -> list[PodObject]:
        """Return all known pods in a namespace, including terminated ones."""
        return list(self._by_namespace.get(namespace, {}).values())

    def is_gone(self, service: ServiceFacts, endpoint: ServiceEndpoint) -> bool:
        """Return whether an endpoint's pod is known to be deleted, terminated or at another IP."""
        is_known = service.namespace in self._by_namespace and endpoint.ip in service.pod_ips
        return is_known and self.of_endpoint(endpoint) is None

    def running(self) -> Iterator[Party]:
        """Yield an ``(IP, pod)`` pair for each IP of each pod that hadn't terminated when added."""
        for (_, ip), pod in self._by_name_and_ip.items():
            yield Party(ip, pod)

    def selected_by(self, service: ServiceFacts) -> list[PodObject] | None:
        """Return the non-terminated pods that match the Service's selector.

        Returns None if the Service has no selector, or if its namespace's pods were never listed.
        """
        if not service.selector or service.namespace not in self._by_namespace:
            return None
        if service.name not in self._by_service:
            matching = filter(service.selects, self.in_namespace(service.namespace))
            self._by_service[service.name] = [pod for pod in matching if not pod.has_terminated]
        return self._by_service[service.name]

    def of_endpoint(self, endpoint: ServiceEndpoint) -> PodObject | None:
        """Return the pod behind an endpoint, or None if it is unknown.

        A hostNetwork pod shares its node's IP, so it is found only if the endpoint names it.
        """
        if endpoint.pod:
            return self._by_name_and_ip.get((endpoint.pod, endpoint.ip))
        return self._by_ip.get(endpoint.ip)
