"""What the nodes report to ``kubectl onenth explain``: rules, probes and test connections."""

import dataclasses
import functools
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import msgspec

from agent.diagnostics.node_report import NodeReport
from agent.diagnostics.probe.judge import Cell, Judge
from agent.diagnostics.probe.model import Connection, ConnectResult, ProbeResult
from agent.diagnostics.target import ConnectTarget, Destination
from agent.text import unique
from kubectl_onenth.objects.pod_object import PodObject
from kubectl_onenth.objects.service_facts import PortSpec, ServiceEndpoint
from kubectl_onenth.reports.responses import NoResponse, successful_responses

_OTHER_PROTOCOL = {"tcp": "udp", "udp": "tcp"}


class Attempt(msgspec.Struct, frozen=True):
    """A plain connection from ``node`` straight to an endpoint."""

    node: str
    endpoint: ServiceEndpoint
    connection: Connection

    @property
    def is_from_own_node(self) -> bool:
        """Whether the attempt came from the endpoint's node, which NetworkPolicies always allow."""
        return self.node == self.endpoint.node

    @property
    def shows_no_listener(self) -> bool:
        """Whether the attempt proves that nothing is listening on the endpoint's IP and port."""
        return self.connection.result is ConnectResult.REFUSED and self.is_from_own_node


class Difference(NamedTuple):
    """How a node's rules for one destination disagree with the API objects.

    ``problem`` is set if the destination as a whole is wrong, such as by having no rules.
    Otherwise, ``stale`` and ``missing`` hold the endpoints (``ip:port``) that differ.
    ``is_ignored`` means that the node gives the address no rules on purpose.
    """

    problem: str = ""
    stale: frozenset[str] = frozenset()
    missing: frozenset[str] = frozenset()
    is_ignored: bool = False

    def shared_with(self, other: Difference) -> Difference:
        """Return what this difference and another have in common."""
        problem = self.problem if self.problem == other.problem else ""
        stale, missing = self.stale & other.stale, self.missing & other.missing
        return Difference(problem, stale, missing, is_ignored=bool(problem) and self.is_ignored)


