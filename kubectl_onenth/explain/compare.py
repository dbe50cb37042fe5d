"""Compare what the nodes report with the API objects, and one round with another."""

import dataclasses
from collections.abc import Iterator, Mapping, Sequence

from msgspec.structs import replace

from agent.addresses import is_loopback, split_endpoint
from agent.diagnostics.node_report import NodeReport
from agent.diagnostics.probe.model import ProbeReport
from agent.diagnostics.programmed import Absence, ProgrammedDestination
from agent.diagnostics.target import ConnectTarget, Destination
from agent.linux.nft.chain import MAX_COMMENT
from agent.report.checks.findings import repeated_findings
from agent.text import truncate
from kubectl_onenth.explain.evidence import Difference, Evidence
from kubectl_onenth.explain.facts import Facts
from kubectl_onenth.objects.nodes import ClusterNode
from kubectl_onenth.objects.service_facts import ServiceEndpoint

NO_RULES = "no rule matches this address and port"
DELETED = "the rules of a deleted Service or port remain"


def rule_for(report: NodeReport, destination: Destination) -> ProgrammedDestination | None:
    """Return a node's rule for a destination, in which 0 and "" match any port and protocol."""
    family, address, port, protocol = destination.key
    for rule in report.rules.get(family, ()):
        if rule.address == address and port in {0, rule.port} and protocol in {"", rule.protocol}:
            return rule
    return None


def find_differences(
    facts: Facts, reports: Mapping[str, NodeReport]
) -> dict[tuple[str, Destination], Difference]:
    """Return where the nodes' rules disagree with the objects, skipping kube-proxy's nodes."""
    differences = {}
    for destination in filter(lambda each: each.has_rules, facts.all_destinations):
        for node in facts.translating_nodes(destination):
            report = reports.get(node.name)
            if report and report.absence is not Absence.KUBE_PROXY:
                differences[node.name, destination] = _difference(facts, node, report, destination)
    return {key: difference for key, difference in differences.items() if any(difference)}


def without_passing_differences(facts: Facts, evidence: Evidence) -> Evidence:
    """Drop the differences that disappear if the same rules are compared with newer ``facts``."""
    differences = _lasting_differences(facts, evidence.reports, evidence)
    return dataclasses.replace(evidence, differences=differences)


def _lasting_differences(
    facts: Facts, reports: Mapping[str, NodeReport], earlier: Evidence
) -> dict[tuple[str, Destination], Difference]:
    """Like ``find_differences``, but keep only what ``earlier`` has too."""
    differences = {}
    for key, difference in find_differences(facts, reports).items():
        if any(shared := difference.shared_with(earlier.differences.get(key, Difference()))):
            differences[key] = shared
    return differences


def _difference(
    facts: Facts, node: ClusterNode, report: NodeReport, destination: Destination
) -> Difference:
    port = facts.port_of(destination)
    rule = rule_for(report, destination)
    if port is None:
        return Difference(DELETED if rule else "")
    if report.closed_loopback and is_loopback(destination.address):
        return Difference(truncate(report.closed_loopback), is_ignored=True)
    if rule is None:
        kind = port.service.address_kind(destination)
        address = destination.address, destination.port, destination.protocol
        for ignored in report.ignored:
            if ignored.what == kind and ignored.covers(*address):
                return Difference(truncate(str(ignored)), is_ignored=True)
        return Difference(truncate(report.absence or NO_RULES))
    if rule.service != destination.service[:MAX_COMMENT] and rule.service != destination.service:
        # The user may not be allowed to see other namespaces. To look up an IP, they must be.
        is_visible = (
            rule.service.partition("/")[0] == port.service.namespace or not facts.target.service
        )
        owner = rule.service if is_visible else "a Service in another namespace"
        return Difference(truncate(f"the rules send this address to {owner}"))

    expected = port.service.expectation(destination, node)
    stale = (rule.endpoints.keys() - expected.endpoints) | (
        rule.local_endpoints.keys() - expected.local_endpoints
    )
    missing = (expected.endpoints - rule.endpoints.keys()) | (
        expected.local_endpoints - rule.local_endpoints.keys()
    )
    if port.service.record.endpoint_limit_problem(destination.family):
        # Each node keeps a part of the endpoints, and at least one.
        stale = {each for each in stale if not port.service.lists_endpoint(split_endpoint(each)[0])}
        missing = frozenset() if rule.all_endpoints else missing
    if ejected := ejected_ips(report, port.service.cluster_ips):
        # With endpoints ejected, topology hints may no longer apply, and terminating endpoints may
        # be all that is left.
        stale -= port.service.all_endpoints(destination)
        missing = frozenset(each for each in missing if split_endpoint(each)[0] not in ejected)
    return Difference(stale=frozenset(stale), missing=frozenset(missing))


def ejected_ips(report: NodeReport, cluster_ips: Sequence[str]) -> set[str]:
    """Return the endpoint IPs that a node has ejected from the Service with these cluster IPs."""
    return {ip for cluster_ip in cluster_ips for ip in report.ejected.get(cluster_ip, ())}


def ejections(facts: Facts) -> Iterator[tuple[str, ServiceEndpoint]]:
    """Yield each node's name with each of the ``known_endpoints`` that it has ejected."""
    for name, report in facts.evidence.reports.items():
        for port in facts.all_ports:
            if ips := ejected_ips(report, port.service.cluster_ips):
                yield from ((name, each) for each in port.endpoints if each.ip in ips)


def repeated_evidence(facts: Facts, first: Evidence, second: Evidence) -> Evidence:
    """Combine two rounds, keeping only the failures that occurred in both.

    ``facts`` were read after the second round. An endpoint that they no longer have can't be
    expected to answer a plain connection or a query. The probes are left for the judge.
    """
    responses = dict(first.responses) | dict(second.responses)
    for name, report in second.reports.items():
        earlier = first.reports[name].findings if name in first.reports else ()
        skipped = first.reports.get(name, report).probes.skipped + report.probes.skipped
        findings = repeated_findings(earlier, report.findings)
        responses[name] = replace(report, findings=findings, probes=ProbeReport(skipped=skipped))

    differences = _lasting_differences(facts, second.reports, first)
    dns_server = facts.dns.server if facts.dns else ""

    def is_current(target: ConnectTarget) -> bool:
        return target in facts.known_endpoints or split_endpoint(target.endpoint)[0] == dns_server

    # The second round only repeats the connections that failed.
    attempts = [attempt for attempt in first.attempts if not attempt.connection.has_failed]
    attempts = [each for each in (*attempts, *second.attempts) if is_current(each.endpoint.target)]

    unanswered = {each.target for each in first.answers if not each.dns and is_current(each.target)}
    answers = [q for q in second.answers or first.answers if q.dns or q.target in unanswered]
    return dataclasses.replace(
        second,
        responses=responses,
        differences=differences,
        attempts=attempts,
        answers=answers,
        sample_pods=first.sample_pods,
        first_round=first,
    )
