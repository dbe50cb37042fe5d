"""Check that the client can resolve the Service's DNS name.

A failure must follow from API objects, the kubelet's configuration or a real query (``--connect``),
which is sent from a node rather than from the pod. Any DNS server may forward to the cluster's DNS,
so one that wasn't queried gets at most a note.

See https://kubernetes.io/docs/concepts/services-networking/dns-pod-service/
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from agent.diagnostics.checks.explain_target import parse_service_name
from agent.state.model import Family
from agent.text import abbreviate_list
from kubectl_onenth.explain.checks import pods
from kubectl_onenth.explain.checks.conclusion import Conclusion, Severity, has_fault
from kubectl_onenth.explain.checks.policies.denial import Denial
from kubectl_onenth.explain.checks.rules import is_address_without_service
from kubectl_onenth.explain.facts.dns_names import (
    full_name,
    uses_node_resolver,
)
from kubectl_onenth.explain.facts.isolation import as_party, may_deny_nodes
from kubectl_onenth.objects.network_policies import Direction, Party

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator

    from kubectl_onenth.explain.facts.model import DnsFacts, Facts, Lookup
    from kubectl_onenth.objects.pod_object import PodObject
    from kubectl_onenth.objects.service_facts import ServiceFacts

    # The type of ``runner.run_checks``, which is passed in to avoid a circular import.
    _Runner = Callable[[Facts], list[Conclusion]]


def check(facts: Facts, run_checks: _Runner) -> Iterator[Conclusion]:
    """Report problems with the name's domain, the client pod's DNS settings and its DNS server.

    ``run_checks`` runs the full set of checks. It is used to diagnose the connection to the DNS
    server in the same way as a connection to any other Service.
    """
    dns, pod = facts.dns, facts.client.pod
    if dns is None:
        return
    yield from _check_domain(dns)
    if dns.unnamed_pod:
        yield _wrong_subdomain(dns.unnamed_pod)
    if pod:
        yield from _check_host_aliases(pod, dns.service)
    if pod and uses_node_resolver(pod):
        yield _node_resolver_note(pod)
    elif pod and dns.dns_server:
        yield from _check_dns_server(dns, pod, run_checks)
    elif dns.outage:
        yield from _explain_outage(dns, dns.outage)


def _check_domain(dns: DnsFacts) -> Iterator[Conclusion]:
    """Report a target such as ``web.shop.svc.example`` whose suffix isn't the cluster domain."""
    domain = dns.kubelet.domain
    if dns.kubelet.cluster_domain and dns.target.domain not in {"", domain}:
        text = f"the cluster's domain is {domain}, not {dns.target.domain}"
        yield Conclusion(text, (f"Use the name {full_name(dns.target.service, domain)}.",))


def _wrong_subdomain(pod: PodObject) -> Conclusion:
    cause = f"its subdomain is {pod.spec.subdomain}, but no Service of that name selects it"
    note = "A StatefulSet's serviceName must be the name of its headless Service."
    return Conclusion(f"pod {pod.name} has no DNS name: {cause}", (note,), Severity.NOTE)


def _check_host_aliases(pod: PodObject, service: ServiceFacts) -> Iterator[Conclusion]:
    """Report ``hostAliases`` entries that point the Service's name at an unrelated IP."""
    addresses = {*service.cluster_ips, *service.ready_addresses}
    for alias in pod.spec.host_aliases or ():
        for name in alias.hostnames or ():
            named_service, _ = parse_service_name(name, pod.namespace)
            if named_service == service.name and alias.ip not in addresses:
                text = f"hostAliases of pod {pod.name} resolves {name} to {alias.ip}"
                yield Conclusion(text, severity=Severity.NOTE)


def _node_resolver_note(pod: PodObject) -> Conclusion:
    cause = "it has hostNetwork and dnsPolicy ClusterFirst"
    if pod.spec.dns_policy == "Default":
        cause = "its dnsPolicy is Default"
    correct_policy = "ClusterFirstWithHostNet" if pod.spec.host_network else "ClusterFirst"
    text = f"pod {pod.name} uses its node's DNS server, not the cluster's DNS: {cause}"
    remedy = f"Set dnsPolicy to {correct_policy} if the pod can't resolve Service names."
    return Conclusion(text, (remedy,), Severity.NOTE)


def _explain_outage(dns: DnsFacts, outage: Facts) -> Iterator[Conclusion]:
    """Report why the DNS Service has no endpoints. It's a failure if pods are known to use it."""
    is_bypassed = dns.dns_server not in dns.cluster_ips
    if is_bypassed and not any(outage.pods.selected_by(port.service) for port in outage.ports):
        return  # It was scaled to zero in favor of another server.
    is_used = not (is_bypassed or dns.is_server_assumed)
    for cause in pods.check(outage):
        text = f"the cluster's DNS {outage.target.service} has no ready endpoint: {cause.text}"
        yield Conclusion(text, cause.notes, Severity.FAULT if is_used else Severity.NOTE)


