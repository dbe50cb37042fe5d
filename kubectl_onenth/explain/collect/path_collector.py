"""Collect the facts about the path from a client to one target, such as a Service or DNS server.

This combines API objects, *traces* (each node's simulation of a packet traversing its rules) and,
optionally, real test connections. Between steps, a *snapshot* of the Service and its pods is taken.
Comparing the snapshots shows which pods started or stopped during the run, so that those changes
aren't mistaken for problems.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.diagnostics.checks.stability import wait_for_sync
from agent.diagnostics.trace.packet import ip_of
from kubectl_onenth.explain.collect.connecting import connect_to_endpoints
from kubectl_onenth.explain.collect.object_reader import ObjectReader
from kubectl_onenth.explain.collect.pod_probing import probe_failing_pods
from kubectl_onenth.explain.collect.port_selection import (
    add_destinations,
    ports_in_rules,
    ports_of_target,
)
from kubectl_onenth.explain.collect.snapshots import take_first_snapshot, take_snapshot
from kubectl_onenth.explain.collect.tracing import (
    plan_endpoint_traces,
    run_batches,
    trace_on_client_nodes,
)
from kubectl_onenth.explain.facts.model import Facts
from kubectl_onenth.explain.facts.node_groups import nodes_with_outdated_rules
from kubectl_onenth.explain.facts.node_traces import traces_of
from kubectl_onenth.explain.facts.request import ServiceClient

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from agent.diagnostics.checks.explain_target import ExplainTarget
    from kubectl_onenth.api.agent_runner import AgentRunner
    from kubectl_onenth.objects.nodes import ClusterNode
    from kubectl_onenth.objects.service_facts import ServiceFacts


class PathCollector:
    """Runs the collection steps for one client, and can be reused for several targets.

    Args:
        agent_runner: Runs commands on nodes, and provides the API client.
        client: The source of the connections, as given by ``--from``.
        nodes: All nodes in the cluster, keyed by name.
        client_nodes: The nodes where the client's connections start or enter the cluster.
    """

    def __init__(
        self,
        agent_runner: AgentRunner,
        client: ServiceClient,
        nodes: Mapping[str, ClusterNode],
        client_nodes: Sequence[ClusterNode],
    ) -> None:
        self.client_nodes = client_nodes
        self._agent_runner = agent_runner
        self._client = client
        self._nodes = nodes
        self._objects = ObjectReader(agent_runner.client)

    def collect(
        self,
        target: ExplainTarget,
        service: ServiceFacts | None,
        *,
        connect: bool,
        addresses: Sequence[str] = (),
    ) -> Facts:
        """Query the API server and the nodes about the path to ``target``.

        Args:
            target: A Service name, an IP or a node port.
            service: The Service that ``target`` names, or None if it names no existing Service.
            connect: Whether to open real connections to the endpoints as well.
            addresses: For an ExternalName Service, the IPs that its name resolves to.

        Raises:
            InspectionError: The cluster can't be queried, or the client and the target have no IP
                family in common.
        """
        facts = Facts(target, self._client, self._nodes)
        if service:
            facts.services[service.name] = service
            facts.ports = ports_of_target(facts, service, addresses or service.ready_addresses)
            add_destinations(facts)
        elif target.service:
            facts.missing_services.add(target.service)

        if target.service:
            self._read_objects(facts)
            self._trace(facts, self.client_nodes)
        else:
            # The target is an IP or a node port, so trace first to learn which Services own it.
            trace_on_client_nodes(self._agent_runner, facts, self.client_nodes)
            self._objects.add_services_in_rules(facts)
            self._objects.compare_with_services(facts)
            if not (facts.services or facts.missing_services or facts.errors):
                self._objects.add_services_in_rules(facts)  # for a health check node port
            facts.ports = ports_in_rules(facts)
            self._read_objects(facts)
            take_snapshot(self._agent_runner.client, facts)

        self._trace_outdated_nodes_again(facts)
        traces = plan_endpoint_traces(facts, self.client_nodes)
        if connect:
            connect_to_endpoints(self._agent_runner, facts, traces)
            probe_failing_pods(self._agent_runner, facts)
        else:
            run_batches(self._agent_runner, facts, traces)
            take_snapshot(self._agent_runner.client, facts)
        return facts

    def collect_objects(self, target: ExplainTarget, service: ServiceFacts) -> Facts:
        """Collect only the API objects for a Service, ignoring the client and querying no nodes."""
        facts = Facts(target, ServiceClient(), self._nodes, services={service.name: service})
        facts.ports = ports_of_target(facts, service, service.ready_addresses)
        self._read_objects(facts)
        return facts

    def _read_objects(self, facts: Facts) -> None:
        self._objects.add_pods_and_policies(facts)
        take_first_snapshot(facts)

    def _trace(self, facts: Facts, nodes: Sequence[ClusterNode]) -> None:
        trace_on_client_nodes(self._agent_runner, facts, nodes)
        self._objects.compare_with_services(facts)
        take_snapshot(self._agent_runner.client, facts)

    def _trace_outdated_nodes_again(self, facts: Facts) -> None:
        """If any nodes have outdated rules, give them time to sync and trace them again.

        The nodes may still be catching up with a change made right before this command started. The
        snapshots can't reveal such a change, because they were all taken after it.
        """
        names = nodes_with_outdated_rules(facts)
        if not names:
            return

        earlier_ips = {name: _ips_in_rules(facts, name) for name in names}
        periods = [trace.min_sync_period or 0 for trace in facts.client_traces()]
        wait_for_sync(max(periods, default=None))
        take_snapshot(self._agent_runner.client, facts)
        self._trace(facts, [facts.nodes[name] for name in sorted(names)])

        # An IP that appeared in the rules during the wait but is in no snapshot probably belongs to
        # a pod that came and went between two snapshots. Mark the IP as changed, so that its rules
        # aren't reported as outdated.
        known_ips = {endpoint.ip for endpoint in facts.endpoints()}
        for name in names:
            facts.changed_ips |= _ips_in_rules(facts, name) - earlier_ips[name] - known_ips


def _ips_in_rules(facts: Facts, node: str) -> set[str]:
    """Return the endpoint IPs that appear in a client node's traces."""
    traces = traces_of(facts.client_responses[node])
    return {ip_of(endpoint) for trace in traces for endpoint in trace.trace.endpoints}
