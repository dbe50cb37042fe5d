"""Decide what the first line of ``status`` and ``verify`` says about the cluster as a whole."""

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from agent.first_line import Rank, Statement
from agent.proxy.state.failures import Reason
from agent.report.status.document import FailingService
from agent.report.status.statements import (
    failure_statements,
    has_wildcard,
    is_current,
    unreachable_statements,
)
from agent.text import abbreviate_list, group_by, pluralize, truncate, unique
from kubectl_onenth.objects.nodes import ClusterNode
from kubectl_onenth.reports.cluster_report import unchecked_nodes, unchecked_statements
from kubectl_onenth.reports.failing_services import merge_failing
from kubectl_onenth.reports.pod_names import PodNames, name_or_ip
from kubectl_onenth.reports.responses import NoResponse, NoResponseCause

#: Fewer Services than this can fail at one node by coincidence.
_MIN_SERVICES = 3
#: How long a problem has lasted, which differs between the nodes that have it.
_DURATION = re.compile(r" for [0-9]+ s$")


class Observations(NamedTuple):
    """What one agent reports: its own ``problems``, the ``ejected`` nodes, and failures."""

    problems: Sequence[Statement]
    ejected: Sequence[str]
    failures: Sequence[FailingService]


type Responses = Mapping[ClusterNode, Observations | NoResponse]
#: A node's name, and a failure that it has counted.
type _Failure = tuple[str, FailingService]


def cluster_statements(responses: Responses, names: PodNames) -> list[Statement]:
    """Return statements about dead nodes, the agents' problems, failures and unchecked nodes."""
    seen = {node.name: each for node, each in responses.items() if isinstance(each, Observations)}
    down = dead_nodes(responses)
    silent = [
        node.name
        for node, response in responses.items()
        if _is_unresponsive(response) and not node.is_ready and node.name not in down
    ]
    statements = [
        *unreachable_statements(down, "down"),
        *_partitions(seen, down),
        *_node_problems(seen, len(responses)),
        *unreachable_statements(silent, "unresponsive and NotReady"),
    ]

    failures = {node: each.failures for node, each in seen.items()}
    network = _network_failures(failures)
    has_cause = any(statement.rank is Rank.CAUSE for statement in statements)
    if len(seen) > 1 and not has_cause and (common := _common_node(network, names)):
        statements.append(common)
        covered = {each.service for _, each in network}
        failures = {
            node: [each for each in group if is_current(each) and each.service not in covered]
            for node, group in failures.items()
        }
    statements += failure_statements(merge_failing(failures, names))

    named = {*down, *silent}
    others = ((node.name, each) for node, each in responses.items() if node.name not in named)
    return statements + unchecked_statements(unchecked_nodes(others))


def dead_nodes(responses: Responses) -> list[str]:
    """Return the nodes that others have ejected, and that don't respond to the plugin either."""
    agents = [each for each in responses.values() if isinstance(each, Observations)]
    ejected = {name for agent in agents for name in agent.ejected}
    return [
        node.name
        for node, response in responses.items()
        if node.name in ejected and _is_unresponsive(response)
    ]


def _is_unresponsive(response: Observations | NoResponse) -> bool:
    causes = NoResponseCause.TIMEOUT, NoResponseCause.ERROR
    return isinstance(response, NoResponse) and response.cause in causes and not response.has_run


def _partitions(seen: Mapping[str, Observations], down: Sequence[str]) -> Iterator[Statement]:
    """Describe the ejections of nodes that may be up, blaming as few nodes as possible.

    A node that is cut off ejects all the others, so being ejected doesn't make a node the problem.
    """
    pairs = [(truncate(other), node) for node, each in seen.items() for other in each.ejected]
    pairs = [pair for pair in pairs if pair[0] not in down]
    involved = Counter(node for pair in pairs for node in pair)
    by_culprit = group_by(pairs, lambda pair: max(pair, key=lambda node: involved[node]))
    described: set[frozenset[str]] = set()
    for node, group in sorted(by_culprit.items(), key=lambda item: -involved[item[0]]):
        if group := [pair for pair in group if frozenset(pair) not in described]:
            described.update(map(frozenset, group))
            others = unique(other for pair in group for other in pair if other != node)
            is_ejected = any(target == node for target, _ in group)
            verb = "is unreachable from" if is_ejected else "cannot reach"
            after = f"{verb} {pluralize(len(others), 'node')}"
            yield Statement(Rank.CAUSE, "", [node], after, detail=abbreviate_list(others))


