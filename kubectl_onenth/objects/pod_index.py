"""Look up pods by namespace, Service or endpoint without scanning all of them each time.

A *terminated* pod is one in the Succeeded or Failed phase. Its IP may already have been reused.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable

    from kubectl_onenth.objects.pod_object import PodObject
    from kubectl_onenth.objects.service_facts import ServiceEndpoint, ServiceFacts


class PodIndex:
    """The pods that ``kubectl onenth explain`` has fetched, not necessarily from all namespaces."""

    def __init__(self) -> None:
        self._by_namespace: dict[str, dict[str, PodObject]] = {}
        self._by_name_and_ip: dict[tuple[str, str], PodObject] = {}
        self._by_ip: dict[str, PodObject] = {}
        self._by_service: dict[str, list[PodObject]] = {}

    def add(self, pods: Iterable[PodObject], namespace: str) -> None:
        """Add the pods that were listed from a namespace."""
        self._by_namespace.setdefault(namespace, {})
        for pod in pods:
            self._by_namespace.setdefault(pod.namespace, {})[pod.name] = pod
            if pod.has_terminated:
                continue
            for ip in pod.ips.values():
                self._by_name_and_ip[pod.name, ip] = pod
                if not pod.spec.host_network:
                    self._by_ip[ip] = pod

    def in_namespace(self, namespace: str) -> list[PodObject]:
        """Return all known pods in a namespace, including terminated ones."""
        return list(self._by_namespace.get(namespace, {}).values())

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
