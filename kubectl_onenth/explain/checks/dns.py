"""Check that the client can resolve the Service's DNS name.

A failure must follow from API objects, the kubelet's configuration or a real query (``--connect``),
which is sent from a node rather than from the pod. Any DNS server may forward to the cluster's DNS,
so one that wasn't queried gets at most a note.

See https://kubernetes.io/docs/concepts/services-networking/dns-pod-service/
"""

from collections.abc import Collection, Iterator

from agent.diagnostics.target import ExplainTarget
from agent.text import abbreviate_list
from kubectl_onenth.explain.checks.conclusion import Conclusion, Severity
from kubectl_onenth.explain.checks.pods import why_no_endpoints
from kubectl_onenth.explain.facts import DnsFacts, Facts
from kubectl_onenth.objects.dns import full_name, is_dns_name, uses_node_resolver
from kubectl_onenth.objects.pod_object import PodObject
from kubectl_onenth.objects.service_facts import ServiceFacts


def check(facts: Facts) -> Iterator[Conclusion]:
    """Report problems with the name, the client pod's DNS settings and its DNS server.

    The path to that server is checked along with the target's, by ``rules.py`` and ``probes.py``.
    """
    dns, service, pod = facts.dns, facts.service, facts.client.pod
    if not (dns and service):
        return
    yield from _check_domain(facts.target, dns)
    if service.external_name and not is_dns_name(service.external_name):
        # Kubernetes doesn't support an IP here, but a DNS server may resolve it anyway.
        text = f"externalName is {service.external_name}, which is not a valid DNS name"
        remedy = "To point to an IP, use a Service without a selector and an EndpointSlice."
        yield Conclusion(text, (remedy,), Severity.NOTE)

    if pod and uses_node_resolver(pod):
        yield _node_resolver_note(pod)
    elif pod or facts.client.origin is None:
        yield from _check_outage(facts, dns)
    yield from _check_answers(facts, dns, service)
    if pod and dns.destination and not dns.uses_dns_service and not _was_answered(facts):
        yield _other_server_note(dns, pod)


def _check_domain(target: ExplainTarget, dns: DnsFacts) -> Iterator[Conclusion]:
    """Report a target such as ``web.shop.svc.example`` whose suffix isn't the cluster domain."""
    domain = dns.kubelet.domain
    if dns.kubelet.cluster_domain and target.domain not in {"", domain}:
        text = f"the cluster's domain is {domain}, not {target.domain}"
        yield Conclusion(text, (f"Use the name {full_name(target.service, domain)}.",))


def _node_resolver_note(pod: PodObject) -> Conclusion:
    cause = "it has hostNetwork and dnsPolicy ClusterFirst"
    if pod.spec.dns_policy == "Default":
        cause = "its dnsPolicy is Default"
    correct_policy = "ClusterFirstWithHostNet" if pod.spec.host_network else "ClusterFirst"
    text = f"pod {pod.name} uses its node's DNS server, not the cluster's DNS: {cause}"
    remedy = f"Set dnsPolicy to {correct_policy} if the pod can't resolve Service names."
    brief = f"the client doesn't use the cluster's DNS: {cause}"
    return Conclusion(text, (remedy,), Severity.NOTE, brief=brief)


def _other_server_note(dns: DnsFacts, pod: PodObject) -> Conclusion:
    origin = f"clusterDNS of the kubelet on {pod.spec.node_name}"
    if pod.spec.dns_policy == "None":
        origin = "its dnsConfig"
    text = f"pod {pod.name} uses the DNS server {dns.server} instead of the DNS Service"
    return Conclusion(text, (f"The address is from {origin}.",), Severity.NOTE)


def _check_outage(facts: Facts, dns: DnsFacts) -> Iterator[Conclusion]:
    """Report why the DNS Service has no endpoints. It's a failure if pods are known to use it."""
    port = dns.port
    if port is None or port.endpoints or port.service.name == facts.target.service:
        return
    if not dns.uses_dns_service and (
        _was_answered(facts) or not facts.pods.selected_by(port.service)
    ):
        return  # It was replaced by another server.

    cause = why_no_endpoints(facts, port)
    if facts.client.pod and dns.uses_dns_service:
        yield cause.about_dns(facts)
    else:
        text = f"the cluster's DNS {port.service.name} has no ready endpoint: {cause.text}"
        is_used = dns.uses_dns_service and not dns.is_server_assumed
        brief = f"the cluster's DNS is down: {cause.brief or cause.text}"
        yield Conclusion(
            text, cause.notes, Severity.FAULT if is_used else Severity.NOTE, brief=brief
        )


def _was_answered(facts: Facts) -> bool:
    answers = facts.evidence.answers
    return bool(answers) and all(query.dns and query.dns.addresses for query in answers)


def _check_answers(facts: Facts, dns: DnsFacts, service: ServiceFacts) -> Iterator[Conclusion]:
    """Report missing or wrong responses to the test queries, which come from a node."""
    if silent := [query.target.endpoint for query in facts.evidence.answers if not query.dns]:
        notes = (f"Queried {abbreviate_list(silent)}.",)
        endpoints = dns.port.endpoints if dns.port and dns.uses_dns_service else ()
        if endpoints and (facts.ingress_policies(endpoints) or facts.unknown_policies):
            text = f"DNS does not respond to a node's query for {dns.name}"
            yield Conclusion(f"{text}, but a policy may deny nodes", notes, Severity.NOTE)
        else:
            yield Conclusion(f"DNS does not respond to queries for {dns.name}", notes)

    is_external = bool(service.external_name)
    for conclusion in _wrong_answers(facts, dns.name, service.cluster_ips):
        # If the cluster domain had to be guessed, we may have queried the wrong name.
        yield conclusion if is_external or dns.kubelet.cluster_domain else conclusion.downgraded()


def _wrong_answers(facts: Facts, name: str, cluster_ips: Collection[str]) -> Iterator[Conclusion]:
    """Report DNS responses that contain no address, or none of the expected ``cluster_ips``.

    If ``cluster_ips`` is empty, any address is acceptable.
    """
    servers_by_answer: dict[str, list[str]] = {}
    for query in facts.evidence.answers:
        if query.dns is None:
            continue
        if not query.dns.addresses:
            answer = "no address" if query.dns.code == "NOERROR" else query.dns.code
        elif cluster_ips and set(cluster_ips).isdisjoint(query.dns.addresses):
            answer = f"{abbreviate_list(query.dns.addresses)} instead of the cluster IP"
        else:
            continue
        servers_by_answer.setdefault(answer, []).append(query.target.endpoint)

    for answer, servers in servers_by_answer.items():
        note = f"Queried {abbreviate_list(servers)}."
        yield Conclusion(f"DNS returns {answer} for {name}", (note,))
