"""The hints that ``onenth explain`` prints when rules are missing or a packet reaches no endpoint.

A *target* is the Service, IP or node port that the user asked about. It expands to *destinations*,
each of which is one IP (or node port), port and protocol that a client can connect to.
"""

from __future__ import annotations

import difflib
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from agent.cluster.objects import Key
from agent.diagnostics.checks.explain_target import (
    ServiceDestination,
    TargetWithoutRules,
    destination_of,
    matching_ports,
    node_port_owner,
)
from agent.diagnostics.checks.no_endpoints import explain_no_endpoints
from agent.diagnostics.commands.owners import Owners, missing_rules_text
from agent.diagnostics.trace.packet import ip_of
from agent.diagnostics.trace.result import Effect
from agent.state.addresses import contains, is_loopback

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Sequence

    from agent.diagnostics.checks.explain_target import ExplainTarget
    from agent.diagnostics.checks.service_index import ServiceIndex
    from agent.diagnostics.commands.actual_state import FamilyRules
    from agent.diagnostics.commands.objects import Objects
    from agent.diagnostics.trace.result import Trace
    from agent.state.model import NodeConfig, ServicePort
    from agent.state.store import ServiceRecord

_MAX_SUGGESTIONS = 3
HEALTH_CHECK = (
    "The proxy itself serves load balancer health checks on this port: 200 if the node has a ready"
    " endpoint, and 503 otherwise"
)


class Cluster(NamedTuple):
    """The Kubernetes objects, together with this node's configuration for one IP family."""

    objects: Objects
    node: NodeConfig
    owners: Owners

    def ports(self) -> Iterator[tuple[ServiceRecord, ServicePort]]:
        """Yield ``(Service, port)`` for every Service port in this IP family."""
        for record in self.objects.store:
            yield from ((record, port) for port in record.service_ports(self.node.family))

    def port(self, name: str) -> tuple[ServiceRecord, ServicePort] | None:
        """Return the ``(Service, port)`` named ``namespace/name:port``, or None if not found."""
        for record, port in self.ports():
            if port.name == name:
                return record, port
        return None

    def with_full_names(self, services: ServiceIndex) -> ServiceIndex:
        """Return a copy of ``services`` in which truncated Service port names are complete."""
        entries = []
        for entry in services.entries:
            destination = self.owners.identify(services.family, destination_of(entry))
            entries.append(replace(entry, service=destination.service))
        return replace(services, entries=tuple(entries))

    def cite_source(self, fact: str) -> str:
        """Prefix ``fact`` with the source of the objects: "According to the manifests, ..."."""
        return f"According to {self.objects.source}, {fact}"


def unknown_target(
    target: ExplainTarget, actual: Sequence[FamilyRules], clusters: Collection[Cluster]
) -> TargetWithoutRules:
    """Build the message and hints for a target with no rules, suggesting similar Service names."""
    message = f"no rules found for {target.text}"
    known = sorted({name for rules in actual for name in rules.services.service_ports()})
    needs_no_rules = any(
        target.service in cluster.objects.no_cluster_ip_reasons for cluster in clusters
    )
    hints = []
    if reason := _no_proxy_rules(actual):
        message += f": {reason}"
    elif not needs_no_rules and (similar := _similar_services(target, known)):
        hints.append(f"Did you mean {' or '.join(similar)}?")

    if any(rules.services.omits_reject_rules for rules in actual):
        hints.append("The dump is missing the filter table, which holds Services with no endpoints")
    if target.service:
        hints += _for_service(target, clusters)
    return TargetWithoutRules(message, tuple(hints))


def for_address(
    target: ExplainTarget, destination: ServiceDestination, rules: FamilyRules, *, is_file: bool
) -> Iterator[str]:
    """Yield hints for an IP or node port that has no rules, without using the Kubernetes objects.

    ``is_file`` means that the rules come from a dump, so the node's IPs may be unknown.
    """
    reason = _no_proxy_rules([rules])
    text = f"No Service has a rule for {destination.label}"
    yield f"{text}: {reason}" if reason else text

    services = {
        endpoint.service
        for endpoint in rules.in_use.endpoints()
        if endpoint.service
        and (endpoint.ip, endpoint.port) == (destination.address, destination.port)
    }
    if names := ", ".join(sorted(services)):
        yield f"It is an endpoint of {names}: direct connections to it need no rule"

    if not target.address:
        return
    if service := node_port_owner(target.port, rules.services):
        hint = f"{target.address} is not an address of this node"
        if is_file:
            hint = f"if {target.address} is a node IP, set --node-address {target.address}"
        yield f"{target.port} is a node port of {service}; {hint}"


def for_endpoints(name: str, cluster: Cluster) -> list[str]:
    """Return the reasons why a Service port has no usable endpoint, based on its EndpointSlices."""
    owner = cluster.port(name)
    if owner is None:
        return [cluster.cite_source(f"there is no Service port {name}")]
    return [f"No endpoint: {reason}" for reason in explain_no_endpoints(*owner, cluster.node)]


