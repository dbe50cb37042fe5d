"""Word the failures of ``explain --connect``, and name the NetworkPolicies that may matter.

A failure is named after the rule or hop in its trace. If no node saw a probe being stopped, the
plain connection from the endpoint's own node tells a broken pod from a broken
network.
"""

from collections.abc import Hashable, Iterator, Sequence

from msgspec.structs import replace

from agent.addresses import Family, is_loopback, split_endpoint
from agent.diagnostics.probe.judge import Cell, Verdict, why_untested
from agent.diagnostics.probe.model import Origin, Outcome
from agent.diagnostics.probe.summary import inconclusive
from agent.text import abbreviate_list, fitting_list, group_by, unique
from kubectl_onenth.explain.checks.conclusion import Conclusion, Severity, endpoint_list, failure
from kubectl_onenth.explain.facts import Facts
from kubectl_onenth.objects.network_policies import policy_list
from kubectl_onenth.objects.readiness import why_not_ready
from kubectl_onenth.reports.cluster_report import unchecked_nodes
from kubectl_onenth.reports.responses import NoResponseCause

_TEST_A_CLIENT = "To test a client, run with --from pod/NAME --connect."
_CHECK_THE_NETWORK = (
    "Check the network between the nodes: their routes, and whether a firewall or security group"
    " blocks the tunnel's port or the pods' IPs."
)


def check(facts: Facts) -> Iterator[Conclusion]:
    """Yield a conclusion for each cause of failed cells, with those that name a rule first."""
    evidence = facts.evidence
    ignored = {key for key, difference in evidence.differences.items() if difference.is_ignored}
    served = (cell for cell in evidence.cells if (cell.node, cell.path.destination) not in ignored)
    failed = [cell for cell in served if cell.verdict is Verdict.FAIL]
    failed.sort(key=lambda cell: cell.path.destination.is_external)
    failed.sort(key=lambda cell: facts.is_for_dns(cell.path.destination))
    dead = {attempt.endpoint for attempt in evidence.failed_attempts if attempt.is_from_own_node}
    traced = [cell for cell in failed if cell.fate.has_cause]
    silent = [c for c in failed if not (c.fate.has_cause or facts.endpoint_of(c) in dead)]

    def cause(cell: Cell) -> Hashable:
        destination = cell.path.destination
        what = cell.fate.text if cell.fate.has_cause else cell.fate.outcome
        return what, destination.family, facts.is_for_dns(destination)

    yield from (_conclusion(facts, cells) for cells in group_by(traced, cause).values())
    yield from _dead_endpoints(facts)
    yield from (_conclusion(facts, cells) for cells in group_by(silent, cause).values())


def untested(facts: Facts, others: Sequence[Conclusion]) -> Iterator[Conclusion]:
    """Yield the cause if ``--connect`` tested no path to the target. It may be among ``others``."""
    evidence, pod = facts.evidence, facts.client.pod
    cells = [cell for cell in evidence.cells if not facts.is_for_dns(cell.path.destination)]
    if evidence.is_outdated or not (facts.connect and (cause := why_untested(cells))):
        return
    responses = ((node.name, evidence.responses.get(node.name)) for node in facts.client_nodes)
    unchecked = [] if cells else unchecked_nodes(responses)
    brief = ""
    if not cells:
        causes = [f"on {fitting_list(group.nodes)}, {group.reason}" for group in unchecked]
        if any(map(facts.is_outside_source_ranges, facts.destinations)):
            causes.append("loadBalancerSourceRanges admits only some clients (use --from IP)")
        cause = [*causes, *(other.text for other in others), cause][0]
    elif egress := facts.egress_policies(pod):
        denial = f"{policy_list(egress)} the pod, and may deny its traffic"
        cause, brief = f"{cause}; {denial}", denial
    subject = f"pod {pod.name} could not" if pod else "no path could"
    yield Conclusion(
        f"{subject} be tested: {cause}",
        severity=Severity.UNTESTED,
        brief=f"not tested: {brief or cause}",
        unchecked=tuple(unchecked[0].nodes if unchecked else ()),
    )


