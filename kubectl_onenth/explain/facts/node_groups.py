"""Group nodes that handle a connection the same way, so that the report shows each result once.

Each node returns a *trace*, a simulation of a packet traversing its rules, for each *destination*,
such as a cluster IP and port, or a node port. The trace is summarized as a ``Diagnosis``, and nodes
with equal diagnoses form a group. *Client nodes*, where connections start or enter the cluster, are
grouped separately from the nodes that host the endpoints.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import msgspec
from msgspec.structs import replace

from agent.diagnostics.checks.reachability import Reachability
from agent.diagnostics.checks.sender import Origin, Sender
from agent.diagnostics.commands.owners import missing_rules_text
from agent.diagnostics.trace.result import Trace
from agent.state.addresses import is_loopback
from agent.state.model import Family
from agent.text import abbreviate_list, group_by, truncate
from kubectl_onenth.explain.facts.changes import expected_endpoints
from kubectl_onenth.explain.facts.diagnosis import (
    DELETED,
    DEPENDS_ON_CLIENT,
    NO_ENDPOINT,
    Diagnosis,
    diagnose,
    diagnose_source_ranges,
    diagnose_untranslated,
)
from kubectl_onenth.explain.facts.node_traces import (
    DestinationKey,
    NodeTrace,
    NodeTraces,
    destination_key,
    service_of,
    traces_of,
)
from kubectl_onenth.reports.cluster_report import group_nodes
from kubectl_onenth.reports.responses import successful_responses

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from agent.diagnostics.checks.explain_target import ServiceDestination
    from kubectl_onenth.explain.facts.model import Facts

_SENDERS = {Origin.POD: "a pod", Origin.NODE: "the node itself", Origin.OUTSIDE: "outside"}
_FORWARDED = "forwarded to the endpoint"
_HEALTH_CHECK = "reaches the proxy, which serves load balancer health checks"


class NodeGroup(msgspec.Struct, frozen=True):
    """Nodes with the same diagnosis.

    ``trace`` is one node's trace to show in the report, or None. A trace is generally included if
    the group fails or differs unexpectedly from other groups, or if there was only one trace.
    """

    nodes: list[str]
    diagnosis: Diagnosis
    trace: Trace | None = None


class DestinationGroups(msgspec.Struct, frozen=True):
    """The node groups that make up one section of the report.

    Most sections show how the client nodes handle one destination. The others show how the
    endpoints' nodes handle the packets that arrive from one source IP.

    ``external`` is the destination's display name if it is meant for clients outside the cluster,
    such as a node port. Otherwise it is empty. ``has_alternative`` means that clients can use
    other nodes if these have no local endpoint.
    """

    title: str
    groups: list[NodeGroup]
    family: Family | None = None
    external: str = ""
    has_alternative: bool = False

    @property
    def fails_everywhere(self) -> bool:
        """Whether all of these nodes block connections, on purpose or not."""
        return all(group.diagnosis.result is Reachability.FAILS for group in self.groups)

    @property
    def faults(self) -> list[NodeGroup]:
        """The groups where connections fail.

        Intentional drops, as with a Local traffic policy, only count if every group fails and the
        client has no alternative.
        """
        if self.fails_everywhere and not self.has_alternative:
            return self.groups
        return [group for group in self.groups if group.diagnosis.is_fault]


class _NodeResult(NamedTuple):
    node: str
    diagnosis: Diagnosis
    trace: Trace | None = None


def group_by_destination(facts: Facts) -> list[DestinationGroups]:
    """Return the report sections for client and endpoint nodes, with failing sections first."""
    destinations = [*_on_first_hop(facts), *_on_client_nodes(facts)]
    for destination in _on_endpoint_nodes(facts):
        is_expected = all(group.diagnosis.is_expected for group in destination.groups)
        # Show the endpoints' nodes only if the client is a specific pod or something is wrong.
        # Without a client pod, the traces usually use example source IPs, so success proves little.
        if facts.client.pod or not is_expected:
            destinations.append(destination)
    return sorted(destinations, key=lambda destination: not destination.faults)


def nodes_with_outdated_rules(facts: Facts) -> set[str]:
    """Return the names of client nodes whose rules don't match the Service or its EndpointSlices.

    Differences in endpoints that changed during the run are tolerated.
    """
    nodes: set[str] = set()
    if not (facts.ports or facts.client_traces()):
        return nodes  # The user's query matches no Service port, so no rules are expected.
    for destination in _on_client_nodes(facts):
        for group in destination.groups:
            if group.diagnosis.is_outdated:
                nodes.update(group.nodes)
    return nodes


def _on_first_hop(facts: Facts) -> Iterator[DestinationGroups]:
    """Yield sections that show a packet leaving the client pod's node before any DNAT.

    This applies only if the pod connects to another node's IP, for example on a node port.
    """
    if facts.first_hop is None:
        return
    node, response = facts.first_hop
    for trace in traces_of(response):
        diagnosis = diagnose_untranslated(trace, "forwarded to the other node", is_example=False)
        groups = _group_by_diagnosis([_NodeResult(node, diagnosis, trace.trace)])
        title = f"On the client's node, from {trace.sender.source}"
        yield DestinationGroups(title, groups, trace.family)


def _on_client_nodes(facts: Facts) -> Iterator[DestinationGroups]:
    """Yield a section for each destination that the client nodes have or should have rules for."""
    responses = successful_responses(facts.client_responses)
    if not responses:
        return
    if not facts.client_traces():
        results = [
            _NodeResult(node, _diagnose_missing_rules(facts, response))
            for node, response in responses.items()
        ]
        yield DestinationGroups(facts.target.text, _group_by_diagnosis(results))
        return

    traces: dict[tuple[str, DestinationKey], NodeTrace] = {}
    for node, response in responses.items():
        for trace in response.traces:
            traces[node, trace.key] = trace

    for family, destination in _destinations(facts):
        key = destination_key(family, destination)
        results = []
        sender = None
        for node, response in responses.items():
            if (node, key) not in traces:
                results.append(_NodeResult(node, _diagnose_missing_rules(facts, response)))
                continue
            trace = traces[node, key]
            if not trace.has_rules and _is_node_port_at_ip(facts, destination):
                continue  # The IP, such as a keepalived VIP, belongs to another node.
            sender = sender or trace.sender
            diagnosis = _diagnose(facts, node, trace, destination)
            results.append(_NodeResult(node, diagnosis, trace.trace))

        title = _title(facts, family, destination, sender)
        external = truncate(destination.label) if destination.is_external else ""
        groups = _group_by_diagnosis(results)
        has_alternative = _has_alternative(facts, destination)
        yield DestinationGroups(title, groups, family, external, has_alternative)


def _is_node_port_at_ip(facts: Facts, destination: ServiceDestination) -> bool:
    """Return whether the destination is a node port, at an IP that isn't the Service's own."""
    declared = [
        dst for port in facts.ports for dst in port.service.destinations(port.spec, port.family)
    ]
    is_node_port = replace(destination, address="") in declared
    return is_node_port and destination not in declared and not is_loopback(destination.address)


def _has_alternative(facts: Facts, destination: ServiceDestination) -> bool:
    """Return whether some node has an endpoint, and nothing ties the client to the traced nodes."""
    if destination.is_external:
        is_tied = any(node.has_address(facts.target.address) for node in facts.nodes.values())
    else:
        is_tied = not facts.client.is_unspecified
    return not is_tied and any(endpoint.node in facts.nodes for endpoint in facts.endpoints())


def _destinations(facts: Facts) -> Sequence[tuple[Family, ServiceDestination]]:
    """Return the destinations of the Service the user named, or else those found in the traces."""
    if facts.destinations is not None:
        return facts.destinations
    traces = facts.client_traces()
    with_rules = [trace for trace in traces if trace.has_rules]
    examples = list({trace.key: trace for trace in with_rules or traces}.values())
    examples.sort(key=lambda trace: (trace.family.value, trace.destination.label))
    return [(trace.family, trace.destination) for trace in examples]


def _diagnose(
    facts: Facts, node: str, trace: NodeTrace, destination: ServiceDestination
) -> Diagnosis:
    name = service_of(destination)
    if trace.has_rules and name in facts.missing_services:
        return DELETED
    if destination.is_health_check:
        return diagnose_untranslated(trace, _HEALTH_CHECK, is_example=trace.sender.is_example)
    if facts.is_dns_only:
        return diagnose_untranslated(trace, _FORWARDED, is_example=trace.sender.is_example)

    service = facts.services.get(name)
    if service is None:
        return diagnose(trace, ())
    owner = service_of(trace.destination)
    if owner not in {"", name}:
        text = truncate(f"the rules send traffic for this address to {owner}")
        return Diagnosis(Reachability.FAILS, text, is_outdated=True)

    source_ranges = service.source_ranges(trace.destination, trace.family)
    exclusion = diagnose_source_ranges(trace, source_ranges)
    return exclusion or diagnose(trace, expected_endpoints(facts, node, trace, destination))


def _diagnose_missing_rules(facts: Facts, response: NodeTraces) -> Diagnosis:
    text = "no rule matches this address and port" if response.traces else response.message
    notes = response.hints
    if facts.ports and not response.traces:  # The Service exists, so its name isn't a typo.
        notes = (missing_rules_text(facts.ports[0].name, facts.ports[0].family),)
    return Diagnosis(Reachability.FAILS, text, notes=notes, is_outdated=True)


def _title(
    facts: Facts, family: Family, destination: ServiceDestination, sender: Sender | None
) -> str:
    title = destination.label
    if destination.service:
        title = f"{destination.service} = {title}"
    if not destination.address:
        title += f" ({family.value})"
    if sender and facts.client.pod:
        title += f", from pod {facts.client.pod.name} ({sender.source})"
    elif sender:
        title += f", from {_SENDERS.get(sender.origin, sender.source)}"
    return truncate(title)


def _on_endpoint_nodes(facts: Facts) -> Iterator[DestinationGroups]:
    """Yield a section about the endpoints' nodes for each source IP that packets arrive from."""
    results_by_source: dict[str, list[_NodeResult]] = {}
    affected_endpoints: dict[tuple[str, Diagnosis], list[str]] = {}
    for packet, response in facts.endpoint_responses:
        is_example = packet.trace.sender.is_example
        for trace in traces_of(response):
            diagnosis = diagnose_untranslated(trace, _FORWARDED, is_example=is_example)
            result = _NodeResult(packet.endpoint.node, diagnosis, trace.trace)
            results_by_source.setdefault(packet.source, []).append(result)
            affected_endpoints.setdefault((packet.source, diagnosis), []).append(packet.label)

    for source, results in results_by_source.items():
        groups = []
        for group in _group_by_diagnosis(results):
            endpoints = affected_endpoints[source, group.diagnosis]
            groups.append(_note_affected_endpoints(group, endpoints))
        title = f"On the endpoints' nodes, from {source}"
        yield DestinationGroups(title, groups, Family.of(source))