def for_node_port(
    address: str, destination: ServiceDestination, services: ServiceIndex
) -> Iterator[str]:
    """Yield a hint if the client uses a node port on an IP that doesn't serve node ports."""
    owner = node_port_owner(destination.port, services)
    is_service_address = any(entry.address == address for entry in services.entries)
    if not owner or owner != destination.service or is_service_address:
        return

    ips = services.node_port_ips
    if address == "::1":
        yield (
            "Node ports are never served on ::1, regardless of nodePortAddresses and"
            " iptables.localhostNodePorts: the kernel cannot route packets from that address"
        )
    elif address in (ips or ()):
        return
    elif is_loopback(address) and not services.localhost_node_ports:
        yield f"Node ports are not served on {address}: {services.localhost_hint}"
    elif ips is not None:
        served_on = ", ".join(ips) or "no address"
        yield f"Node ports are served on {served_on}: {services.node_port_hint}"


def for_cluster_ips(result: Trace, services: ServiceIndex) -> list[str]:
    """Return a hint if an endpoint is a cluster IP, which Kubernetes does not support."""
    ips = {ip_of(outcome.endpoint) for outcome in result.outcomes}
    return [
        f"The endpoint {ip} is a cluster IP, but a node only DNATs a connection once. List"
        " pod IPs in the EndpointSlice, or use an ExternalName Service"
        for ip in sorted(ips & services.cluster_ips())[:1]
    ]


def for_untracked(result: Trace, *, has_listener: bool) -> str:
    """Return the hint for a Service IP that is assigned to the node and exempt from conntrack.

    Such traffic skips DNAT and is delivered locally, as with NodeLocal DNSCache. ``result`` must
    include a NOTRACK rule.
    """
    effect = "Nothing on this node is listening on that port"
    if has_listener:
        effect = "A process on this node responds instead of the endpoints"
    rule = result.rules_with(Effect.NOTRACK)[0]
    cause = f"the node has this address, and {rule} disables connection tracking"
    return f"{effect}: {cause}"


def for_sender(
    source: str, destination: ServiceDestination, services: ServiceIndex
) -> Iterator[str]:
    """Yield a hint if the client IP ``source`` is outside the ``loadBalancerSourceRanges``."""
    ranges: list[str] = []
    for entry in services.entries:
        if entry.service == destination.service and entry.address == destination.address:
            ranges += entry.source_ranges
    if ranges and not any(contains(cidr, source) for cidr in ranges):
        yield f"{source} is outside the source ranges: {', '.join(ranges)}"


def _similar_services(target: ExplainTarget, known: Sequence[str]) -> list[str]:
    """Suggest Services with the same name in any namespace, falling back to similar spellings."""
    name = target.service.partition("/")[2]
    services = dict.fromkeys(service.partition(":")[0] for service in known)
    same_name = [service for service in services if service.partition("/")[2] == name]
    return same_name[:_MAX_SUGGESTIONS] or difflib.get_close_matches(
        target.text, known, _MAX_SUGGESTIONS
    )


def _no_proxy_rules(actual: Sequence[FamilyRules]) -> str:
    """Return a hint if there are no proxy rules at all, and an empty string otherwise."""
    if any(rules.services.proxy for rules in actual):
        return ""
    places = " and ".join(rules.in_use.where for rules in actual)
    return (
        f"there are no Service proxy rules in {places}. onenth and kube-proxy create them in"
        " the node's network namespace"
    )


def _for_service(target: ExplainTarget, clusters: Iterable[Cluster]) -> list[str]:
    """Use the Kubernetes objects to explain why the target Service or port has no rules."""
    names: set[str] = set()
    hints: list[str] = []
    for cluster in clusters:
        ports = [port for record, port in cluster.ports() if str(record.key) == target.service]
        choices = ((port.port_name, port.port, port.name) for port in ports)
        if matching := matching_ports(target, choices):
            missing = cluster.cite_source(missing_rules_text(matching[0], cluster.node.family))
            return [missing, *for_endpoints(matching[0], cluster)]

        # The requested Service port wasn't found in this IP family. Prepare a hint with the most
        # specific reason available, in case the port is missing from the other family too.
        names |= {f"{port.port_name or '(no name)'} ({port.port})" for port in ports}
        fact = cluster.objects.no_cluster_ip_reasons.get(target.service, "there is no such Service")
        if names:
            fact = f"it has no port {target.port_name}; its ports: {', '.join(sorted(names))}"
        namespace, _, name = target.service.partition("/")
        _, excess = cluster.objects.store.oversized.get(Key(namespace, name), ((), ""))
        if excess:
            fact = f"the Service is too large and only partially served: {excess}"
        hints = [cluster.cite_source(fact)]
    return hints