def check_unknown(facts: Facts) -> Iterator[Conclusion]:
    """Say what happened to the probes that prove nothing, unless others prove a failure."""
    cells = facts.evidence.cells
    if why_untested(cells) or any(cell.verdict is Verdict.FAIL for cell in cells):
        return

    def host_of(cell: Cell) -> str:
        endpoint = facts.endpoint_of(cell)
        return (endpoint and endpoint.node) or split_endpoint(cell.fate.endpoint)[0]

    for text, brief, same, is_suspect in inconclusive(cells, facts.describe, host_of):
        notes = [*_affected(facts, same)]
        if same[0].fate.has_failed and same[0].fate.text not in text:
            notes.insert(0, f"The trace on {same[0].place}: {same[0].fate.text}.")
        if same[0].fate.outcome is Outcome.TOO_LARGE:
            notes.append(
                f"Small packets pass from {abbreviate_list(unique(c.node for c in same))}."
            )
        if (doubt := same[0].doubt) not in text and same[0].fate.has_failed:
            notes.append(f"However, {doubt}.")
        is_for_dns = all(facts.is_for_dns(cell.path.destination) for cell in same)
        severity = Severity.INCONCLUSIVE if is_suspect and not is_for_dns else Severity.NOTE
        scope = "for DNS, " if is_for_dns else ""
        yield Conclusion(scope + text, tuple(notes), severity, brief=scope + (brief or text))


def _dead_endpoints(facts: Facts) -> Iterator[Conclusion]:
    """Report the endpoints that fail from their own node. ``listeners.py`` words the refusals."""
    failed = (a for a in facts.evidence.failed_attempts if a.is_from_own_node)
    silent = (attempt for attempt in failed if not attempt.shows_no_listener)
    for family, attempts in group_by(silent, lambda each: Family.of(each.endpoint.ip)).items():
        endpoints = [attempt.endpoint for attempt in attempts]
        labels = [endpoint.label for endpoint in endpoints]
        place = "its own node" if len(attempts) == 1 else "their own nodes"
        results = " or ".join(unique(attempt.connection.result.value for attempt in attempts))
        text, brief = (
            f"connections to {names} fail even from {place}: {results}"
            for names in (abbreviate_list(labels), endpoint_list(endpoints, fitting_list))
        )
        pods = filter(None, map(facts.pods.of_endpoint, endpoints))
        notes = (f"Pod {p.name} is not ready: {why}." for p in pods if (why := why_not_ready(p)))
        yield Conclusion(text, tuple(notes), family=family, brief=brief)


def _conclusion(facts: Facts, cells: Sequence[Cell]) -> Conclusion:
    """Report cells that failed in the same way."""
    first = cells[0]
    fate, destination = first.fate, first.path.destination
    nodes = unique(cell.place if fate.has_cause else cell.node for cell in cells)
    nodes = [name for name in facts.nodes if name in nodes] or nodes
    endpoints = unique(filter(None, map(facts.endpoint_of, cells)))
    hosts = unique(endpoint.node for endpoint in endpoints)
    groups = unchecked_nodes(facts.evidence.responses.items())
    unchecked = {node: group.cause for group in groups for node in group.nodes}
    policies = abbreviate_list(facts.policies_on(first))
    symptom = "refused by" if fate.outcome is Outcome.REFUSED else "no reply from"
    are_pods_fine = all(
        endpoint and endpoint.node not in {"", cell.node} and facts.evidence.accepting([endpoint])
        for cell, endpoint in zip(cells, map(facts.endpoint_of, cells), strict=True)
    )

    # Some causes make a better sentence without "connections fail on NODES".
    sentence, named = "", []
    cause = f"{symptom} {endpoint_list(endpoints, fitting_list) if endpoints else 'the pods'}"
    if fate.is_policy:
        cause = "denied by a NetworkPolicy"
        cause += f"; check {policies}" if policies else f", {fate.text}"
    elif fate.has_cause or fate.outcome is Outcome.LOST_IN_TRANSIT:
        cause = fate.text
    elif fate.outcome is Outcome.NO_REPLY and hosts and unchecked.keys() >= set(hosts):
        cause = f"{symptom} the pods on {fitting_list(hosts)}, which could not be checked"
        named = hosts
        if all(unchecked[host] is NoResponseCause.TIMEOUT for host in hosts):
            sentence = (
                f"no response from {fitting_list(hosts)}, and connections to the pods there fail"
            )
    elif policies:
        cause = f"{symptom} the pods, probably due to a NetworkPolicy; check {policies}"
    elif are_pods_fine:
        own = "is reachable from its own node"
        own = own if len(endpoints) == 1 else "are reachable from their own nodes"
        pods = endpoint_list(endpoints, fitting_list)
        sentence = f"{pods} {own}, but not from {fitting_list(nodes)}"

    trace = (
        [] if fate.text in (sentence or cause) else [f"The trace on {first.place}: {fate.text}."]
    )
    conclusion = failure(facts, destination, nodes, cause, *trace, *_notes(facts, cells))
    conclusion = replace(conclusion, unchecked=tuple(named))
    if sentence:
        conclusion = replace(conclusion, text=sentence, brief="")
    elif policies and not fate.has_cause and policies in cause:
        conclusion = replace(conclusion, brief=cause)  # the nodes aren't to blame
    return conclusion.about_dns(facts) if facts.is_for_dns(destination) else conclusion


