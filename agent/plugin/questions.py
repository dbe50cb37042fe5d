"""The logic of the plugin's commands, without click. Each function raises InspectionError."""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, TypeVar

from agent.errors import InspectionError
from agent.inspect.connections import CONNECT_SECONDS
from agent.inspect.explain_target import service_argument
from agent.plugin.reports.answers import Cause, NoAnswer, answered, decode_json
from agent.plugin.reports.arrivals import find_arrivals, group_arrivals
from agent.plugin.reports.connect_plan import plan_connections
from agent.plugin.reports.explain_report import Evidence, explain_report
from agent.plugin.reports.node_traces import NodeTraces, decode_traces
from agent.plugin.reports.nodes import ClusterNode, NodeCommand
from agent.plugin.reports.status_report import NodeStatus, status_report
from agent.plugin.reports.top_report import NodeConnections, top_report
from agent.plugin.reports.verify_report import NodeVerification, decode_verification, verify_report
from agent.state.addresses import parse_ip

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from agent.cluster.objects import Key
    from agent.inspect.explain_target import ExplainTarget
    from agent.plugin.api.survey import Survey
    from agent.plugin.reports.answers import CommandOutput
    from agent.plugin.reports.arrivals import Arrival
    from agent.plugin.reports.explain_report import ExplainReport
    from agent.plugin.reports.status_report import StatusReport
    from agent.plugin.reports.top_report import TopReport
    from agent.plugin.reports.verify_report import VerifyReport

T = TypeVar("T")

_JSON = "--output=json"
#: Services that are looked up for one target. An address has one for each of its ports.
_MAX_SERVICES = 20


def explain_on_nodes(
    survey: Survey,
    nodes: Sequence[ClusterNode],
    target: ExplainTarget,
    sender: str,
    *,
    connect: bool,
) -> ExplainReport:
    """Trace a packet on each node. ``sender`` is as in ``onenth explain --from``."""
    answers = _ask(survey, nodes, _explain_arguments(target, sender), decode_traces)
    _require_access(answers.values())
    evidence = Evidence(target, {node.name: node for node in nodes}, answers)
    return _report(survey, _with_services(survey, evidence), connect=connect)


def explain_from_pod(
    survey: Survey, target: ExplainTarget, pod: Key, *, connect: bool
) -> ExplainReport:
    """Trace the packets of a pod on its node, and then on the nodes of the endpoints."""
    node_name, sources = _locate_client(survey, target, pod)
    nodes = {node.name: node for node in survey.nodes()}
    node = nodes.get(node_name, ClusterNode(name=node_name))
    commands = [NodeCommand(node, _explain_arguments(target, source)) for source in sources]
    answer = _joined(survey.ask(commands, decode_traces))
    _require_access([answer])
    evidence = Evidence(target, nodes, {node_name: answer}, client=f"pod {pod.name}")
    evidence = _with_services(survey, evidence)
    traces = () if isinstance(answer, NoAnswer) else answer.traces
    arrivals = find_arrivals(node, traces, evidence.services)
    second_half = _trace_arrivals(survey, nodes, arrivals)
    not_checked = [*evidence.not_checked]
    if len(second_half) < len(arrivals):
        not_checked.append(
            f"The second half was checked for {len(second_half)} of {len(arrivals):,} endpoints."
        )
    evidence = evidence._replace(arrivals=second_half, not_checked=not_checked)
    return _report(survey, evidence, connect=connect)


def _trace_arrivals(
    survey: Survey, nodes: Mapping[str, ClusterNode], arrivals: Sequence[Arrival]
) -> list[tuple[Arrival, NodeTraces | NoAnswer]]:
    """Return some arrivals, each with the answer of its node about all arrivals of its group."""
    groups = group_arrivals(arrivals)
    commands = []
    for group in groups:
        first = group[0]
        node = nodes.get(first.node, ClusterNode(name=first.node))
        arguments = ["explain", _JSON, f"--from={first.source}", "--"]
        commands.append(NodeCommand(node, [*arguments, *(each.endpoint for each in group)]))
    answers = zip(groups, survey.ask(commands, decode_traces), strict=True)
    return [(arrival, answer) for group, answer in answers for arrival in group]


def _report(survey: Survey, evidence: Evidence, *, connect: bool) -> ExplainReport:
    """Add pods and real connections to what the rules show, and return the report."""
    pods = {}
    not_checked = [*evidence.not_checked]
    for name in evidence.services:
        try:
            if service := survey.client.service_pods(name):
                pods[name] = service
        except InspectionError as error:
            not_checked.append(f"Selector and targetPort of {name} were not checked: {error}")
    evidence = evidence._replace(pods=pods, not_checked=not_checked)
    return explain_report(_with_connections(survey, evidence) if connect else evidence)


def _with_connections(survey: Survey, evidence: Evidence) -> Evidence:
    """Let some nodes connect to some endpoints. A node that gave no answer is not asked again."""
    answers = answered(evidence.answers)
    traces = (trace for answer in answers.values() for trace in answer.traces)
    plan = plan_connections(traces, evidence.services, list(answers))
    nodes = evidence.nodes
    if any(location.node and location.node not in nodes for location in plan.endpoints.values()):
        nodes = {node.name: node for node in survey.nodes()}  # --node or -l has left them out
    silent = evidence.answers.keys() - answers.keys()
    endpoints = plan.by_node(nodes.keys() - silent)
    arguments = ["explain", _JSON, "--connect", "--from=node", "--proto=tcp", "--"]
    commands = [NodeCommand(nodes[name], [*arguments, *endpoints[name]]) for name in endpoints]
    results = survey.ask(commands, decode_traces, duration=CONNECT_SECONDS)
    return evidence._replace(plan=plan, connected=dict(zip(endpoints, results, strict=True)))


