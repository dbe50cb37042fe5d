"""Interpret the probes of ``explain --connect``, and name the NetworkPolicies that may matter.

A probe only speaks for the client that it was sent as. NetworkPolicies often deny nodes while pods
work, and a firewall may treat a made-up outside address differently from real ones.
"""

from __future__ import annotations

import ipaddress
from typing import TYPE_CHECKING, NamedTuple

from agent.diagnostics.probe.model import Origin, Outcome
from agent.text import abbreviate_list, group_by, unique
from kubectl_onenth.explain.checks.conclusion import Conclusion, Severity, failure_text

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from agent.diagnostics.probe.model import ProbeResult
    from agent.state.model import Family
    from kubectl_onenth.explain.facts import Facts

TEST_A_CLIENT = "To test a client, run with --from pod/NAME --connect."


class _Failure(NamedTuple):
    """What the failed probes that are reported together have in common.

    ``external`` is the label of a node port or external address, and is otherwise empty.
    """

    cause: str
    severity: Severity
    family: Family
    external: str
    is_for_dns: bool


def check(facts: Facts) -> Iterator[Conclusion]:
    """Yield a conclusion for each cause of failed probes, with those that name a rule first."""
    failed = sorted(facts.evidence.failed_probes, key=lambda r: (not r.fate.has_cause, r.is_direct))
    for failure, results in group_by(failed, lambda result: _classify(facts, result)).items():
        if failure:
            conclusion = _conclusion(facts, failure, results)
            yield conclusion.about_dns(facts) if failure.is_for_dns else conclusion
    yield from _check_coverage(facts)


def _classify(facts: Facts, result: ProbeResult) -> _Failure | None:
    """Return how to report a failed probe, or None if it is irrelevant or reported elsewhere."""
    fate, destination = result.fate, result.probe.destination
    is_client = result.probe.source.origin is facts.client.origin
    if facts.client.origin is Origin.POD and not is_client:
        return None

    if fate.has_cause:
        cause, severity = _judge_cause(facts, result, is_client=is_client)
    else:
        cause, severity = _judge_silence(facts, result, is_client=is_client)
    if not cause:
        return None
    external = destination.label if destination.is_external else ""
    return _Failure(cause, severity, destination.family, external, facts.is_for_dns(destination))


def _judge_cause(facts: Facts, result: ProbeResult, *, is_client: bool) -> tuple[str, Severity]:
    """Judge a probe that a node saw being stopped or lost."""
    fate = result.fate
    if fate.is_policy:
        policies = _policies(facts, result)
        if not is_client:
            cause = "" if policies else "a network policy denies nodes, but may allow pods"
            return cause, Severity.NOTE
        check_policies = f"; check {abbreviate_list(policies)}" if policies else f", {fate.text}"
        return f"denied by a NetworkPolicy{check_policies}", Severity.FAULT
    if fate.depends_on_source:
        return f"{fate.text}, depending on the client's address", Severity.NOTE
    return fate.text, Severity.FAULT


def _judge_silence(facts: Facts, result: ProbeResult, *, is_client: bool) -> tuple[str, Severity]:
    """Judge a probe that was refused or got no reply, although no node saw it being stopped."""
    symptom = "refused by" if result.fate.outcome is Outcome.REFUSED else "no reply from"
    endpoint = facts.endpoint_of(result)
    if endpoint is None:
        return _judge_unknown_endpoint(facts, result, symptom, is_client=is_client)

    failures = [each for each in facts.evidence.failed_attempts if each.endpoint == endpoint]
    if any(attempt.is_from_own_node for attempt in failures):
        return "", Severity.NOTE  # the pod itself is at fault
    # A probe's TTL may be too low to reach a server on the internet.
    is_far = not endpoint.node and ipaddress.ip_address(endpoint.ip).is_global
    if not is_far and (policies := _policies(facts, result)):
        cause = f"probably due to a NetworkPolicy; check {abbreviate_list(policies)}"
        return f"{symptom} the pods, {cause}" if is_client else "", Severity.FAULT
    if failures and result.probe.source.origin is Origin.NODE:
        return "", Severity.NOTE  # connections.py compares the nodes

    is_doubtful = is_far or (not is_client and facts.unknown_policies)
    subject = "the pods" if endpoint.pod else "the endpoints"
    return f"{symptom} {subject}", Severity.NOTE if is_doubtful else Severity.FAULT


def _judge_unknown_endpoint(
    facts: Facts, result: ProbeResult, symptom: str, *, is_client: bool
) -> tuple[str, Severity]:
    address, destination = result.fate.endpoint, result.probe.destination
    port = facts.port_of(destination) if destination.has_rules else None
    if port and address in port.service.all_endpoints(destination):
        return f"{symptom} {address}, which is terminating", Severity.NOTE
    if result.is_direct or destination.is_on_node:
        is_doubtful = not is_client and facts.unknown_policies
        return f"{symptom} {address}", Severity.NOTE if is_doubtful else Severity.FAULT
    if address in facts.evidence.initial_endpoints:
        return f"{symptom} the pods", Severity.FAULT  # it was only removed during this run
    return f"the rules send them to {address}, which is no longer an endpoint", Severity.FAULT


def _policies(facts: Facts, result: ProbeResult) -> list[str]:
    """Return the NetworkPolicies that select either end of a probe's connection."""
    endpoint = facts.endpoint_of(result)
    port = facts.port_of(result.probe.destination)
    endpoints = [endpoint] if endpoint else port.endpoints if port else []
    is_from_pod = result.probe.source.origin is Origin.POD
    egress = facts.egress_policies() if is_from_pod else []
    return unique(egress + facts.ingress_policies(endpoints))


