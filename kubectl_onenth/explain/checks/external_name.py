"""Check that an ExternalName Service points to a name that resolves."""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.diagnostics.checks.explain_target import parse_service_name
from agent.state.addresses import parse_ip
from kubectl_onenth.explain.checks.conclusion import Conclusion, Severity
from kubectl_onenth.explain.checks.dns import unanswered_queries, wrong_answers
from kubectl_onenth.explain.facts.dns_names import is_dns_name

if TYPE_CHECKING:
    from collections.abc import Iterator

    from kubectl_onenth.explain.facts.model import DnsFacts, Facts
    from kubectl_onenth.objects.service_facts import ServiceFacts


def check(facts: Facts) -> Iterator[Conclusion]:
    """Report an unusable ``externalName`` and, with ``--connect``, failed lookups of it."""
    if facts.dns is None:
        return
    if facts.service and facts.service.external_name:
        yield from _check_name(facts.dns, facts.service)
    for lookup in facts.dns.external_name_lookups:
        yield from unanswered_queries(lookup)
        yield from wrong_answers(lookup, cluster_ips=())


def _check_name(dns: DnsFacts, service: ServiceFacts) -> Iterator[Conclusion]:
    name = service.external_name
    _, domain = parse_service_name(name, service.namespace)
    if not is_dns_name(name):
        # Kubernetes doesn't support an IP here, but a DNS server may resolve it anyway.
        text = f"externalName is {name}, which is not a valid DNS name"
        remedy = "To point to an IP, use a Service without a selector and an EndpointSlice."
        yield Conclusion(text, (remedy,) if parse_ip(name) else (), Severity.NOTE)
    elif domain == dns.kubelet.domain:
        # The name points to another Service in this cluster. Such aliases were already followed, up
        # to a hop limit, when the facts were collected. An alias that is still unresolved must be
        # part of a loop or of a chain that exceeds the limit.
        yield Conclusion(f"its externalName {name} leads to a loop or too many aliases")
