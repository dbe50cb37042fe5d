"""The core of ``onenth explain``: trace packets in one IP family and interpret the results.

A *trace* is the simulated path of a packet through the node's rules. It can have several
*outcomes*, such as one per endpoint. ``Explainer`` combines each trace with what the rules can't
show: sysctls, routes, listening sockets and the Kubernetes objects.

A *target* is the Service, IP or node port that the user asked about. It expands to *destinations*,
each with one IP (or node port), port and protocol. The *sender* is the simulated client. Unless the
user names a client IP, we pick an *example* IP for it.
"""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING

import msgspec

from agent.diagnostics.checks.check_firewalls import (
    check_tunnel,
    from_any_source,
    is_kubernetes_rule,
    trace_budget,
)
from agent.diagnostics.checks.check_hairpin import check_hairpin
from agent.diagnostics.checks.explain_target import (
    ExplainTarget,
    ServiceDestination,
    destination_of,
    destinations_of,
    find_destinations,
)
from agent.diagnostics.checks.reachability import Reachability, reachability
from agent.diagnostics.checks.sender import Origin, Pod, Sender, find_sender, node_address
from agent.diagnostics.commands import explain_hints
from agent.diagnostics.commands.explanation import ExplainQuery, Explanation
from agent.diagnostics.commands.ip_sets import is_in_ip_set
from agent.diagnostics.commands.node_facts import pods_of_node
from agent.diagnostics.commands.owners import POSSIBLE_HEALTH_CHECK
from agent.diagnostics.failover.effective_level import EffectiveLevel, effective_level, with_notes
from agent.diagnostics.trace.packet import ip_of
from agent.diagnostics.trace.result import Condition, Effect, Outcome, PathEnd, Trace
from agent.diagnostics.trace.tracer import TraceLimitError, trace
from agent.errors import InspectionError, ParseError
from agent.kernel.interface_addresses import CILIUM_INTERFACE, has_interface
from agent.kernel.listeners import has_listener
from agent.kernel.route_table import list_tunnels
from agent.node.kernel_settings import ForwardedClient, check_bridges, check_kernel_settings
from agent.node.pod_routes import check_pod_routes
from agent.state.addresses import contains, is_loopback, split_endpoint
from agent.state.model import Algorithm
from agent.state.services import INVALID_ANNOTATION
from agent.state.topology import select
from agent.text import unique

if TYPE_CHECKING:
    from collections.abc import Iterator

    from agent.diagnostics.checks.connections import Connection
    from agent.diagnostics.commands.actual_state import FamilyRules
    from agent.diagnostics.commands.explain_hints import Cluster
    from agent.diagnostics.commands.node_facts import NodeFacts
    from agent.diagnostics.failover.actual_table import ActualTable
    from agent.node.findings import Finding
    from agent.node.kernel_settings import KernelQueries

#: Maximum number of node ports and external addresses to trace in addition to the cluster IPs.
_MAX_OTHER_ADDRESSES = 20
#: A generous estimate of the rules that a packet meets after its endpoint has been selected.
_RULES_PER_ENDPOINT = 200
#: Name prefixes of the interfaces through which a node with Cilium reaches its pods.
_CILIUM_INTERFACES = ("lxc", "cilium_host")


def _is_delivered_locally(result: Trace) -> bool:
    """Return whether the traced packet is delivered locally without being DNATed."""
    return all(
        outcome.end is PathEnd.PASSED and outcome.local and not outcome.endpoint
        for outcome in result.default_outcomes
    )


def _reached_endpoints(result: Trace) -> set[str]:
    """Return the ``ip:port`` of each endpoint that the packet can reach.

    The set includes an empty string if the packet can pass without being DNATed.
    """
    return {outcome.endpoint for outcome in result.outcomes if outcome.end is PathEnd.PASSED}


