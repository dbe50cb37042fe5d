"""Report nodes whose rules disagree with the objects, or whose routes or sysctls are wrong.

Also report the drops that the Service itself asks for, through a traffic policy or source ranges.
None of this needs ``--connect``.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from agent.addresses import Family, contains
from agent.diagnostics.probe.judge import Verdict
from agent.diagnostics.target import Destination
from agent.report.checks.findings import Finding
from agent.text import abbreviate_list, fitting_list, group_by, unique
from kubectl_onenth.explain.checks.conclusion import (
    Conclusion,
    Severity,
    failure,
    failure_text,
    nodes_text,
)
from kubectl_onenth.explain.compare import ejections
from kubectl_onenth.explain.evidence import Difference
from kubectl_onenth.explain.facts import Facts
from kubectl_onenth.reports.cluster_report import group_nodes

_OUT_OF_DATE = "'kubectl onenth status' shows why a node's rules are out of date."


def check_ignored_addresses(facts: Facts) -> Iterator[Conclusion]:
    """Yield the external, load balancer and loopback IPs that nodes leave out on purpose."""
    differences = facts.evidence.differences.items()
    pairs = unique((node, each.problem) for (node, _), each in differences if each.is_ignored)
    for problem, nodes in group_nodes(pairs).items():
        text, *advice = problem.split(". ", 1)
        yield Conclusion(
            text, (*advice, f"That address is not served on {nodes_text(facts, nodes)}.")
        )


def check_source_ranges(facts: Facts) -> Iterator[Conclusion]:
    """Yield the clients that ``loadBalancerSourceRanges`` shuts out, whatever else is wrong."""
    for destination in facts.destinations:
        if not (port := facts.port_of(destination)) or not destination.has_rules:
            continue
        ip = facts.client.ips.get(destination.family)
        if port.service.denies_everyone(destination):
            # One of two IP families may be closed on purpose.
            is_needed = ip or {each.family for each in facts.destinations} == {destination.family}
            severity = Severity.FAULT if is_needed else Severity.NOTE
            yield Conclusion(port.service.describe_source_ranges(destination), severity=severity)
        elif ip and facts.is_outside_source_ranges(destination):
            text = f"{port.service.describe_source_ranges(destination)}, not {ip}"
            yield Conclusion(text, brief=f"the load balancer's source ranges deny {ip}")


def check_denied_internal_client(facts: Facts) -> Iterator[Conclusion]:
    """Yield a note if a pod or node, whose probes go to the cluster IP, can't use the balancer."""
    if not facts.target.service or facts.client.can_be_external:
        return
    client_ips = [*facts.client.ips.values()] or [ip for n in facts.client_nodes for ip in n.ips]
    for service, spec, family, _ in facts.ports:
        ips = [ip for ip in client_ips if Family.of(ip) is family]
        for destination in service.destinations(spec, family):
            ranges = service.source_ranges(destination)
            denied = [ip for ip in ips if not any(contains(cidr, ip) for cidr in ranges)]
            if ranges and denied:
                client = (
                    f"pod {facts.client.pod.name}" if facts.client.pod else fitting_list(denied)
                )
                text = f"{service.source_ranges_origin} denies {client} at {destination.address}"
                note = f"{service.describe_source_ranges(destination)}, not {denied[0]}."
                yield Conclusion(text, (note, "The cluster IP is not restricted."), Severity.NOTE)


def check(facts: Facts) -> Iterator[Conclusion]:
    """Yield the problems with each destination, and then those with routes and sysctls."""
    for destination in facts.all_destinations:
        conclusions = [*_check_differences(facts, destination), *_check_intent(facts, destination)]
        for conclusion in conclusions:
            yield conclusion.about_dns(facts) if facts.is_for_dns(destination) else conclusion

    reports = facts.evidence.reports
    pairs = ((name, finding) for name, report in reports.items() for finding in report.findings)
    for finding, nodes in group_nodes(pairs).items():
        yield from _check_finding(facts, finding, nodes)