def _node_problems(seen: Mapping[str, Observations], total: int) -> Iterator[Statement]:
    """State each problem once with the nodes that have it, the most widespread first."""
    pairs = [(node, problem) for node, each in seen.items() for problem in each.problems]
    by_text = group_by(pairs, lambda pair: _DURATION.sub("", truncate(pair[1].text)))
    for subject, group in sorted(by_text.items(), key=lambda item: -len(item[1])):
        nodes, problem = unique(node for node, _ in group), group[0][1]
        text = f"{subject} on"
        if len(nodes) == total > 1:
            yield problem._replace(text=text, after=f"all {total:,} nodes")
        else:
            yield problem._replace(text=text, names=nodes, noun="node")


def _network_failures(failures: Mapping[str, Sequence[FailingService]]) -> list[_Failure]:
    """Return the current failures that a node's firewall or routes could be causing.

    If a Service has also been without endpoints, its pods are the likelier cause.
    """
    pairs = [(node, each) for node, group in failures.items() for each in group]
    unready = {each.service for _, each in pairs if each.reason == Reason.NO_ENDPOINTS}
    return [
        (node, each)
        for node, each in pairs
        if each.reason in {Reason.UNANSWERED, Reason.REFUSED}
        and is_current(each)
        and each.service not in unready
    ]


def _common_node(failures: Sequence[_Failure], names: PodNames) -> Statement | None:
    """Name the only node that has either the clients or the silent pods of every failure.

    There is none if few Services fail, if one client, pod or namespace explains them as well, or if
    we can't tell where any of the silent endpoints are.
    """
    services = unique(truncate(each.service) for _, each in failures)
    if len(services) < _MIN_SERVICES:
        return None

    # A pod counts once, although it may have an IP in each family.
    clients: set[str] = set()
    endpoints: set[str] = set()
    # Each failure's two ends: the clients' node, and the pods' node if that is a single, known one.
    ends = []
    is_located = False
    for node, each in failures:
        pods = {ip: names.endpoint(ip, each) for ip in each.endpoints}
        clients.update(name_or_ip(names.client(ip, node, each), ip) for ip in each.clients)
        endpoints.update(name_or_ip(pod, ip) for ip, pod in pods.items())
        is_located |= any(pods.values())
        hosts = {pod.spec.node_name if pod else "" for pod in pods.values()}
        ends.append((node, hosts.pop() if len(hosts) == 1 else ""))
    candidates = set.intersection(*map(set, ends)) - {""}
    if (
        len(candidates) != 1
        or 1 in {len(clients), len(endpoints)}
        or (endpoints and not is_located)
    ):
        return None

    (node,) = candidates
    is_at, is_from = (all(end[side] == node for end in ends) for side in (1, 0))
    # A namespace's NetworkPolicy may ignore the clients, or its servers may refuse them.
    is_one_namespace = len({service.partition("/")[0] for service in services}) == 1
    are_ambiguous = all(each.hint or each.reason == Reason.REFUSED for _, each in failures)
    if is_one_namespace and are_ambiguous and (is_at or is_from):
        return None
    where = "at" if is_at else "from" if is_from else "at and from"
    count = f"{'at least ' if has_wildcard(services) else ''}{len(services):,}"
    text = f"connections to {count} Services fail {where}"
    return Statement(Rank.CAUSE, text, [node], detail=abbreviate_list(services))