def _check_dns_server(dns: DnsFacts, pod: PodObject, run_checks: _Runner) -> Iterator[Conclusion]:
    """Check that the pod can reach its DNS server and, if so, that the responses are correct."""
    conclusions = list(_check_path(dns, dns.path, pod, run_checks)) if dns.path else []
    for conclusion in conclusions:
        yield conclusion.downgraded() if dns.is_server_assumed else conclusion
    if has_fault(conclusions):
        return

    failed_lookups = list(_check_lookup(dns))
    if dns.lookup and dns.lookup.queries and not failed_lookups:
        return
    if dns.outage:
        yield from _explain_outage(dns, dns.outage)
    yield from failed_lookups
    if dns.dns_server not in dns.cluster_ips:
        origin = f"clusterDNS of the kubelet on {pod.spec.node_name}"
        if pod.spec.dns_policy == "None":
            origin = "its dnsConfig"
        text = f"pod {pod.name} uses the DNS server {dns.dns_server} instead of the DNS Service"
        yield Conclusion(text, (f"The address is from {origin}.",), Severity.NOTE)


def _check_path(
    dns: DnsFacts, path: Facts, pod: PodObject, run_checks: _Runner
) -> Iterator[Conclusion]:
    """Report failures in ``path``, the facts about the pod's connection to its DNS server."""
    server = dns.dns_server
    if server in dns.cluster_ips or not is_address_without_service(path):
        name = next(iter(path.services), server)
        for conclusion in run_checks(path):
            if conclusion.is_fault:
                text = f"DNS lookups from pod {pod.name} fail at {name}: {conclusion.text}"
                yield replace(conclusion, text=text, family=None)

    # ``run_checks`` evaluates NetworkPolicies only for a Service's endpoints.
    if path.ports or path.policies is None or not path.client_traces():
        return
    client = as_party(pod.ips[Family.of(server)], pod)
    if not path.policies.allows(Direction.EGRESS, client, Party(server), 53, "udp"):
        denial = Denial(
            path.policies.isolating(client, Direction.EGRESS),
            Direction.EGRESS,
            cause=f"denies egress from pod {pod.name} to the DNS server {server}",
            notes=[f"Allow port 53 of {server} with an ipBlock."],
        )
        is_on_node = any(trace.has_listener for trace in path.client_traces())
        yield (denial.depending_on_cni() if is_on_node else denial).conclusion(family=None)


def _check_lookup(dns: DnsFacts) -> Iterator[Conclusion]:
    """Report missing or wrong responses to the test lookup of the Service's name.

    If the cluster domain had to be guessed, we may have queried the wrong name. A wrong response is
    then reported as a note rather than a failure.
    """
    if dns.lookup is None or dns.service.external_name:
        return
    yield from unanswered_queries(dns.lookup)
    for conclusion in wrong_answers(dns.lookup, dns.service.cluster_ips):
        yield conclusion if dns.kubelet.cluster_domain else conclusion.downgraded()


def unanswered_queries(lookup: Lookup) -> Iterator[Conclusion]:
    """Report DNS servers that didn't respond.

    The test queries come from a node. If a NetworkPolicy might deny nodes while still allowing
    pods, the result is a note rather than a failure.
    """
    servers = [query.endpoint for query in lookup.queries if query.dns is None]
    if not servers:
        return
    notes = (f"Queried {abbreviate_list(servers)}.",)
    if lookup.path and may_deny_nodes(lookup.path):
        text = (
            f"DNS does not respond to a node's query for {lookup.name}, but a policy may deny nodes"
        )
        yield Conclusion(text, notes, severity=Severity.NOTE)
    else:
        yield Conclusion(f"DNS does not respond to queries for {lookup.name}", notes)


def wrong_answers(lookup: Lookup, cluster_ips: Collection[str]) -> Iterator[Conclusion]:
    """Report DNS responses that contain no address, or none of the expected ``cluster_ips``.

    If ``cluster_ips`` is empty, any address is acceptable.
    """
    servers_by_answer: dict[str, list[str]] = {}
    for query in lookup.queries:
        if query.dns is None:
            continue
        if not query.dns.addresses:
            answer = "no address" if query.dns.code == "NOERROR" else query.dns.code
        elif cluster_ips and set(cluster_ips).isdisjoint(query.dns.addresses):
            answer = f"{abbreviate_list(query.dns.addresses)} instead of the cluster IP"
        else:
            continue
        servers_by_answer.setdefault(answer, []).append(query.endpoint)

    for answer, servers in servers_by_answer.items():
        note = f"Queried {abbreviate_list(servers)}."
        yield Conclusion(f"DNS returns {answer} for {lookup.name}", (note,))