def check_ejections(facts: Facts) -> Iterator[Conclusion]:
    """Yield a note for each ejected node, because ejection hides its failure from clients."""
    own = facts.endpoints()
    for dead, pairs in group_by(ejections(facts), lambda pair: pair[1].node).items():
        nodes = nodes_text(facts, unique(node for node, _ in pairs))
        ips = abbreviate_list(unique(endpoint.ip for _, endpoint in pairs))
        traffic = "connections" if any(each in own for _, each in pairs) else "DNS queries"
        # If the node has responded to us, it may be the others that are cut off.
        origin = f" from {nodes}" if dead in facts.evidence.reports else ""
        text = f"{dead or ips} is unreachable{origin}, so {traffic} go to the other endpoints"
        note = f"Ejected on {nodes}: {ips}."
        yield Conclusion(text, (note,), Severity.NOTE, unchecked=(dead,))


def describe_difference(difference: Difference) -> str:
    """Return a phrase that says how a node's rules are wrong."""
    texts = [difference.problem.partition(". ")[0]]
    if stale := abbreviate_list(sorted(difference.stale)):
        texts.append(f"the rules have {stale}, but the EndpointSlices don't")
    if missing := abbreviate_list(sorted(difference.missing)):
        texts.append(f"the rules lack {missing} from the EndpointSlices")
    return "; ".join(filter(None, texts))


def _check_differences(facts: Facts, destination: Destination) -> Iterator[Conclusion]:
    differences = facts.evidence.differences
    pairs = ((node, each) for (node, key), each in differences.items() if key == destination)
    for difference, nodes in group_nodes(pairs).items():
        if difference.is_ignored:
            continue
        cause = describe_difference(difference)
        conclusion = failure(facts, destination, nodes, cause, _OUT_OF_DATE)
        if not (difference.problem or difference.stale):
            text = f"the rules are out of date on {nodes_text(facts, nodes)}: {cause}"
            conclusion = replace(conclusion, text=text)
        yield conclusion


def _check_intent(facts: Facts, destination: Destination) -> Iterator[Conclusion]:
    """Report the clients that a Local traffic policy shuts out."""
    port = facts.port_of(destination)
    if not (port and port.endpoints and destination.has_rules):
        return
    if destination.family in facts.client.ips and facts.is_outside_source_ranges(destination):
        return  # the client never gets as far as the policy

    nodes = facts.translating_nodes(destination)
    lacking = [node.name for node in nodes if facts.lacks_local_endpoint(destination, node)]
    if not lacking:
        return
    cause = f"no local endpoints, and {port.service.local_policy(destination)} is Local"

    # Clients may use another node, unless the user named the client or the node's address.
    is_tied = facts.client.origin is not None
    if destination.is_external:
        is_tied = any(node.has_address(facts.target.address) for node in nodes)
    has_alternative = not is_tied and any(each.node in facts.nodes for each in port.endpoints)
    if len(lacking) == len(nodes) and not has_alternative:
        yield failure(facts, destination, lacking, cause)
        return

    # A load balancer's health check keeps clients away from the nodes that would drop them.
    if not (destination.is_external and port.service.has_health_check):
        text = f"{failure_text(facts, destination, 'are dropped', lacking)}: {cause}"
        brief = f"connections are dropped on {nodes_text(facts, lacking)}: {cause}"
        yield Conclusion(text, severity=Severity.NOTE, brief=brief)


def _check_finding(facts: Facts, finding: Finding, nodes: list[str]) -> Iterator[Conclusion]:
    """Report a route or sysctl. Only a probe can tell whether a default route is enough."""
    severity, verb = Severity.FAULT, "fail"
    if finding.example_route:
        sent = (cell for cell in facts.evidence.cells if cell.node in nodes)
        tried = [c for c in sent if (e := facts.endpoint_of(c)) and e.ip in finding.endpoints]
        if any(cell.verdict is Verdict.PASS for cell in tried):
            return
        if not any(cell.verdict is Verdict.FAIL for cell in tried):
            severity, verb = Severity.NOTE, "may fail"

    # A sysctl's finding ends with its name and value, which matter more than the effect.
    start = f"connections {verb} on {nodes_text(facts, nodes)}"
    text, brief = f"{start}: {finding.text}", f"{start}: {finding.text.rpartition(': ')[2]}"
    yield Conclusion(text, (f"should be: {finding.expected}",), severity, finding.family, brief)