@dataclasses.dataclass(frozen=True)
class Evidence:
    """The results of a round, or what remains of two rounds if only repeated failures are kept.

    Attributes:
        responses: The response of each node that was asked anything.
        differences: Where the rules disagree with the objects, by node name and destination.
        probes: The result of each path that was probed in this round.
        cells: The verdict on each path of the matrix.
        sample_pods: The pods that stood in for an unnamed client, by IP.
        attempts: The plain connections to a sample of the endpoints.
        answers: The results of the DNS queries.
        pod_ports: Extra test connections, made to find out which port a pod really listens on. When
            a pod refuses a connection, its node tries the ``candidate_ports``.
        at_localhost: Maps ``(pod name, port)`` to whether the pod listens on localhost, for the
            ports that could be checked with a port-forward.
        first_round: The evidence of the first round alone, or None if there was no second.
        is_outdated: Whether the results were discarded, because the objects kept changing.
    """

    responses: Mapping[str, NodeReport | NoResponse] = dataclasses.field(default_factory=dict)
    differences: Mapping[tuple[str, Destination], Difference] = dataclasses.field(
        default_factory=dict
    )
    probes: Sequence[ProbeResult] = ()
    attempts: Sequence[Attempt] = ()
    answers: Sequence[Connection] = ()
    pod_ports: Mapping[ConnectTarget, Connection] = dataclasses.field(default_factory=dict)
    at_localhost: Mapping[tuple[str, int], bool] = dataclasses.field(default_factory=dict)
    first_round: Evidence | None = None
    is_outdated: bool = False
    cells: Sequence[Cell] = ()
    sample_pods: Mapping[str, PodObject] = dataclasses.field(default_factory=dict)

    @functools.cached_property
    def reports(self) -> dict[str, NodeReport]:
        """The responses of the nodes that did respond, by node name."""
        return successful_responses(self.responses)

    @property
    def is_netfilter_bypassed(self) -> bool:
        """Whether a node has a datapath that can carry pods' packets past netfilter."""
        return any(report.has_cilium or report.has_ovs for report in self.reports.values())

    @property
    def failed_attempts(self) -> list[Attempt]:
        """The test connections that failed."""
        return [attempt for attempt in self.attempts if attempt.connection.has_failed]

    @property
    def has_failures(self) -> bool:
        """Whether any probe or test connection failed."""
        return bool(self.failed_attempts) or any(cell.fate.has_failed for cell in self.cells)

    @property
    def had_transient_failure(self) -> bool:
        """Whether something failed in the first round, and nothing in the second."""
        return bool(self.first_round and self.first_round.has_failures) and not self.has_failures

    def judged_by(self, judge: Judge) -> Evidence:
        """Add the ``cells``. After two rounds, also drop the failures that no client meets."""
        if self.first_round is None:
            return dataclasses.replace(self, cells=judge.cells(self.probes, ()))
        cells = judge.cells(self.first_round.probes, self.probes)
        attempts = [each for each in self.attempts if judge.stands(each.connection, cells)]
        ejected = {endpoint for _, endpoint in judge.ejected}
        answers = [each for each in self.answers if each.dns or each.target.endpoint not in ejected]
        return dataclasses.replace(self, cells=cells, attempts=attempts, answers=answers)

    def refusals(self, endpoints: Iterable[ServiceEndpoint]) -> list[Attempt]:
        """Return the attempts that prove that one of ``endpoints`` has no listener."""
        wanted = set(endpoints)
        return [a for a in self.attempts if a.shows_no_listener and a.endpoint in wanted]

    def accepting(self, endpoints: Iterable[ServiceEndpoint]) -> list[ServiceEndpoint]:
        """Return the subset of ``endpoints`` that accepted their plain connection."""
        wanted = set(endpoints)
        accepted = (a for a in self.attempts if a.connection.result is ConnectResult.ACCEPTED)
        return [attempt.endpoint for attempt in accepted if attempt.endpoint in wanted]

    def result_at(self, pod_port: ServiceEndpoint) -> ConnectResult | None:
        """Return the result recorded in ``pod_ports`` for a port, or None if it wasn't tried."""
        connection = self.pod_ports.get(pod_port.target)
        return connection.result if connection else None


def can_be_tried(endpoint: ServiceEndpoint) -> bool:
    """Return whether a test connection to the endpoint would be informative.

    For UDP, the endpoint's node must be known, because no other node is asked to test it.
    """
    if endpoint.protocol == "udp":
        return bool(endpoint.port and endpoint.node)
    return endpoint.protocol == "tcp" and bool(endpoint.port)


def candidate_ports(
    pod: PodObject, endpoint: ServiceEndpoint, spec: PortSpec
) -> list[ServiceEndpoint]:
    """Return the IP, port and protocol combinations that the pod might really be listening on.

    The candidates cover common configuration mistakes. They are variations on ``endpoint``, which
    must be TCP or UDP:

    - Each of the pod's IPs, since a dual-stack pod may listen in only one IP family.
    - UDP instead of TCP, or vice versa.
    - The targetPort, a container port or the Service port.
    """
    candidates = [endpoint._replace(ip=ip) for ip in pod.ips.values()]
    candidates.append(endpoint._replace(protocol=_OTHER_PROTOCOL[endpoint.protocol]))
    candidates.append(endpoint._replace(port=pod.port_number(spec.target, endpoint.protocol)))
    declared = [port for port in pod.ports if port.protocol == endpoint.protocol.upper()]
    candidates += [endpoint._replace(port=port.container_port) for port in declared]
    candidates.append(endpoint._replace(port=spec.port))
    return unique(candidate for candidate in candidates if 0 < candidate.port < 2**16)
