"""Work out which packets a client's node forwards to endpoints, and with which source IP.

The input is a *trace*: the node's simulation of a packet traversing its rules, with one *outcome*
for each way the packet can end up. The results are used to continue the simulation on the
endpoints' nodes, and to evaluate NetworkPolicies.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from agent.diagnostics.checks.connections import ConnectTarget
from agent.diagnostics.checks.explain_target import PROTOCOLS
from agent.diagnostics.trace.result import Outcome, PathEnd
from agent.state.addresses import bracketed
from kubectl_onenth.objects.pod_object import ips_by_family

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from kubectl_onenth.explain.facts.node_traces import NodeTrace
    from kubectl_onenth.objects.nodes import ClusterNode
    from kubectl_onenth.objects.service_facts import ServiceEndpoint


class ForwardedPacket(NamedTuple):
    """A simulated packet that the client's node lets through to an endpoint.

    Attributes:
        source: The source IP that the filter rules on the endpoint's node see.
        first_node: The name of the client's node, which selected the endpoint.
        trace: The packet's trace on ``first_node``.
    """

    endpoint: ServiceEndpoint
    source: str
    first_node: str
    trace: NodeTrace

    @property
    def label(self) -> str:
        """The endpoint formatted for display, such as ``10.0.1.2:8080/tcp (pod web-1)``."""
        endpoint = self.endpoint
        return f"{endpoint.probe} (pod {endpoint.pod})" if endpoint.pod else str(endpoint.probe)


def forwarded_packets(
    node: ClusterNode, trace: NodeTrace, endpoints: Mapping[ConnectTarget, ServiceEndpoint]
) -> Iterator[ForwardedPacket]:
    """Yield a packet for each outcome of the trace that gets through to one of ``endpoints``."""
    destination = trace.destination
    if destination.protocol not in PROTOCOLS:
        return
    untranslated = f"{bracketed(destination.address)}:{destination.port}"
    for outcome in trace.trace.outcomes:
        endpoint = endpoints.get(
            ConnectTarget(outcome.endpoint or untranslated, destination.protocol)
        )
        if endpoint is None or outcome.end is not PathEnd.PASSED:
            continue

        # A node masquerades a packet after filtering it. The filter rules on the endpoint's node
        # therefore see the translated source IP only if the packet comes from a different node.
        source = trace.sender.source
        if endpoint.node != node.name:
            source = egress_source_ip(node, trace, outcome)
        yield ForwardedPacket(endpoint, source, node.name, trace)


def egress_source_ip(node: ClusterNode, trace: NodeTrace, outcome: Outcome) -> str:
    """Return the packet's source IP as it leaves the node, after any SNAT or masquerading.

    A node reports the IP that it masquerades to, which on an overlay network is its tunnel's. If it
    couldn't tell, its InternalIP is assumed. If no valid translated IP is known, this falls back to
    the original source.
    """
    translated = node.ips if outcome.masqueraded and not outcome.source else [outcome.source]
    return ips_by_family(translated).get(trace.family, trace.sender.source)
