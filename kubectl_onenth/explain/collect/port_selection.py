"""Choose the Service ports and destinations that ``kubectl onenth explain`` should check.

The *target* is the Service, IP or node port that the user asked about. A *destination* is what a
client connects to before DNAT, such as a cluster IP and port, or a node port.
"""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING

from agent.diagnostics.checks.connections import sample_endpoints
from agent.diagnostics.checks.explain_target import PROTOCOLS, ServiceDestination
from agent.errors import InspectionError
from agent.state.model import Family
from agent.text import unique
from kubectl_onenth.explain.facts.model import MAX_DIRECT_ENDPOINTS, CheckedPort, Facts

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from kubectl_onenth.objects.service_facts import ServiceFacts

#: Maximum number of external destinations (node ports, external IPs, load balancer IPs) to check.
_MAX_EXTERNAL_DESTINATIONS = 20


def ports_of_target(
    facts: Facts, service: ServiceFacts, addresses: Sequence[str]
) -> list[CheckedPort]:
    """Return the Service ports that match the target, once per IP family that the client can use.

    For a headless or ExternalName Service, ``addresses`` holds the IPs that its name resolves to,
    which serve as the endpoints. It is ignored for other Services.

    Raises:
        InspectionError: The client and the Service have no IP family in common.
    """
    if service.is_dns_only:
        families = _client_families(facts, unique(map(Family.of, addresses))) or [Family.V4]
    else:
        families = _client_families(facts, service.families)

    ports = []
    for family in families:
        for spec in service.matching_specs(facts.target):
            if service.is_dns_only:
                endpoints = service.direct_endpoints(spec, family, addresses)
            else:
                endpoints = service.endpoints(spec, family)
            ports.append(CheckedPort(service, spec, family, endpoints))
    return ports


def _client_families(facts: Facts, families: list[Family]) -> list[Family]:
    """Return the ``families`` in which the client has an IP, or all if its IPs are unspecified."""
    client = facts.client
    if not (client.ips and families):
        return families
    shared = [family for family in families if family in client.ips]
    if not shared:
        name = f"pod {client.pod.name}" if client.pod else client.sender
        raise InspectionError(f"{name} has no address in the IP family of {facts.target.text}.")
    return shared


def ports_in_rules(facts: Facts) -> list[CheckedPort]:
    """Return the Service ports that own the target IP or node port, according to the nodes' rules.

    A local process, such as a node-local DNS cache, can receive the traffic instead of the Service.
    If that happens on every checked node, the list is empty.
    """
    traces = facts.client_traces()
    if all(trace.has_listener for trace in traces):
        return []
    traced = {(trace.destination.service, trace.family) for trace in traces}
    ports = []
    for service in facts.services.values():
        for spec, family in itertools.product(service.port_specs, service.families):
            if (service.port_name(spec), family) in traced:
                ports.append(CheckedPort(service, spec, family, service.endpoints(spec, family)))
    return ports


def add_destinations(facts: Facts) -> None:
    """Set ``facts.destinations`` to the destinations that the client would use for ``facts.ports``.

    A client in the cluster uses the cluster IPs, an external client uses the external destinations
    if there are any, and an unspecified client uses both. For a headless or ExternalName Service,
    the destinations are a sample of the endpoints themselves.
    """
    if facts.is_dns_only:
        facts.destinations = list(_direct_destinations(facts))
        return

    internal = []
    external = []
    for port in facts.ports:
        for destination in port.service.destinations(port.spec, port.family):
            if not destination.is_external:
                internal.append((port.family, destination))
            elif facts.client.can_be_external:
                external.append((port.family, destination))

    external = unique(external)
    if len(external) > _MAX_EXTERNAL_DESTINATIONS:
        facts.caveats.append(
            f"Only {_MAX_EXTERNAL_DESTINATIONS} external destinations were checked."
        )
    if facts.client.is_external and external:
        internal = []
    facts.destinations = unique(internal) + external[:_MAX_EXTERNAL_DESTINATIONS]


def _direct_destinations(facts: Facts) -> Iterator[tuple[Family, ServiceDestination]]:
    endpoints_by_port = [port.endpoints for port in facts.ports]
    for endpoint in sample_endpoints(endpoints_by_port, MAX_DIRECT_ENDPOINTS):
        if endpoint.port and endpoint.protocol in PROTOCOLS:
            destination = ServiceDestination("", endpoint.ip, endpoint.port, endpoint.protocol)
            yield Family.of(endpoint.ip), destination