class Explainer:
    """Explains what one IP family's rules do with connections to a target.

    Methods raise InspectionError if the rules contain an invalid value or have too many paths to
    trace.

    Args:
        question: Supplies the client and incoming interface to simulate.
        rules: The rules, from the kernel or a dump.
        node: The node's IPs and, unless the rules come from a dump, its routes and sysctls.
        cluster: The Kubernetes objects, or None if they aren't available.
        failover: The ``onenth-failover`` nftables table, or None if there isn't one.
        node_name: The name to report, or an empty string for a dump.
    """

    def __init__(
        self,
        question: ExplainQuery,
        rules: FamilyRules,
        node: NodeFacts,
        *,
        cluster: Cluster | None,
        failover: ActualTable | None,
        node_name: str,
    ) -> None:
        self._query = question
        self._rules = rules
        self._services = cluster.with_full_names(rules.services) if cluster else rules.services
        self._cluster = cluster
        self._failover = failover
        self._kernel = node.kernel
        self._node_name = node_name
        self._node_addresses = node.host.addresses
        pod_cidrs = question.pod_cidrs or (cluster.objects.node.pod_cidrs if cluster else ())
        self._pods = pods_of_node(node, rules.in_use, pod_cidrs)
        self._has_cilium = node.kernel is not None and has_interface(CILIUM_INTERFACE)
        self._tunnels = list_tunnels() if node.kernel else []
        self._node_ip = node_address(self._services, node.host)
        addresses = node.host.addresses | {self._node_ip}
        ip_sets = functools.cache(is_in_ip_set) if node.kernel else None
        self._host = msgspec.structs.replace(node.host, addresses=addresses, is_in_ip_set=ip_sets)

    def explain(self, target: ExplainTarget) -> list[Explanation]:
        """Return an explanation for each of the target's destinations in this IP family.

        A Service is normally traced only at its cluster IP. If the user named no client, its node
        ports and external addresses are traced too, and included if a firewall blocks them.

        Raises:
            SenderError: The client that the user named is invalid.
        """
        if target.family not in {None, self._rules.family}:
            return []
        if not (self._services.proxy or target.address):
            return []

        destinations = find_destinations(target, self._services, self._node_addresses)
        explanations = [
            self._explain(target, self._with_health_check(destination))
            for destination in destinations
        ]
        if target.service and not self._query.sender:
            passing = {result.destination.service for result in explanations if not result.is_fault}
            explanations += self._blocked_addresses(target, passing)
        return explanations

    def _blocked_addresses(self, target: ExplainTarget, ports: set[str]) -> Iterator[Explanation]:
        """Yield an explanation for each node port or external address that a firewall blocks.

        ``ports`` names the Service ports to check, as ``namespace/name:port``. Rules that belong to
        the proxy or to a NetworkPolicy don't count as a firewall.
        """
        destinations = []
        for entry in self._services.entries:
            if entry.service not in ports or not entry.is_specific or is_loopback(entry.address):
                continue
            if entry.is_external or entry.is_node_port:
                destinations.append(destination_of(entry))

        for destination in unique(destinations)[:_MAX_OTHER_ADDRESSES]:
            explanation = self._explain(target, destination)
            rules = (outcome.by for outcome in explanation.trace.default_outcomes if outcome.by)
            if not all(map(is_kubernetes_rule, rules)):
                yield explanation

    def _can_be_health_check(self, destination: ServiceDestination) -> bool:
        """Return whether the destination could be an unrecognized health check node port.

        Health check node ports don't appear in nftables mode's rules, or in a dump without the
        filter table. In those cases, any TCP port on a node IP is a candidate, unless the rules
        already assign it to a Service.
        """
        ips = self._services.node_port_ips
        addresses = {"", *(self._host.addresses if ips is None else ips)}
        is_free_port = not destination.service and destination.protocol == "tcp"
        is_hidden = self._services.omits_health_checks
        return is_hidden and is_free_port and destination.address in addresses

    def _with_health_check(self, destination: ServiceDestination) -> ServiceDestination:
        """Mark the destination as a health check node port if a Service object declares it."""
        if self._cluster and self._can_be_health_check(destination):
            family = self._rules.family
            return self._cluster.owners.identify(family, destination, can_be_health_check=True)
        return destination

    def locate(self, connection: Connection) -> Connection:
        """Annotate the result of a ``--connect`` attempt with whether the endpoint is local.

        For a failed attempt, also record the outgoing interface and any rule that can block the
        packet.
        """
        ip, port = split_endpoint(connection.endpoint)
        is_local = ip in self._node_addresses or any(pod.ip == ip for pod in self._pods)
        rule = interface = ""
        if connection.has_failed:
            sender = find_sender("node", self._services, self._host, destination=ip)
            result = self._trace(sender, ServiceDestination("", ip, port, connection.protocol), ip)
            stopped = [outcome for outcome in result.outcomes if outcome.end is not PathEnd.PASSED]
            rule = str(stopped[0].by) if stopped else ""
            interface = (self._kernel and self._kernel.route(ip)) or ""
        return msgspec.structs.replace(
            connection, is_local=is_local, rule=rule, interface=interface
        )

    def _explain(self, target: ExplainTarget, destination: ServiceDestination) -> Explanation:
        address = destination.address or self._node_ip
        sender = self._sender(destination, address)
        result = self._trace(sender, destination, address)
        faults = self._kernel_faults(self._kernel, sender, address, result) if self._kernel else []
        addresses = destinations_of(destination.service, self._services)

        # ``_failover_level`` needs a trace that reaches all of the Service's endpoints, to count
        # them. With source-hash load balancing, a specific client IP reaches only one. In that
        # case, trace again with ``is_example`` set, which follows every possible hash value.
        algorithm = self._services.algorithm_of(destination.service)
        any_client_trace = result
        if algorithm is Algorithm.SOURCE_HASH and not sender.is_example:
            example = msgspec.structs.replace(sender, is_example=True)
            any_client_trace = self._trace(example, destination, address)

        is_bypassed = self._is_translated_by_cilium(sender, destination)
        explanation = Explanation(
            where=self._rules.in_use.where,
            destination=destination,
            sender=sender,
            trace=result,
            result=self._reachability(destination, result),
            node=self._node_name,
            other_addresses=tuple(text for text in addresses if text != destination.label),
            faults=tuple(faults),
            failover=None if is_bypassed else self._failover_level(destination, any_client_trace),
            algorithm=algorithm,
            has_cilium=is_bypassed,
            has_listener=self._has_listener(destination, address, result),
            passes_other_sources=self._passes_other_sources(sender, destination, address, result),
            can_be_health_check=self._can_be_health_check(destination),
        )

        explanation = msgspec.structs.replace(
            explanation, result=self._adjusted_result(explanation)
        )
        hints = tuple(self._hints(target, explanation, address))
        explanation = msgspec.structs.replace(explanation, hints=hints)
        return self._cluster.owners.compare(explanation) if self._cluster else explanation

    def _adjusted_result(self, explanation: Explanation) -> Reachability:
        """Return the trace's result, adjusted for factors like sysctls, routes and Cilium."""
        result = explanation.result
        if self._is_untracked_for_node(explanation.destination, explanation.trace):
            result = Reachability.PASSES if explanation.has_listener else Reachability.FAILS
        if explanation.passes_other_sources:
            return Reachability.DEPENDS
        result = explanation.apply_faults(result)
        can_pass = result in {Reachability.PASSES, Reachability.DEPENDS}
        if can_pass and not explanation.sender.has_route:
            return Reachability.KERNEL
        return Reachability.DEPENDS if can_pass and explanation.depends_on_program else result

    def _is_translated_by_cilium(self, sender: Sender, destination: ServiceDestination) -> bool:
        """Return whether Cilium's eBPF program selects the endpoint before the rules can."""
        is_pod = sender.origin is Origin.POD or (sender.interface or "").startswith(
            _CILIUM_INTERFACES
        )
        is_cluster_ip = bool(destination.service) and not destination.is_external
        return self._has_cilium and is_pod and is_cluster_ip

    def _is_untracked_for_node(self, destination: ServiceDestination, result: Trace) -> bool:
        """Return whether a NOTRACK rule makes Service traffic skip DNAT and go to the node itself.

        NodeLocal DNSCache works this way.
        """
        is_untracked = bool(result.rules_with(Effect.NOTRACK))
        return bool(destination.service) and is_untracked and _is_delivered_locally(result)

    def _has_listener(self, destination: ServiceDestination, address: str, result: Trace) -> bool:
        is_known = self._kernel is not None and _is_delivered_locally(result)
        return is_known and has_listener(destination.protocol, address, destination.port)

    def _passes_other_sources(
        self, sender: Sender, destination: ServiceDestination, address: str, result: Trace
    ) -> bool:
        """Return whether the example external client is blocked only because of its source IP.

        This is the case if clients with other IPs can reach every endpoint, as with an allowlist.
        """
        passes = all(outcome.end is PathEnd.PASSED for outcome in result.outcomes)
        if passes or sender.origin is not Origin.OUTSIDE:
            return False
        packet = sender.packet(self._rules.family, destination.protocol, address, destination.port)
        packet = from_any_source(packet, self._services.pod_ranges)
        # Allow each endpoint to be traced again, but not once for each of many source ranges.
        budget = trace_budget(self._services) + _RULES_PER_ENDPOINT * len(result.endpoints)
        try:
            any_source = trace(self._rules.base_chains(), packet, self._host, budget=budget)
        except TraceLimitError:
            return True  # so many rules match on the source that this client proves nothing
        reached = _reached_endpoints(any_source)
        return reached > _reached_endpoints(result) and reached >= any_source.endpoints

    def _reachability(self, destination: ServiceDestination, result: Trace) -> Reachability:
        without_endpoint = reachability(result, needs_endpoint=False)
        if destination.is_health_check:
            return without_endpoint

        # A packet that passes without DNAT normally means that a rule is missing, but is expected
        # for a health check node port. If the destination could be such a port, the result is
        # uncertain until it has been compared with the Service objects.
        summary = reachability(result)
        passes_without_dnat = (summary, without_endpoint) == (
            Reachability.FAILS,
            Reachability.PASSES,
        )
        if passes_without_dnat and self._can_be_health_check(destination):
            return Reachability.DEPENDS

        # An endpoint that is itself a cluster IP can't work, as a connection is only DNATed once.
        if summary is Reachability.PASSES and explain_hints.for_cluster_ips(result, self._services):
            return Reachability.FAILS
        return summary

    def _failover_level(
        self, destination: ServiceDestination, result: Trace
    ) -> EffectiveLevel | None:
        """Return how much protection against failing endpoints the destination gets.

        ``FailoverLevel`` describes the levels. Returns None if the level is unknown or doesn't
        apply, as for a health check node port.
        """
        if destination.is_health_check:
            return None
        can_have_table = self._kernel is not None and not self._rules.kube_proxy.is_running
        if not destination.service or not (self._failover or can_have_table):
            return None

        owner = self._cluster.port(destination.service) if self._cluster else None
        record, port = owner or (None, None)
        steps = (step for table in result.tables for step in table.steps())
        has_affinity = any(isinstance(step, Condition) and step.affinity_seconds for step in steps)
        endpoints = len(result.endpoints)
        if self._cluster and record and port and port.affinity_seconds:
            # If the packet is dropped early, the trace reveals neither the session affinity nor the
            # endpoints, so take both from the Service's objects.
            node = self._cluster.node
            listed = dict(record.ports_with_endpoints(node.family))[port]
            has_affinity = True
            endpoints = len(select(port, listed, node.name, node.zone).reachable)
        level = effective_level(
            self._failover,
            destination,
            self._services,
            endpoints=endpoints,
            allowed=port.failover if port else None,
            has_affinity=has_affinity,
        )

        annotations = self._cluster.objects.failover_annotations if self._cluster else {}
        problems = record.problems if record else ()
        return with_notes(
            level,
            has_affinity=has_affinity,
            annotation=annotations.get(str(record.key), "") if record else "",
            ignored=[problem.text for problem in problems if problem.event == INVALID_ANNOTATION],
        )

    def _sender(self, destination: ServiceDestination, address: str) -> Sender:
        """Return the client given with ``--from``, or else a typical client of the destination."""
        default_sender = "outside" if destination.is_external else "pod"
        text = self._query.sender or ("node" if is_loopback(address) else default_sender)
        return find_sender(
            text,
            self._services,
            self._host,
            interface=self._query.interface,
            destination=address,
            pod=self._client_pod(destination, address) if text == "pod" else None,
        )

    def _client_pod(self, destination: ServiceDestination, address: str) -> Pod | None:
        """Pick a local pod as the client, preferably one that isn't an endpoint of the destination.

        Returns None if no local pods are known.
        """
        if not self._pods:
            return None
        first = find_sender("pod", self._services, self._host, pod=self._pods[0])
        outcomes = self._trace(first, destination, address).outcomes
        endpoints = {ip_of(outcome.endpoint) for outcome in outcomes}
        if self._failover:
            endpoints.update(*self._failover.ejected().values())

        on_interface = [pod for pod in self._pods if pod.interface == self._query.interface]
        pods = on_interface or self._pods
        return next((pod for pod in pods if pod.ip not in endpoints), pods[0])

    def _trace(self, sender: Sender, destination: ServiceDestination, address: str) -> Trace:
        packet = sender.packet(self._rules.family, destination.protocol, address, destination.port)
        try:
            return trace(self._rules.base_chains(), packet, self._host)
        except (TraceLimitError, ParseError) as error:
            raise InspectionError(f"{self._rules.in_use.where}: {error}") from error

    def _hints(
        self, target: ExplainTarget, explanation: Explanation, address: str
    ) -> Iterator[str]:
        destination = explanation.destination
        result = explanation.trace
        if destination.is_health_check:
            yield explain_hints.HEALTH_CHECK
        elif self._is_untracked_for_node(destination, result):
            yield explain_hints.for_untracked(result, has_listener=explanation.has_listener)
        elif not explanation.has_rules:
            is_file = self._kernel is None
            yield from explain_hints.for_address(target, destination, self._rules, is_file=is_file)
            if explanation.can_be_health_check:
                yield POSSIBLE_HEALTH_CHECK
        elif not any(_reached_endpoints(result)):
            if self._cluster is not None and destination.service:
                yield from explain_hints.for_endpoints(destination.service, self._cluster)
            source = explanation.sender.source
            yield from explain_hints.for_sender(source, destination, self._services)

        yield from explain_hints.for_cluster_ips(result, self._services)
        if not any(
            outcome.endpoint or self._is_ended_by_proxy(outcome) for outcome in result.outcomes
        ):
            yield from explain_hints.for_node_port(address, destination, self._services)
        yield from self._hint_for_example(explanation)

    def _hint_for_example(self, explanation: Explanation) -> Iterator[str]:
        """Suggest ``--from`` if the result depends on the client IP and we only used an example."""
        is_uncertain = explanation.result is Reachability.DEPENDS and explanation.sender.is_example
        has_set = self._kernel is not None and explanation.trace.depends_on_client_set
        if is_uncertain and (has_set or explanation.passes_other_sources):
            yield "The result may differ for other clients: use --from to check a specific IP"

    def _is_ended_by_proxy(self, outcome: Outcome) -> bool:
        """Return whether the packet's path ended in the table where the proxy DNATs Services."""
        return outcome.by is not None and outcome.by.table == self._services.table

    def _kernel_faults(
        self, kernel: KernelQueries, sender: Sender, address: str, result: Trace
    ) -> list[Finding]:
        """Return problems with sysctls, routes and tunnels that would break the connection."""
        family = self._rules.family
        endpoints: set[str] = set()
        bridged: set[str] = set()
        for outcome in result.outcomes:
            if ip := ip_of(outcome.endpoint):
                endpoints.add(ip)
                if not outcome.masqueraded and kernel.route(ip) == sender.interface:
                    bridged.add(ip)
        if not endpoints and self._passes_to_endpoint(address, result):
            endpoints.add(address)

        is_forwarded = sender.origin is not Origin.NODE
        client = ForwardedClient(sender.source, sender.interface) if is_forwarded else None
        findings = check_kernel_settings(kernel, family, endpoints, client)
        findings += check_bridges(kernel, family, bridged)
        reached_ips = {ip_of(endpoint) for endpoint in _reached_endpoints(result)}
        if sender.interface and sender.source in reached_ips:
            findings += check_hairpin(kernel, family, sender.source, sender.interface)
        missing_routes, _ = check_pod_routes(kernel, family, endpoints, self._services.pod_ranges)
        findings += missing_routes

        interfaces = kernel.routes([*endpoints, sender.source]).values() if self._tunnels else ()
        for tunnel in self._tunnels:
            if tunnel.name in interfaces:
                chains = self._rules.base_chains()
                findings += check_tunnel(chains, self._host, tunnel, self._services)
        return findings

    def _passes_to_endpoint(self, address: str, result: Trace) -> bool:
        """Return whether the packet can pass and is addressed directly to a pod or an endpoint.

        Service traffic arrives with such an address when another node has already done the DNAT.
        """
        passes = any(outcome.end is PathEnd.PASSED for outcome in result.outcomes)
        is_pod = any(contains(cidr, address) for cidr in self._services.pod_ranges)
        return passes and (
            is_pod or any(endpoint.ip == address for endpoint in self._rules.in_use.endpoints())
        )
