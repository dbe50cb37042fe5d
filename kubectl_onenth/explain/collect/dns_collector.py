"""Collect the facts that show whether a client can resolve a Service's DNS name.

This is part of ``kubectl onenth explain``. The *target* is what the user asked about. A *path* is a
``Facts`` object that describes how the client reaches the target or a DNS server.
"""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING

from msgspec.structs import replace

from agent.cluster.objects import key_of
from agent.diagnostics.checks.connections import CONNECT_TIMEOUT_SECONDS, MAX_ENDPOINTS, Connection
from agent.diagnostics.checks.explain_target import ExplainTarget, parse_service_name, parse_target
from agent.errors import InspectionError
from agent.state.addresses import bracketed, can_be_endpoint, is_loopback, parse_ip
from kubectl_onenth.explain.collect.snapshots import take_snapshot
from kubectl_onenth.explain.collect.tracing import explain_arguments
from kubectl_onenth.explain.facts.dns_names import (
    DNS_LABEL,
    DNS_SERVICE,
    configured_dns_servers,
    full_name,
    is_dns_name,
    short_name,
    uses_node_resolver,
)
from kubectl_onenth.explain.facts.model import DnsFacts, Facts, Lookup
from kubectl_onenth.explain.facts.node_traces import connections_of, decode_traces
from kubectl_onenth.objects.nodes import NodeCommand
from kubectl_onenth.objects.pod_object import ips_by_family

if TYPE_CHECKING:
    from collections.abc import Iterable

    from kubectl_onenth.api.agent_runner import AgentRunner
    from kubectl_onenth.explain.collect.path_collector import PathCollector
    from kubectl_onenth.objects.kubelet_dns import KubeletDns
    from kubectl_onenth.objects.pod_object import PodObject
    from kubectl_onenth.objects.service_facts import ServiceFacts

#: Maximum number of hops to follow in a chain of ExternalName Services.
_MAX_EXTERNAL_NAME_HOPS = 4


