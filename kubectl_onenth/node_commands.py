"""Implement ``kubectl onenth verify``, ``status`` and ``top``, independently of Click.

Each runs an ``onenth`` command in the agent pods and merges the results. Nodes that can't be
queried are listed in the report. InspectionError is raised instead if every node fails and at least
one failure is due to missing permissions or another format.
"""

import contextlib
import functools
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING

from agent.errors import InspectionError
from agent.linux.nft.chain import MAX_COMMENT
from kubectl_onenth.objects.network_policies import Direction
from kubectl_onenth.objects.nodes import ClusterNode, take_sample
from kubectl_onenth.objects.pod_object import labels_text
from kubectl_onenth.reports.pod_names import PodNames
from kubectl_onenth.reports.responses import CommandOutput, NoResponse, NoResponseCause, decode_json
from kubectl_onenth.reports.status_report import NodeStatus, StatusReport, status_report
from kubectl_onenth.reports.top_report import NodeConnections, TopReport, top_report
from kubectl_onenth.reports.verify_report import VerifyReport, decode_verification, verify_report

if TYPE_CHECKING:
    from kubectl_onenth.api.agent_runner import AgentRunner
    from kubectl_onenth.api.cluster_client import ClusterClient


JSON = "--output=json"
#: How long an agent's audit may take, on top of the request timeout.
_AUDIT_SECONDS = 30.0
#: The longest ``--timeout`` that ``onenth verify`` accepts.
_MAX_TIMEOUT_SECONDS = 86_400.0
_OBSERVER = NoResponse(
    NoResponseCause.OBSERVING,
    "onenth is in observe mode, so no agent is running",
    "Only 'kubectl onenth explain' works alongside another proxy.",
)
#: How long two rounds of probes can take in both IP families.
_PROBE_SECONDS = 25.0


def verify_nodes(
    agent_runner: AgentRunner, nodes: Sequence[ClusterNode], namespace: str, *, connect: bool
) -> VerifyReport:
    """Verify each node's rules and report on ``namespace``, or on all namespaces if it is empty."""
    timeout = min(agent_runner.timeout + _AUDIT_SECONDS, _MAX_TIMEOUT_SECONDS)
    arguments = ["verify", JSON, f"--timeout={timeout:g}", *(["--connect"] if connect else [])]
    duration = _AUDIT_SECONDS + (_PROBE_SECONDS if connect else 0)
    responses = _run_on_nodes(
        agent_runner, nodes, arguments, decode_verification, duration=duration
    )
    is_isolated = functools.cache(functools.partial(_is_isolated, agent_runner.client))
    by_node = {node: responses[node.name] for node in nodes}
    return verify_report(by_node, namespace, PodNames(agent_runner.client.pods), is_isolated)


def _is_isolated(client: ClusterClient, name: str) -> bool:
    """Return whether a NetworkPolicy is known to restrict traffic to a Service's pods."""
    with contextlib.suppress(InspectionError):
        service = client.service_facts(name)
        if service and service.selector and (policies := client.policies(service.namespace)):
            pods = client.pods(service.namespace, label_selector=labels_text(service.selector))
            return any(each.isolates(pod, Direction.INGRESS) for each in policies for pod in pods)
    return False


def status_of_nodes(agent_runner: AgentRunner, nodes: Sequence[ClusterNode]) -> StatusReport:
    """Collect the status of each node's agent."""
    decode = functools.partial(decode_json, kind=NodeStatus)
    responses = _run_on_nodes(agent_runner, nodes, ["status", JSON], decode)
    names = PodNames(agent_runner.client.pods)
    versions = {node.name: each.version for node in nodes if (each := agent_runner.identity(node))}
    return status_report({node: responses[node.name] for node in nodes}, names, versions)


def count_connections(
    agent_runner: AgentRunner,
    nodes: Sequence[ClusterNode],
    name: str,
    interval: float,
    *,
    clients: PodNames,
    may_sample: bool,
) -> TopReport:
    """Count connections on each node for ``interval`` seconds, and sum them per endpoint.

    ``name`` is ``namespace/name:port``, ``namespace/name``, a namespace, or empty for all Services.

    Raises:
        InspectionError: The Service can't be read, or it or the named port doesn't exist.
    """
    service_name = name.partition(":")[0]
    service = agent_runner.client.service_facts(service_name)
    if "/" in name and service is None:
        raise InspectionError(f"Service {service_name} not found. Specify its namespace with -n.")
    if service and name not in {service_name, *map(service.port_name, service.port_specs)}:
        raise InspectionError(f"there is no port named {name}. Use svc/NAME or svc/NAME:PORT-NAME.")

    sample = take_sample(nodes, service.hosts if service else ()) if may_sample else None
    nodes = sample.select(nodes) if sample else nodes

    # nftables mode truncates names to fit in a rule comment, so truncate the filter to match.
    selection = f"--filter={name[:MAX_COMMENT]}" if "/" in name else f"--namespace={name}"
    arguments = ["top", JSON, "--once", f"--interval={interval}", selection]
    decode = functools.partial(decode_json, kind=NodeConnections)
    responses = _run_on_nodes(agent_runner, nodes, arguments, decode, duration=interval)
    return top_report(responses, name, service, clients, sample)


def _run_on_nodes[T](
    agent_runner: AgentRunner,
    nodes: Sequence[ClusterNode],
    arguments: Sequence[str],
    decode: Callable[[CommandOutput], T],
    duration: float = 0.0,
) -> dict[str, T | NoResponse]:
    """Run ``onenth ARGUMENTS`` on each node, and return the decoded responses by node name.

    ``duration`` is the command's expected running time in seconds, which extends the timeout.
    """
    agents = [node for node in nodes if not (node.agent and node.agent.is_observer)]
    responses = agent_runner.ask(dict.fromkeys(agents, arguments), decode, duration=duration)
    require_access(responses.values())
    return {node.name: responses.get(node.name, _OBSERVER) for node in nodes}


def require_access(responses: Iterable[object]) -> None:
    """Raise InspectionError if the plugin has no access to the agents at all.

    That is the case if no node returned a result, and at least one failed because of missing
    permissions or another format.
    """
    all_responses = list(responses)
    missing = [response for response in all_responses if isinstance(response, NoResponse)]
    if len(missing) < len(all_responses):
        return
    for response in missing:
        if response.cause in {NoResponseCause.FORBIDDEN, NoResponseCause.OTHER_VERSION}:
            raise InspectionError(f"cannot query the agents: {response.reason}. {response.remedy}")