def _conclusion(facts: Facts, failure: _Failure, results: Sequence[ProbeResult]) -> Conclusion:
    first = results[0]
    verb = "fail" if failure.severity is Severity.FAULT else "may fail"
    nodes = unique(result.place for result in results)
    text = f"{failure_text(facts, first.probe.destination, verb, nodes)}: {failure.cause}"
    notes = tuple(_notes(facts, failure, results))
    return Conclusion(text, notes, failure.severity, failure.family)


def _notes(facts: Facts, failure: _Failure, results: Sequence[ProbeResult]) -> Iterator[str]:
    first = results[0]
    fate, source, destination = first.fate, first.probe.source, first.probe.destination
    if fate.text not in failure.cause:
        yield f"The trace on {first.place}: {fate.text}."
    if fate.rule:
        yield f"The rule: {fate.rule}"

    endpoints = unique(filter(None, map(facts.endpoint_of, results)))
    if endpoints:
        labels = abbreviate_list([endpoint.label for endpoint in endpoints])
        yield f"This affects probes from {facts.client.describe(source)} to {labels}."
    if fate.is_policy or not fate.has_cause:
        yield from _policy_notes(facts, first)

    if fate.outcome is Outcome.UNTRANSLATED and destination.is_on_node:
        yield "Node ports are only served on the IPs that nodePortAddresses selects."
    if source.is_made_up and fate.outcome is not Outcome.UNTRANSLATED:
        yield "The outside address is made up, and others may differ. To test one, pass --from IP."
    has_working_endpoint = facts.evidence.accepting(facts.endpoints())
    if has_working_endpoint and not fate.has_cause and not _policies(facts, first):
        yield "If only some endpoints fail, failover may be hiding it from clients."


def _policy_notes(facts: Facts, result: ProbeResult) -> Iterator[str]:
    """Yield the policies that select each end, and what they see differently from the client."""
    source, endpoint = result.probe.source, facts.endpoint_of(result)
    if facts.client.pod and source.origin is Origin.POD and (egress := facts.egress_policies()):
        yield f"{policy_list(egress)} pod {facts.client.pod.name} for egress."
    if endpoint and (ingress := facts.ingress_policies([endpoint])):
        yield f"{policy_list(ingress)} pod {endpoint.name} for ingress."
    if not _policies(facts, result):
        if result.fate.is_policy and facts.client.origin is None:
            yield TEST_A_CLIENT
        return

    service_port = next((port.spec.port for port in facts.ports if endpoint in port.endpoints), 0)
    if endpoint and service_port not in {0, endpoint.port}:
        yield f"Policies see the pod's port {endpoint.port_text}, not the Service's {service_port}."
    if source.ip and result.fate.source_ip not in {"", source.ip}:
        yield f"They see the source {result.fate.source_ip}, because a node masquerades the client."


def _check_coverage(facts: Facts) -> Iterator[Conclusion]:
    """Keep the verdict from claiming success if the named client's path couldn't be followed."""
    client = facts.client
    if not (facts.connect and client.ips and client.origin is not Origin.NODE):
        return
    own = [each for each in facts.evidence.probes if each.probe.source.origin is client.origin]
    own = [each for each in own if not facts.is_for_dns(each.probe.destination)]
    reports = facts.evidence.reports.values()
    if own and all(result.fate.outcome is Outcome.UNSEEN for result in own):
        text = f"the probes from {client.describe(own[0].probe.source)} were {own[0].fate.text}"
        yield Conclusion(text, severity=Severity.INCONCLUSIVE)
    elif not own and any(report.probes.skipped for report in reports):
        text = "the client's own path was not checked, because no probe could be sent"
        yield Conclusion(text, severity=Severity.INCONCLUSIVE)


def remarks(facts: Facts) -> Iterator[Conclusion]:
    """Yield notes about the policies that select the endpoints or the client pod."""
    client, evidence = facts.client, facts.evidence
    own_probes = [each for each in evidence.probes if each.probe.source.origin is client.origin]
    was_tested = any(each.fate.outcome is not Outcome.UNSEEN for each in own_probes)

    ingress = facts.ingress_policies(facts.endpoints())
    if ingress and not was_tested:
        notes = [TEST_A_CLIENT]
        remote = [attempt for attempt in evidence.attempts if not attempt.is_from_own_node]
        if evidence.has_failures:
            notes.insert(0, "Connections from nodes fail, but a policy may still allow pods.")
        elif remote:
            notes.insert(0, "Nodes can connect: they are allowed, or policies aren't enforced.")
        text = f"the result depends on the client: {policy_list(ingress)} the pods"
        yield Conclusion(text, tuple(notes), Severity.NOTE)

    probed = {each.probe.destination for each in own_probes}
    untested = [each.label for each in facts.destinations if each not in probed]
    if was_tested and untested and (ingress or facts.egress_policies()):
        text = f"a NetworkPolicy may deny {abbreviate_list(untested)}, which no probe tested"
        yield Conclusion(text, severity=Severity.NOTE)

    # Probes are injected at the node's end of the pod's interface.
    egress = facts.egress_policies()
    if egress and client.pod and not any(each.fate.met_policy for each in own_probes):
        text = f"{policy_list(egress)} pod {client.pod.name}, and may deny its traffic or its DNS"
        note = "Run with --connect to test it."
        if facts.connect:
            note = "No policy's rules were in the trace, which doesn't cover the inside of the pod."
        yield Conclusion(text, (note,), Severity.NOTE)


def policy_list(names: Sequence[str]) -> str:
    """Return "NetworkPolicy a selects" or "NetworkPolicies a, b select"."""
    if len(names) == 1:
        return f"NetworkPolicy {names[0]} selects"
    return f"NetworkPolicies {abbreviate_list(names)} select"
