"""Read the objects that decide whether a client can resolve a Service's DNS name."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from agent.cluster.objects import key_of
from agent.diagnostics.target import Destination, DestinationKind, parse_service_name
from agent.errors import InspectionError
from agent.state.addresses import is_loopback
from agent.state.model import Family
from kubectl_onenth.explain.facts import CheckedPort, DnsFacts
from kubectl_onenth.objects.dns import (
    DNS_LABEL,
    DNS_SERVICE,
    KubeletDns,
    configured_dns_servers,
    full_name,
    is_dns_name,
    short_name,
    uses_node_resolver,
)
from kubectl_onenth.objects.pod_object import ips_by_family

if TYPE_CHECKING:
    from collections.abc import Callable

    from agent.diagnostics.target import ExplainTarget
    from kubectl_onenth.api.cluster_client import ClusterClient
    from kubectl_onenth.explain.facts import Client
    from kubectl_onenth.objects.service_facts import ServiceFacts

#: Maximum number of hops to follow in a chain of ExternalName Services.
_MAX_EXTERNAL_NAME_HOPS = 4
_DNS_PORT = 53


class DnsReader:
    """Reads the DNS facts for one target.

    Args:
        api: Reads the objects.
        kubelet: Returns a client node's DNS settings. It is slow, so it's called only if needed.
        caveats: Receives a sentence for each assumption.
    """

    def __init__(
        self, api: ClusterClient, kubelet: Callable[[], KubeletDns], caveats: list[str]
    ) -> None:
        self._api = api
        self._kubelet = kubelet
        self._caveats = caveats

    def follow_external_names(
        self, target: ExplainTarget, service: ServiceFacts | None
    ) -> tuple[ExplainTarget, ServiceFacts | None]:
        """Follow ExternalNames within the cluster, and return the final target and Service.

        The Service is None if the chain leads to one that doesn't exist.
        """
        for _ in range(_MAX_EXTERNAL_NAME_HOPS):
            if service is None:
                break
            name, domain = parse_service_name(service.external_name, service.namespace)
            if not domain or domain != self._kubelet().domain:
                break
            if not self._kubelet().cluster_domain:
                self._caveats.append(f"The result assumes that the cluster domain is {domain}.")
            target = replace(target, text=target.text.replace(target.service, name), service=name)
            service = self._api.service_facts(name)
        return target, service

    def read(
        self,
        target: ExplainTarget,
        service: ServiceFacts,
        client: Client,
        final: ServiceFacts | None,
    ) -> DnsFacts:
        """Return the facts for the Service that the user named, which leads to ``final``."""
        pod = client.pod
        dns_service = self._find_dns_service()
        is_down = dns_service is not None and not dns_service.ready_addresses
        needs_kubelet = pod or is_down or target.domain or service.external_name
        kubelet = self._kubelet() if needs_kubelet else KubeletDns()
        if target.domain and not kubelet.cluster_domain:
            self._caveats.append("The cluster domain was not checked: no access to the kubelet.")

        configured = configured_dns_servers(pod, kubelet)
        servers = ips_by_family(configured or (dns_service.cluster_ips if dns_service else ()))
        server = next((ip for family, ip in servers.items() if not pod or family in pod.ips), "")
        port = _udp_port(dns_service, Family.of(server)) if dns_service else None

        destination = None
        name = ""
        if pod and not uses_node_resolver(pod):
            destination = self._destination(server, port, is_assumed=not configured)
            name = full_name(service.name, kubelet.domain) if destination else ""
            if pod.namespace != service.namespace:
                text = f"From namespace {pod.namespace}, use the name {short_name(service.name)}."
                self._caveats.append(text)
        if final and final.external_name:
            name = final.external_name
        return DnsFacts(
            target=target,
            service=service,
            kubelet=kubelet,
            port=port,
            server=server,
            is_server_assumed=not configured,
            destination=destination,
            name=name if server and is_dns_name(name) else "",
        )

    def _destination(
        self, server: str, port: CheckedPort | None, *, is_assumed: bool
    ) -> Destination | None:
        """Return where the client pod sends its queries, or None if that can't be checked."""
        if not server or is_loopback(server):
            self._caveats.append("DNS was not checked: no usable server was found outside the pod.")
            return None
        if is_assumed:
            self._caveats.append(f"The result assumes that the pod's DNS server is {server}.")
        address = Family.of(server), server, _DNS_PORT, "udp"
        if port and server in port.service.cluster_ips:
            return Destination(DestinationKind.CLUSTER_IP, *address, port.name)
        return Destination(DestinationKind.DIRECT, *address)

    def _find_dns_service(self) -> ServiceFacts | None:
        """Return the cluster DNS Service, or None if it doesn't exist or can't be read."""
        if service := self._optional_service(DNS_SERVICE):
            return service
        try:
            candidates = self._api.services("kube-system", label_selector=DNS_LABEL)
        except InspectionError:
            return None
        for candidate in candidates:
            if any(port.port == _DNS_PORT for port in candidate.spec.ports or ()):
                return self._optional_service(str(key_of(candidate)))
        return None

    def _optional_service(self, name: str) -> ServiceFacts | None:
        """Return the Service ``namespace/name``, or None if it doesn't exist or can't be read.

        Errors are ignored because the user may only have access to the target's namespace.
        """
        try:
            return self._api.service_facts(name)
        except InspectionError:
            return None


def _udp_port(service: ServiceFacts, family: Family) -> CheckedPort | None:
    """Return UDP port 53 of the DNS Service, in the given IP family if it has that one."""
    families = [family] if family in service.families else service.families
    for spec in service.port_specs:
        if (spec.port, spec.protocol) == (_DNS_PORT, "UDP") and families:
            return CheckedPort(service, spec, families[0], service.endpoints(spec, families[0]))
    return None
