"""Check that the client can resolve the Service's DNS name.

This covers the client pod's DNS settings, the network path to its DNS server and, with
``--connect``, the responses to real queries. Those queries are sent from a node, not from the pod.
A *trace* is the simulated path of a packet through one node's rules.

See https://kubernetes.io/docs/concepts/services-networking/dns-pod-service/
"""

from __future__ import annotations

import dataclasses
import ipaddress
from typing import TYPE_CHECKING

from msgspec.structs import replace

from agent.diagnostics.checks.explain_target import parse_service_name
from agent.diagnostics.trace.result import PathEnd
from agent.plugin.explain.checks import programs
from agent.plugin.explain.checks.conclusion import Conclusion, Severity, has_fault
from agent.plugin.explain.checks.policies.denial import SAME_NODE_CAVEAT, Denial
from agent.plugin.explain.facts.dns_names import (
    DNS_SERVICE,
    connects_by_address,
    full_name,
    uses_node_resolver,
)
from agent.plugin.explain.facts.isolation import as_party, is_isolated, may_deny_nodes
from agent.plugin.objects.network_policies import Direction, Party
from agent.state.model import Family
from agent.text import abbreviate_list

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator

    from agent.plugin.explain.facts.model import DnsFacts, Facts, Lookup
    from agent.plugin.explain.facts.node_traces import NodeTrace
    from agent.plugin.objects.pod_object import PodObject
    from agent.plugin.objects.service_facts import ServiceFacts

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
    if pod is None or connects_by_address(pod, dns.target):
        return
    yield from _check_host_aliases(pod, dns.service)
    yield from _check_search_list(pod)
    if uses_node_resolver(pod):
        yield _wrong_dns_policy(pod)
    elif dns.dns_server:
        yield from _check_dns_server(facts, dns, pod, run_checks)


def _check_domain(dns: DnsFacts) -> Iterator[Conclusion]:
    """Report a target such as ``web.shop.svc.example`` whose suffix isn't the cluster domain."""
    domain = dns.kubelet.domain
    if dns.kubelet.cluster_domain and dns.target.domain not in {"", domain}:
        text = f"the cluster's domain is {domain}, not {dns.target.domain}"
        yield Conclusion(text, (f"Use the name {full_name(dns.target.service, domain)}.",))


def _check_host_aliases(pod: PodObject, service: ServiceFacts) -> Iterator[Conclusion]:
    """Report ``hostAliases`` entries that point the Service's name at an unrelated IP."""
    addresses = {*service.cluster_ips, *service.ready_addresses}
    for alias in pod.spec.host_aliases or ():
        for name in alias.hostnames or ():
            named_service, _ = parse_service_name(name, pod.namespace)
            if named_service == service.name and alias.ip not in addresses:
                yield Conclusion(f"hostAliases of pod {pod.name} resolves {name} to {alias.ip}")


def _check_search_list(pod: PodObject) -> Iterator[Conclusion]:
    """Report a pod that can't resolve short Service names because of a missing search domain."""
    domains = pod.spec.dns_config.searches or ()
    if pod.spec.dns_policy == "None" and not any("svc." in domain for domain in domains):
        cause = "its dnsConfig has no search domain for Services"
        yield Conclusion(
            f"only fully qualified names resolve in pod {pod.name}: {cause}", severity=Severity.NOTE
        )


def _wrong_dns_policy(pod: PodObject) -> Conclusion:
    cause = "it has hostNetwork and dnsPolicy ClusterFirst"
    if pod.spec.dns_policy == "Default":
        cause = "its dnsPolicy is Default"
    correct_policy = "ClusterFirstWithHostNet" if pod.spec.host_network else "ClusterFirst"
    text = f"pod {pod.name} uses its node's DNS server, not the cluster's DNS: {cause}"
    return Conclusion(text, (f"Set dnsPolicy to {correct_policy}.",))


def _check_dns_server(
    facts: Facts, dns: DnsFacts, pod: PodObject, run_checks: _Runner
) -> Iterator[Conclusion]:
    """Check that the pod can reach its DNS server and, if so, that the responses are correct."""
    path, server = dns.path, dns.dns_server
    if path is None:
        yield Conclusion(f"pod {pod.name} has no IP in the family of its DNS server {server}")
        return
    if not path.client_traces():
        return  # Nothing to analyze. A node that didn't respond is reported elsewhere.

    is_on_node = any(map(_ends_on_node, path.client_traces()))
    if not (is_on_node or path.services or server in dns.cluster_ips):
        yield from _check_foreign_server(dns, pod)
        yield from _check_egress(facts, pod, server, is_on_node=False)
        return

    # Diagnose the connection to the DNS server as we would for a Service. Skip this for a
    # node-local cache that listens on its own IP, since no Service is involved.
    conclusions = []
    if path.services or not any(trace.has_listener for trace in path.client_traces()):
        conclusions = _check_path(facts, path, pod, run_checks)
    if is_on_node:
        conclusions += _check_egress(facts, pod, server, is_on_node=True)
    yield from conclusions
    if not (has_fault(conclusions) or dns.service.external_name):
        yield from _check_lookup(dns)


