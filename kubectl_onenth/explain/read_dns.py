"""Read the objects that decide whether a client can resolve a Service's DNS name."""

import contextlib
from typing import TYPE_CHECKING

from agent.addresses import Family, is_loopback
from agent.diagnostics.target import Destination, DestinationKind, ExplainTarget
from agent.errors import InspectionError
from agent.proxy.cluster.objects import key_of
from kubectl_onenth.explain.facts import CheckedPort, Client, DnsFacts
from kubectl_onenth.objects import dns
from kubectl_onenth.objects.pod_object import ips_by_family
from kubectl_onenth.objects.service_facts import ServiceFacts

if TYPE_CHECKING:
    from kubectl_onenth.api.cluster_client import ClusterClient

_DNS_PORT = 53


def read_dns(
    api: ClusterClient,
    service: ServiceFacts,
    target: ExplainTarget,
    client: Client,
    *,
    node: str,
    caveats: list[str],
) -> DnsFacts:
    """Return the facts for the Service that the user named, and add a caveat per assumption.

    ``node`` is the one whose kubelet to ask. That is slow, so it's only done if the answer matters.
    """
    pod = client.pod
    dns_service = _find_dns_service(api)
    is_down = dns_service is not None and not dns_service.ready_addresses
    needs_kubelet = pod or is_down or service.external_name or target.domain
    kubelet = api.kubelet_dns(node) if needs_kubelet else dns.KubeletDns()
    if target.domain and not kubelet.cluster_domain:
        caveats.append("The cluster domain was not checked: no access to the kubelet.")

    configured = dns.configured_dns_servers(pod, kubelet)
    servers = ips_by_family(configured or (dns_service.cluster_ips if dns_service else ()))
    server = next((ip for family, ip in servers.items() if not pod or family in pod.ips), "")
    port = _udp_port(dns_service, Family.of(server)) if dns_service else None

    destination = None
    if pod and not dns.uses_node_resolver(pod):
        if not server or is_loopback(server):
            caveats.append("DNS was not checked: no usable server was found outside the pod.")
        else:
            destination = _destination(server, port)
        if destination and not configured:
            caveats.append(f"The result assumes that the pod's DNS server is {server}.")
        if pod.namespace != service.namespace:
            name = dns.short_name(service.name)
            caveats.append(f"From namespace {pod.namespace}, use the name {name}.")

    name = dns.full_name(service.name, kubelet.domain) if destination else ""
    name = service.external_name or name
    return DnsFacts(
        kubelet=kubelet,
        port=port,
        server=server,
        is_server_assumed=not configured,
        destination=destination,
        name=name if server and dns.is_dns_name(name) else "",
    )


def _destination(server: str, port: CheckedPort | None) -> Destination:
    address = Family.of(server), server, _DNS_PORT, "udp"
    if port and server in port.service.cluster_ips:
        return Destination(DestinationKind.CLUSTER_IP, *address, port.name)
    return Destination(DestinationKind.DIRECT, *address)


def _find_dns_service(api: ClusterClient) -> ServiceFacts | None:
    """Return the cluster DNS Service, or None if it doesn't exist or the user may not read it."""
    with contextlib.suppress(InspectionError):
        if service := api.service_facts(dns.DNS_SERVICE):
            return service
        for candidate in api.services("kube-system", label_selector=dns.DNS_LABEL):
            if any(port.port == _DNS_PORT for port in candidate.spec.ports or ()):
                return api.service_facts(str(key_of(candidate)))
    return None


def _udp_port(service: ServiceFacts, family: Family) -> CheckedPort | None:
    """Return UDP port 53 of the DNS Service, in the given IP family if it has that one."""
    families = [family] if family in service.families else service.families
    for spec in service.port_specs:
        if (spec.port, spec.protocol) == (_DNS_PORT, "UDP") and families:
            return CheckedPort(service, spec, families[0], service.endpoints(spec, families[0]))
    return None