def _affected(facts: Facts, cells: Sequence[Cell]) -> Iterator[str]:
    if rule := cells[0].fate.rule:
        yield f"The rule: {rule}"
    sources = abbreviate_list(unique(facts.describe(cell.path.source) for cell in cells))
    labels = unique(e.label if (e := facts.endpoint_of(c)) else c.path.label for c in cells)
    yield f"This affects probes from {sources} to {abbreviate_list(labels)}."


def _notes(facts: Facts, cells: Sequence[Cell]) -> Iterator[str]:
    first = cells[0]
    fate, destination = first.fate, first.path.destination
    yield from _affected(facts, cells)
    if fate.outcome is Outcome.LOST_IN_TRANSIT:
        yield f"They left {first.node} with the source {fate.source_ip}, and no node dropped them."
        yield _CHECK_THE_NETWORK
    elif fate.is_policy or not fate.has_cause:
        yield from _policy_notes(facts, first)
    is_on_node_ip = destination.is_on_node and not is_loopback(destination.address)
    if fate.outcome is Outcome.UNTRANSLATED and is_on_node_ip:
        yield "Node ports are only served on the IPs that nodePortAddresses selects."

    # Failover retries a client's connection at another endpoint, but leaves probes alone.
    others = (c for c in facts.evidence.cells if c.path.unaimed == first.path.unaimed)
    has_other = any(c.node == first.node and c.verdict is Verdict.PASS for c in others)
    if not fate.has_cause and has_other and facts.has_retries(destination, first.node):
        yield "Other endpoints respond, so failover may be hiding this from clients."


def _policy_notes(facts: Facts, cell: Cell) -> Iterator[str]:
    """Yield the policies that select each end, and what they see differently from the client."""
    source, endpoint = cell.path.source, facts.endpoint_of(cell)
    if egress := facts.egress_policies(facts.pod_of(source)):
        yield f"{policy_list(egress)} {facts.describe(source)} for egress."
    if endpoint and (ingress := facts.ingress_policies([endpoint])):
        yield f"{policy_list(ingress)} pod {endpoint.name} for ingress."
    if not facts.policies_on(cell):
        return

    service_port = next((port.spec.port for port in facts.ports if endpoint in port.endpoints), 0)
    if endpoint and service_port not in {0, endpoint.port}:
        yield f"Policies see the pod's port {endpoint.port_text}, not the Service's {service_port}."
    if source.ip and cell.fate.source_ip not in {"", source.ip}:
        yield f"They see the source {cell.fate.source_ip}, because a node masquerades the client."


def remarks(facts: Facts) -> Iterator[Conclusion]:
    """Yield notes about the policies that select the endpoints or the client pod."""
    client, cells = facts.client, facts.evidence.cells
    ingress = facts.ingress_policies(facts.endpoints())
    if ingress and not (cells and client.origin):
        notes = [_TEST_A_CLIENT]
        from_nodes = (cell for cell in cells if cell.path.source.origin is Origin.NODE)
        remote = [c for c in from_nodes if (e := facts.endpoint_of(c)) and e.node != c.node]
        if remote and all(cell.verdict is Verdict.PASS for cell in remote):
            notes.insert(0, "Nodes can connect: they are allowed, or policies aren't enforced.")
        text = f"the result depends on the client: {policy_list(ingress)} the pods"
        yield Conclusion(text, tuple(notes), Severity.NOTE)

    # Probes are injected at the node's end of the pod's interface.
    egress = facts.egress_policies(client.pod)
    if egress and client.pod and not any(cell.fate.met_policy for cell in cells):
        text = f"{policy_list(egress)} pod {client.pod.name}, and may deny its traffic or its DNS"
        note = "Run with --connect to test it."
        if facts.connect:
            note = "No policy's rules were in the trace, which doesn't cover the inside of the pod."
        brief = f"NetworkPolicy {fitting_list(egress)} may deny the client"
        yield Conclusion(text, (note,), Severity.NOTE, brief=brief)
