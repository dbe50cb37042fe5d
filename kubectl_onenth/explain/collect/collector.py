"""The entry point for collecting the facts that ``kubectl onenth explain`` bases its checks on.

The *target* is the Service, IP or node port that the user asked about. The *client* is the source
of the connections, as given by ``--from``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.cluster.objects import LABEL_PROXY_NAME, Ingress, Key, key_of
from agent.diagnostics.checks.explain_target import parse_target
from agent.errors import InspectionError
from agent.state.addresses import bracketed, parse_ip
from kubectl_onenth.explain.collect.dns_collector import DnsCollector
from kubectl_onenth.explain.collect.path_collector import PathCollector
from kubectl_onenth.explain.facts.changes import discard_transient_failures
from kubectl_onenth.explain.facts.model import DnsFacts, Facts
from kubectl_onenth.explain.facts.node_traces import traces_of
from kubectl_onenth.explain.facts.request import ExplainRequest, ServiceClient
from kubectl_onenth.objects.nodes import ClusterNode, nodes_to_check
from kubectl_onenth.objects.pod_object import ips_by_family

if TYPE_CHECKING:
    from collections.abc import Sequence

    from kubectl_onenth.api.agent_runner import AgentRunner
    from kubectl_onenth.api.cluster_client import ClusterClient
    from kubectl_onenth.objects.pod_object import PodObject


def collect_facts(agent_runner: AgentRunner, request: ExplainRequest) -> Facts:
    """Query the API server and the nodes about connections from the client to the target.

    If the target is an ExternalName that points to another Service, the result describes that other
    Service, and ``Facts.dns`` holds the original target.

    Raises:
        InspectionError: The cluster can't be queried, the client pod doesn't exist, the client has
            no IP in the target's IP family, or the target exists but isn't a Service.
    """
    paths = _path_collector(agent_runner, request)
    target = request.target
    service = agent_runner.client.service_facts(target.service)
    if service is None:
        facts = _collect_other_target(paths, request)
        _reject_unsupported_target(agent_runner.client, facts)
    else:
        dns = DnsCollector(agent_runner, paths, DnsFacts(target, service), connect=request.connect)
        target, service = dns.follow_external_names()
        addresses = dns.resolve_external_name(service)
        facts = paths.collect(target, service, connect=request.connect, addresses=addresses)
        dns.add_to(facts)

    discard_transient_failures(facts)
    for node, response in facts.trace_responses():
        tried = [each.connection for each in facts.connections.attempts if each.node == node]
        traces = traces_of(response)
        traces[:] = [trace.with_connections(tried) for trace in traces]
    if request.deleted_client:
        facts.caveats.insert(
            0, f"Pod {request.deleted_client} was deleted, so this result is for any pod."
        )
    return facts


def _collect_other_target(paths: PathCollector, request: ExplainRequest) -> Facts:
    """Collect the facts for an IP, a node port or a Service that doesn't exist."""
    target = request.target
    facts = paths.collect(target, None, connect=request.connect)
    if any(outcome.local for trace in facts.client_traces() for outcome in trace.trace.outcomes):
        return facts
    if _has_rules(facts) or not (target.family and target.port):
        return facts

    # In most clouds, a node doesn't have its ExternalIP. The network translates it on the way in.
    for node in facts.nodes.values():
        ip = ips_by_family(node.ips).get(target.family)
        if ip and target.address in node.external_ips:
            internal = parse_target(f"{bracketed(ip)}:{target.port}", target.protocol)
            facts = paths.collect(internal, None, connect=request.connect)
            facts.caveats.insert(0, f"The result assumes that {target.address} is NATed to {ip}.")
            break
    return facts


def _has_rules(facts: Facts) -> bool:
    return any(trace.has_rules for trace in facts.client_traces())