def _explain_arguments(target: ExplainTarget, sender: str) -> list[str]:
    options = {"--from": sender, "--proto": target.protocol}
    flags = [f"{name}={value}" for name, value in options.items() if value]
    return ["explain", _JSON, *flags, "--", service_argument(target.text)]


def _locate_client(survey: Survey, target: ExplainTarget, key: Key) -> tuple[str, list[str]]:
    """Return the node of a pod, and its addresses in the IP families of the target."""
    pods = survey.client.pods(key.namespace, field_selector=f"metadata.name={key.name}")
    if not pods:
        raise InspectionError(
            f"there is no pod {key.name} in the namespace {key.namespace}. For a pod in another"
            " namespace, use --from pod/NAMESPACE/NAME."
        )
    pod = pods[0]
    addresses = dict(filter(None, map(parse_ip, pod.ips)))
    if not addresses:
        state = pod.status.phase or "not running"
        raise InspectionError(f"pod {key} has no address, because it is {state}. Select another.")
    service = survey.client.service_facts(target.service)
    families = service.families if service and service.families else {target.family}
    if families == {None}:  # a node port, or an unknown Service
        families = {next(iter(addresses))}
    sources = [ip for family, ip in addresses.items() if family in families]
    if not sources:
        raise InspectionError(
            f"pod {key} cannot reach {target.text}: {pod.ips[0]} is of another IP family."
        )
    return pod.spec.node_name, sources


def _joined(answers: Iterable[NodeTraces | NoAnswer]) -> NodeTraces | NoAnswer:
    """Return the answers of one node for several IP families as one."""
    traces = []
    message = ""
    for answer in answers:
        if isinstance(answer, NoAnswer):
            return answer
        traces += answer.traces
        message = message or answer.message
    return NodeTraces(traces, message)


def _with_services(survey: Survey, evidence: Evidence) -> Evidence:
    """Add the Service of the target, or those that the rules name for an address.

    A node can name any Service, so one that cannot be read is no error.
    """
    target = evidence.target
    traces = (trace for answer in answered(evidence.answers).values() for trace in answer.traces)
    named = {trace.destination.service.partition(":")[0] for trace in traces} - {""}
    services = {}
    deleted = set()
    not_checked = []
    for name in [target.service] if target.service else sorted(named)[:_MAX_SERVICES]:
        try:
            if service := survey.client.service_facts(name):
                services[name] = service
            else:
                deleted.add(name)
        except InspectionError as error:
            if target.service:
                raise
            not_checked.append(f"The rules were not compared with {name}: {error}")
    return evidence._replace(services=services, deleted=deleted, not_checked=not_checked)


def verify_nodes(survey: Survey, nodes: Sequence[ClusterNode], namespace: str) -> VerifyReport:
    """Check the rules of each node. An empty namespace stands for all."""
    answers = _ask(survey, nodes, ["verify", _JSON], decode_verification)
    _require_access(answers.values())
    return verify_report(answers, namespace)


def status_of_nodes(survey: Survey, nodes: Sequence[ClusterNode]) -> StatusReport:
    """Read the status of each agent. One beside kube-proxy has none, and checks the rules."""
    agents = [node for node in nodes if not (node.agent and node.agent.is_observer)]
    observers = [node for node in nodes if node.agent and node.agent.is_observer]
    decode_status = functools.partial(decode_json, kind=NodeStatus)
    answers: dict[str, NodeStatus | NodeVerification | NoAnswer] = {
        **_ask(survey, agents, ["status", _JSON], decode_status),
        **_ask(survey, observers, ["verify", _JSON], decode_verification),
    }
    _require_access(answers.values())
    return status_report([(node, answers[node.name]) for node in nodes])


def count_connections(
    survey: Survey, nodes: Sequence[ClusterNode], name: str, interval: float
) -> TopReport:
    """Count for ``interval`` seconds on each node. ``name`` is as in ``top_report``."""
    service_name = name.partition(":")[0]
    service = survey.client.service_facts(service_name)
    if "/" in name and service is None:
        raise InspectionError(f"there is no Service {service_name}. Select its namespace with -n.")
    selection = f"--filter={name}" if "/" in name else f"--namespace={name}"
    arguments = ["top", _JSON, "--once", f"--interval={interval}", selection]
    decode = functools.partial(decode_json, kind=NodeConnections)
    answers = _ask(survey, nodes, arguments, decode, duration=interval)
    _require_access(answers.values())
    return top_report(answers, name, service)


def _ask(
    survey: Survey,
    nodes: Sequence[ClusterNode],
    arguments: Sequence[str],
    decode: Callable[[CommandOutput], T],
    duration: float = 0.0,
) -> dict[str, T | NoAnswer]:
    """Run the same command on each node, and return the answers by the node's name."""
    answers = survey.ask(
        [NodeCommand(node, arguments) for node in nodes], decode, duration=duration
    )
    return {node.name: answer for node, answer in zip(nodes, answers, strict=True)}


def _require_access(answers: Iterable[object]) -> None:
    """Fail if permissions or versions have prevented every answer."""
    everything = list(answers)
    missing = [answer for answer in everything if isinstance(answer, NoAnswer)]
    if len(missing) < len(everything):
        return
    for answer in missing:
        if answer.cause in {Cause.FORBIDDEN, Cause.OTHER_VERSION}:
            raise InspectionError(f"cannot ask the agents: {answer.reason}. {answer.remedy}")
