"""Check that the cluster DNS Service has a ready endpoint.

A DNS outage affects almost every pod, so this check doesn't need a specific client (``--from``).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.plugin.explain.checks import pods
from agent.plugin.explain.checks.conclusion import Conclusion, Severity
from agent.plugin.explain.facts.dns_names import uses_node_resolver
from agent.text import abbreviate_list

if TYPE_CHECKING:
    from collections.abc import Iterator

    from agent.plugin.explain.facts.model import Facts
    from agent.plugin.explain.facts.request import ServiceClient


def check(facts: Facts) -> Iterator[Conclusion]:
    """If the DNS Service has no ready endpoint, report why.

    The check is skipped if ``--from`` names a client that doesn't use cluster DNS, such as a node.
    """
    dns = facts.dns
    if dns is None or dns.outage is None or not _uses_cluster_dns(facts.client):
        return

    # Don't report the outage twice. Other checks report it if the command already traced packets to
    # the DNS Service, either as the user's target or as the DNS server of the ``--from`` pod.
    name = dns.outage.target.service
    for path in facts.paths():
        if name in path.services and path.ports:
            return

    for cause in pods.check(dns.outage):
        text = f"the cluster's DNS {name} has no ready endpoint: {cause.text}"
        servers = dns.kubelet.servers
        if servers and set(servers).isdisjoint(dns.cluster_ips):
            # The kubelet's clusterDNS isn't this Service's IP, so pods query some other server.
            # That server may work without this Service, so report only a note.
            note = (
                f"Pods query {abbreviate_list(servers)}."
                " Lookups fail if that server forwards to this Service."
            )
            yield Conclusion(text, (note, *cause.notes), severity=Severity.NOTE)
        else:
            yield Conclusion(text, ("Pods cannot resolve the name of any Service.", *cause.notes))


def _uses_cluster_dns(client: ServiceClient) -> bool:
    if client.pod is None:
        return client.sender in {"", "pod"}
    return client.pod.spec.dns_policy != "None" and not uses_node_resolver(client.pod)