def _ends_on_node(trace: NodeTrace) -> bool:
    """Return whether the traced query is addressed to the node itself, as with NodeLocal DNSCache.

    This includes queries that a rule blocks before they reach the local process.
    """
    for outcome in trace.trace.default_outcomes:
        if outcome.local and not outcome.endpoint and outcome.end is not PathEnd.PASSED:
            return True
    return trace.has_listener


def _check_egress(
    facts: Facts, pod: PodObject, server: str, *, is_on_node: bool
) -> Iterator[Conclusion]:
    """Report NetworkPolicies that deny the pod egress to a node-local or external DNS server.

    For a DNS server behind a Service, ``_check_path`` checks the policies instead.
    """
    family = Family.of(server)
    client = as_party(pod.ips[family], pod)
    policies = facts.policies
    if policies is None or policies.allows(Direction.EGRESS, client, Party(server), 53, "udp"):
        return

    kind = "the DNS cache" if is_on_node else "the DNS server"
    denial = Denial(
        policies.isolating(client, Direction.EGRESS),
        Direction.EGRESS,
        cause=f"denies egress from pod {pod.name} to {kind} {server}",
        notes=[f"No selector matches this address. Allow port 53 of {server} with an ipBlock."],
    )
    if is_on_node:
        denial = denial.depending_on_cni(SAME_NODE_CAVEAT)
    yield denial.conclusion(family=None)


def _check_path(facts: Facts, path: Facts, pod: PodObject, run_checks: _Runner) -> list[Conclusion]:
    """Run all checks on ``path``, the facts about the pod's connection to its DNS server.

    Returns only the definite failures, if there are any. Otherwise, returns the less severe
    conclusions, except those already reported for the connection that the user asked about
    (``facts``).
    """
    server = next(iter(path.services), path.target.address)
    conclusions = run_checks(path)
    if has_fault(conclusions):
        faults = [conclusion for conclusion in conclusions if conclusion.is_fault]
        return _prefixed(f"DNS lookups from pod {pod.name} fail at {server}:", faults)
    if not conclusions:
        return []

    without_dns = dataclasses.replace(facts, dns=None)
    known_texts = {conclusion.text for conclusion in run_checks(without_dns)}
    if is_isolated(facts):
        # Some CNI plugins enforce NetworkPolicies with NFQUEUE. Since policies are in effect,
        # assume that this explains any NFQUEUE rule on the path to DNS, and don't report the rule.
        known_texts.update(conclusion.text for conclusion in programs.check(path))
    unreported = [conclusion for conclusion in conclusions if conclusion.text not in known_texts]
    return _prefixed(f"on the path to DNS at {server},", unreported)


def _prefixed(prefix: str, conclusions: Iterable[Conclusion]) -> list[Conclusion]:
    """Prefix each conclusion's text, and clear its IP family: DNS problems affect both."""
    return [
        replace(conclusion, text=f"{prefix} {conclusion.text}", family=None)
        for conclusion in conclusions
    ]


def _check_foreign_server(dns: DnsFacts, pod: PodObject) -> Iterator[Conclusion]:
    """Report that the pod's DNS server is neither a Service nor a cache on the pod's node.

    With ``--connect``, nothing is reported if the server resolved the Service's name correctly.

    If the server wasn't tested and is a private IP from the pod's ``dnsConfig``, the result is a
    note rather than a failure, because such a server may well forward to the cluster DNS.
    """
    if dns.lookup and not any(_check_lookup(dns)):
        return

    server = dns.dns_server
    origin = f"clusterDNS of the kubelet on {pod.spec.node_name}"
    is_certain = True
    if pod.spec.dns_policy == "None":
        origin = "its dnsConfig"
        is_certain = dns.lookup is not None or ipaddress.ip_address(server).is_global

    state = (
        f"has the address {abbreviate_list(dns.cluster_ips)}"
        if dns.cluster_ips
        else "was not found"
    )
    notes = (f"The address is from {origin}.", f"The Service {DNS_SERVICE} {state}.")
    text = f"pod {pod.name} uses the DNS server {server}, which is not the cluster's DNS"
    yield Conclusion(text, notes, Severity.FAULT if is_certain else Severity.NOTE)


def _check_lookup(dns: DnsFacts) -> Iterator[Conclusion]:
    """Report missing or wrong responses to the test lookup of the Service's name.

    If the cluster domain had to be guessed, we may have queried the wrong name. A wrong response is
    then reported as a note rather than a failure.
    """
    if dns.lookup is None:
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