class DnsCollector:
    """Investigates DNS for one target, and records what it finds in the given ``DnsFacts``.

    Real DNS queries are only sent if ``connect`` (``--connect``) is true. They are sent by a node
    where the client's connections start or enter the cluster, not by the client itself.
    """

    def __init__(
        self, agent_runner: AgentRunner, paths: PathCollector, dns: DnsFacts, *, connect: bool
    ) -> None:
        self._agent_runner = agent_runner
        self._api = agent_runner.client
        self._paths = paths
        self._dns = dns
        self._connect = connect
        self._dns_service = self._find_dns_service()
        if self._dns_service:
            dns.cluster_ips = self._dns_service.cluster_ips

    def follow_external_names(self) -> tuple[ExplainTarget, ServiceFacts | None]:
        """Follow ExternalNames within the cluster, and return the final target and Service.

        The Service is None if the chain leads to one that doesn't exist. If there is nothing to
        follow, the original target and Service are returned.
        """
        target = self._dns.target
        service: ServiceFacts | None = self._dns.service
        for _ in range(_MAX_EXTERNAL_NAME_HOPS):
            if service is None:
                break
            name, domain = parse_service_name(service.external_name, service.namespace)
            if not domain or domain != self._kubelet.domain:
                break
            target = replace(target, text=target.text.replace(target.service, name), service=name)
            service = self._api.service_facts(name)
        return target, service

    def resolve_external_name(self, service: ServiceFacts | None) -> list[str]:
        """Return the IPs of the external host that an ExternalName Service points to.

        At most ``MAX_ENDPOINTS`` IPs are returned. The list is empty for any other kind of Service,
        if the lookup fails, or if ``--connect`` wasn't given.
        """
        if service is None or not is_dns_name(service.external_name):
            return []
        _, domain = parse_service_name(service.external_name, service.namespace)
        if domain == self._kubelet.domain:
            return []
        return _resolved_ips(self._look_up_external_name(service.external_name))

    def add_to(self, facts: Facts) -> None:
        """Check cluster DNS, the cluster domain and the client pod's DNS server, where relevant.

        Everything that this collector has found is stored in ``facts.dns``.
        """
        dns = facts.dns = self._dns
        if dns.service.is_headless:
            dns.unnamed_pod = self._unnamed_pod(facts.pods.selected_by(dns.service) or ())
        is_from_pod = facts.client.pod or facts.client.sender in {"", "pod"}
        if is_from_pod:
            dns.outage = self._outage()
        has_domain_to_check = dns.target.domain or dns.service.external_name
        if not (facts.client.pod or dns.outage or has_domain_to_check):
            return

        dns.kubelet = self._kubelet
        is_domain_assumed = not dns.kubelet.cluster_domain
        followed_external_name = facts.target is not dns.target
        if is_domain_assumed and followed_external_name:
            dns.caveats.append(
                f"The result assumes that the cluster domain is {dns.kubelet.domain}."
            )
            self._look_up_external_name(dns.service.external_name)
        if is_domain_assumed and dns.target.domain:
            dns.caveats.append("The cluster domain was not checked: no access to the kubelet.")

        pod = facts.client.pod
        dns.dns_server = self._first_server(pod)
        dns.is_server_assumed = not configured_dns_servers(pod, dns.kubelet)
        if pod and not uses_node_resolver(pod):
            self._add_dns_path(pod)

    def _unnamed_pod(self, pods: Iterable[PodObject]) -> PodObject | None:
        """Return the first pod with another subdomain, unless that Service also selects it."""
        for pod in pods:
            name = f"{pod.namespace}/{pod.spec.subdomain}"
            if pod.spec.subdomain and name != self._dns.service.name:
                service = self._optional_service(name)
                return None if service and service.selects(pod) else pod
        return None

    def _first_server(self, pod: PodObject | None) -> str:
        """Return the first DNS server in one of the pod's IP families, or "" if none is known."""
        servers = ips_by_family(configured_dns_servers(pod, self._kubelet) or self._dns.cluster_ips)
        return next((ip for family, ip in servers.items() if pod is None or family in pod.ips), "")

    def _add_dns_path(self, pod: PodObject) -> None:
        """Record how the pod reaches its DNS server and, with ``--connect``, query that server."""
        dns = self._dns
        if pod.namespace != dns.service.namespace:
            name = short_name(dns.service.name)
            dns.caveats.append(f"From namespace {pod.namespace}, use the name {name}.")

        server = dns.dns_server
        if not server or is_loopback(server):
            dns.caveats.append("DNS was not checked: no usable server was found outside the pod.")
            return
        if dns.is_server_assumed:
            dns.caveats.append(f"The result assumes that the pod's DNS server is {server}.")

        dns.path = self._path_to(server)
        name = full_name(dns.service.name, dns.kubelet.domain)
        if self._connect and is_dns_name(name) and dns.path.client_traces():
            dns.lookup = Lookup(name, self._query(server, name), dns.path)
            take_snapshot(self._api, dns.path)

    def _look_up_external_name(self, name: str) -> list[Connection]:
        """Query cluster DNS for ``name``, and record and return the results.

        Without ``--connect``, nothing is sent and the list is empty.
        """
        server = self._first_server(pod=None)
        if not (self._connect and server and is_dns_name(name)):
            return []
        lookup = Lookup(name, self._query(server, name), path=None)
        if any(query.dns is None for query in lookup.queries):
            lookup.path = self._path_to(server)
        self._dns.external_name_lookups.append(lookup)
        return lookup.queries

    def _path_to(self, server: str) -> Facts:
        return self._paths.collect(parse_target(_dns_target(server)), None, connect=False)

    def _query(self, server: str, name: str) -> list[Connection]:
        """Have one node query the DNS server ``server`` for ``name``.

        Of the nodes where the client's connections start or enter the cluster, the first with a
        running onenth agent is used. If ``server`` is a Service IP, the node queries the Service's
        endpoints individually.
        """
        arguments = explain_arguments("node", [_dns_target(server)], f"--resolve={name}")
        for node in self._paths.client_nodes:
            if node.agent and not node.agent.not_running:
                commands = [NodeCommand(node, arguments)]
                (response,) = self._agent_runner.ask(
                    commands, decode_traces, duration=2 * CONNECT_TIMEOUT_SECONDS
                )
                return connections_of(response)[:MAX_ENDPOINTS]
        return []

    @functools.cached_property
    def _kubelet(self) -> KubeletDns:
        return self._api.kubelet_dns(self._paths.client_nodes[0].name)

    def _find_dns_service(self) -> ServiceFacts | None:
        """Return the cluster DNS Service, or None if it doesn't exist or can't be read."""
        if service := self._optional_service(DNS_SERVICE):
            return service
        try:
            candidates = self._api.services("kube-system", label_selector=DNS_LABEL)
        except InspectionError:
            return None
        for candidate in candidates:
            if any(port.port == 53 for port in candidate.spec.ports or ()):
                return self._optional_service(str(key_of(candidate)))
        return None

    def _outage(self) -> Facts | None:
        """Return facts about the cluster DNS Service if it is down, or None otherwise.

        If the Service had no ready endpoints when this collector was created, it is fetched again.
        It counts as down if UDP port 53 then has no usable endpoint, not even a terminating one.
        """
        if self._dns_service is None or self._dns_service.ready_addresses:
            return None
        if self._dns_service.name == self._dns.service.name:
            return None  # It is the target, so the other checks report the outage.
        service = self._optional_service(self._dns_service.name)
        if service is None:
            return None
        target = ExplainTarget(service.name, service.name, port_name="53", protocol="udp")
        facts = self._paths.collect_objects(target, service)
        return None if facts.endpoints() else facts

    def _optional_service(self, name: str) -> ServiceFacts | None:
        """Return the Service ``namespace/name``, or None if it doesn't exist or can't be read.

        Errors are ignored because the user may only have access to the target's namespace.
        """
        try:
            return self._api.service_facts(name)
        except InspectionError:
            return None


def _dns_target(server: str) -> str:
    return f"{bracketed(server)}:53/udp"


def _resolved_ips(queries: Iterable[Connection]) -> list[str]:
    """Return up to ``MAX_ENDPOINTS`` resolved IPs, except loopback, link-local or unspecified."""
    ips = set()
    for query in queries:
        if query.dns is None:
            continue
        for address in query.dns.addresses:
            if parsed := parse_ip(address):
                _, ip = parsed
                ips.add(ip)
    return sorted(filter(can_be_endpoint, ips))[:MAX_ENDPOINTS]