def _note_affected_endpoints(group: NodeGroup, endpoints: Sequence[str]) -> NodeGroup:
    """Return the group with a note listing the affected endpoints, if its result is unexpected."""
    if group.diagnosis.is_expected:
        return group
    notes = (f"affects {abbreviate_list(endpoints)}", *group.diagnosis.notes)
    return replace(group, diagnosis=replace(group.diagnosis, notes=notes))


def _group_by_diagnosis(results: Sequence[_NodeResult]) -> list[NodeGroup]:
    """Group nodes by diagnosis.

    Healthy groups come first, followed by groups with an unintended failure. All other groups, such
    as those with intentional drops or inconclusive results, come last.
    """
    nodes_by_diagnosis = group_nodes((result.node, result.diagnosis) for result in results)
    by_diagnosis = group_by(results, lambda result: result.diagnosis)
    groups = []
    for diagnosis, nodes in nodes_by_diagnosis.items():
        differs = len(nodes_by_diagnosis) > 1 and not diagnosis.is_expected
        is_notable = differs or len(results) == 1 or diagnosis.is_fault
        if is_notable and diagnosis not in {DEPENDS_ON_CLIENT, NO_ENDPOINT}:
            groups.append(NodeGroup(nodes, diagnosis, by_diagnosis[diagnosis][0].trace))
        else:
            groups.append(NodeGroup(nodes, diagnosis))
    return sorted(
        groups, key=lambda group: (not group.diagnosis.is_healthy, not group.diagnosis.is_fault)
    )