def _path_collector(agent_runner: AgentRunner, request: ExplainRequest) -> PathCollector:
    """Create a collector for the request's client and the nodes that it connects from.

    Connections are simulated on the nodes selected by ``--node`` and ``-l``, or by default on all
    nodes. If the client is a specific pod, the default is that pod's node instead.
    """
    agent_runner.forget_dead_nodes()
    client_nodes = agent_runner.nodes(request.node_names, request.node_selector)
    all_nodes = client_nodes
    if request.node_names or request.node_selector:
        all_nodes = agent_runner.nodes()

    if isinstance(request.sender, Key):
        client = _pod_client(agent_runner.client, request.sender)
    else:
        client = _other_client(agent_runner.client, all_nodes, request.sender)

    nodes = {node.name: node for node in (*client_nodes, *all_nodes)}
    if client.pod and len(client_nodes) == len(all_nodes):
        name = client.pod.spec.node_name
        client_nodes = [nodes.setdefault(name, ClusterNode(name=name))]
    return PathCollector(
        agent_runner, client, nodes, nodes_to_check(client_nodes, request.node_names)
    )


def _pod_client(api: ClusterClient, key: Key) -> ServiceClient:
    """Look up the client for ``--from pod/NAME``, which must exist and have an IP."""
    pod = api.pod(key)
    if pod is None:
        raise InspectionError(
            f"there is no pod {key.name} in the namespace {key.namespace}. For a pod in another"
            " namespace, use --from pod/NAMESPACE/NAME."
        )
    if not pod.ips:
        state = pod.status.phase or "not running"
        raise InspectionError(f"pod {key} has no IP because it is {state}. Choose another pod.")
    return ServiceClient(pod=pod)


def _other_client(api: ClusterClient, nodes: Sequence[ClusterNode], sender: str) -> ServiceClient:
    """Return the client when ``--from`` is empty, ``pod``, ``node``, ``outside`` or an IP.

    An IP is considered external unless it belongs to a node or a pod.
    """
    parsed = parse_ip(sender)
    if parsed is None:
        return ServiceClient(sender, is_external=sender == "outside")
    _, address = parsed
    if any(address in node.ips for node in nodes):
        return ServiceClient(sender)
    pod = _pod_with_address(api, address)
    return ServiceClient(address, pod, is_external=pod is None)


def _pod_with_address(api: ClusterClient, address: str) -> PodObject | None:
    for pod in api.pods(""):
        if not (pod.has_terminated or pod.spec.host_network) and address in pod.ips.values():
            return pod
    return None


def _reject_unsupported_target(api: ClusterClient, facts: Facts) -> None:
    """Raise InspectionError if the target is something that works without Service rules.

    Otherwise, the report would present the lack of such rules as a problem.
    """
    target = facts.target
    if _has_rules(facts) or not (target.address or target.service):
        return
    try:
        if target.service:
            owner = _describe_pod_name(api, target.service)
        else:
            owner = _describe_address(api, facts)
    except InspectionError:
        return  # Fall back to reporting that there is no such Service, which is still true.
    if owner:
        raise InspectionError(f"{owner}. Specify a Service by name (a headless one works too).")


def _describe_pod_name(api: ClusterClient, service: str) -> str:
    """Recognize ``POD.SERVICE``, which was parsed as ``SERVICE.NAMESPACE``, or return ""."""
    subdomain, _, name = service.partition("/")
    for candidate in api.services("", field_selector=f"metadata.name={subdomain}"):
        key = key_of(candidate)
        if api.pod(Key(key.namespace, name)):
            return f"{name}.{subdomain} is the name of a pod of the Service {key}"
    return ""


def _describe_address(api: ClusterClient, facts: Facts) -> str:
    """Say what has the target IP and needs no rules for it, or return "" if nothing is found."""
    address = facts.target.address
    if pod := _pod_with_address(api, address):
        return f"{address} is the address of pod {pod.namespace}/{pod.name}"

    for service in api.services(""):
        has_other_proxy = LABEL_PROXY_NAME in (service.metadata.labels or {})
        if has_other_proxy and address in (service.spec.cluster_ips or ()):
            return f"{address} belongs to the Service {key_of(service)}, which uses another proxy"
        balancer = service.status.load_balancer if service.status else None
        if balancer and Ingress(address, "Proxy") in (balancer.ingress or ()):
            return f"{address} is a load balancer that proxies to the Service {key_of(service)}"

    has_listener = any(trace.has_listener for trace in facts.client_traces())
    return f"{facts.target.text} is served by a process on the node" if has_listener else ""
