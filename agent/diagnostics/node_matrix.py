"""Probe one node's rows of the matrix without the Kubernetes API, for ``explain`` and ``verify``.

The endpoints come from the node's rules, and the sample pod from its interfaces. No other node
listens for the probes.
"""

import dataclasses
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import NamedTuple

import msgspec

from agent.addresses import Family, contains, split_endpoint
from agent.diagnostics.inspection import send_traffic
from agent.diagnostics.node_report import NodeRequest
from agent.diagnostics.probe import plan
from agent.diagnostics.probe.judge import Cell, Judge, Verdict, follow
from agent.diagnostics.probe.model import (
    MAX_CONNECTIONS,
    MAX_ENDPOINTS,
    Batch,
    Connection,
    Origin,
    Path,
    ProbeResult,
    Source,
)
from agent.diagnostics.programmed import Absence, ProgrammedDestination
from agent.diagnostics.readers.reader import detect_reader
from agent.diagnostics.target import ConnectTarget, Destination, DestinationKind
from agent.linux.pod_links import pod_interfaces, pod_networks
from agent.linux.route_table import list_routes
from agent.linux.routes import egress_interfaces
from agent.linux.subprocess_runner import Runner
from agent.proxy.config.settings import Config
from agent.proxy.node_addresses import list_node_addresses
from agent.text import group_by, unique

#: This node's name in the results.
_HERE = "this node"


class Traffic(msgspec.Struct, frozen=True):
    """The results of ``--connect``.

    Attributes:
        cells: The verdict on each path.
        connections: The results of plain connections to the sampled endpoints on this node.
        skipped: Sentences that say what couldn't be checked, and why.
    """

    cells: list[Cell]
    connections: list[Connection]
    skipped: list[str]

    @property
    def has_fault(self) -> bool:
        """Whether some connections certainly fail."""
        has_failed = any(cell.verdict is Verdict.FAIL for cell in self.cells)
        return has_failed or any(connection.has_failed for connection in self.connections)


class _Round(NamedTuple):
    """What came of one round of probes and plain connections, before it is judged."""

    results: list[ProbeResult]
    connections: list[Connection]
    skipped: list[str]


class NodeMatrix:
    """The paths from this node to some destinations, given the node's ``rules``.

    ``named`` has the client that the user named, if any.

    Raises:
        KernelError: The rules or routes can't be read.
    """

    def __init__(
        self,
        config: Config,
        runner: Runner,
        destinations: Sequence[Destination],
        rules: Iterable[tuple[Family, ProgrammedDestination]],
        named: Collection[Source] = (),
    ) -> None:
        self._config, self._runner, self._named = config, runner, named
        self._destinations = destinations
        self._rules = {destination_of(family, rule).key: rule for family, rule in rules}
        with_rules = (each for each in destinations if each.key in self._rules)
        self._endpoints = {each: self._rules[each.key].all_endpoints for each in with_rules}
        by_port = [[ConnectTarget(e, d.protocol) for e in es] for d, es in self._endpoints.items()]
        self._targets = plan.take_in_turn(by_port, sum(map(len, by_port)))
        self._testable = [each for each in self._targets if each.protocol != "sctp"]
        self._sample = self._testable[:MAX_ENDPOINTS]
        self._local = _local_endpoints(target.endpoint for target in self._targets)
        internal = unique(each.family for each in destinations if not (each.is_external or named))
        self._pods = {family: self._sample_pod(family) for family in internal}

    def check(self, others: Iterable[Path] = (), *, is_for_service: bool = True) -> Traffic:
        """Probe the matrix and the ``others``, and repeat whatever fails.

        Without ``is_for_service``, it is the node that is being tested, and not the endpoints.
        """
        if is_for_service and len(self._testable) > MAX_ENDPOINTS:
            self._sample = unique([*self._failing_others(), *self._sample])[:MAX_ENDPOINTS]
        paths = self._plan(others)
        own = [each for each in self._sample if is_for_service and each.endpoint in self._local]
        first = self._send(paths, own, delay=None)
        traffic = self._confirm_failures(first)

        # An aimed probe skips the rules with which the Service turns a client away on purpose.
        closed = {cell.path for cell in traffic.cells if cell.fate.is_intended}
        cells = [c for c in traffic.cells if not (c.path.aim and c.path.unaimed in closed)]
        skipped = unique([*traffic.skipped, *self._left_out(is_for_service=is_for_service)])
        return Traffic(cells, traffic.connections, skipped)

    def _failing_others(self) -> list[ConnectTarget]:
        """Connect to the endpoints beyond the sample, and return those that fail, local first."""
        others = plan.shuffled(self._testable[MAX_ENDPOINTS:])[: MAX_CONNECTIONS - MAX_ENDPOINTS]
        connections = self._send((), others, delay=None).connections
        failed = (each.target for each in connections if each.has_failed)
        return sorted(failed, key=lambda target: target.endpoint not in self._local)

    def _plan(self, others: Iterable[Path]) -> list[Path]:
        """Return the paths to the addresses, then the ``others``, then those to the endpoints."""
        pods = list(filter(None, self._pods.values()))
        addresses = plan.address_paths(self._destinations, self._named, pods)
        # Without clusterCIDR, any endpoint may be in the pod network.
        columns = {
            each: not self._config.cluster_cidr or self._is_pod(split_endpoint(each.endpoint)[0])
            for each in self._sample
        }
        aimed = plan.aimed_paths(addresses, self._choices, columns, self._named)
        return [*addresses, *others, *aimed]

    def _send(
        self, paths: Sequence[Path], connections: Iterable[ConnectTarget], delay: float | None
    ) -> _Round:
        run = plan.Run()
        batch = Batch(run.number, run.probes(paths))
        request = NodeRequest(delay=delay, batch=batch, connections=tuple(connections))
        report = send_traffic(request, self._config, self._runner)
        locations = dict.fromkeys(self._local, _HERE)
        results = follow(_HERE, paths, batch.probes, {_HERE: report.probes}, locations)
        return _Round(list(results), list(report.connections), list(report.probes.skipped))

    def _confirm_failures(self, first: _Round) -> Traffic:
        """Judge the first round. If anything failed, repeat that after a pause and judge both."""
        known = {each: endpoints for each, endpoints in self._endpoints.items() if endpoints}
        judge = Judge(named=self._named, endpoints=known, hidden_cause=self._hidden_cause)
        cells = judge.cells(first.results, ())
        # Nobody listens at the far end, so there is no point in repeating a UDP probe that left.
        failed_paths = [cell.path for cell in cells if cell.fate.has_failed]
        failed_targets = [each.target for each in first.connections if each.has_failed]
        if not (failed_paths or failed_targets):
            return Traffic(cells, first.connections, first.skipped)

        delay = plan.repeat_delay(self._config.min_sync_period or 0)
        second = self._send(failed_paths, failed_targets, delay)

        judge = self._with_changes(judge)
        cells = judge.cells(first.results, second.results)
        connections = [each for each in first.connections if not each.has_failed]
        connections += [each for each in second.connections if judge.stands(each, cells)]
        return Traffic(cells, connections, first.skipped + second.skipped)

    def _left_out(self, *, is_for_service: bool) -> Iterator[str]:
        """Yield a sentence for the endpoints and for the clients that the matrix doesn't have."""
        if is_for_service and len(self._testable) > MAX_ENDPOINTS:
            yield f"Only {len(self._sample)} of {len(self._targets):,} endpoints were probed."
            yield plan.describe_connections(
                min(len(self._testable), MAX_CONNECTIONS), len(self._testable)
            )
        for family, ip in self._pods.items():
            if not ip:
                yield f"No pod was tested with {family.value}: found none in clusterCIDR."

    def _choices(self, destination: Destination) -> tuple[Collection[str], Collection[str]]:
        rule = self._rules.get(destination.key)
        return (rule.endpoints, rule.local_endpoints) if rule else ((), ())

    def _hidden_cause(self, result: ProbeResult) -> str:
        source = result.path.source
        # NetworkPolicies always let a node reach its own pods.
        is_exempt = source.origin is Origin.NODE and result.fate.endpoint in self._local
        is_certain = is_exempt or (source in self._named and not source.is_made_up)
        return "" if is_certain else "a NetworkPolicy may deny only this client"

    def _with_changes(self, judge: Judge) -> Judge:
        """Read the rules again, and tell a judge which endpoints and sample pods came and went."""
        services = {destination.service for destination in judge.endpoints}
        reader = detect_reader(self._config, self._runner)
        current = {
            destination_of(family, rule).key: rule.all_endpoints
            for family in {destination.family for destination in judge.endpoints}
            if not isinstance(reader, Absence)
            for rule in reader.destinations(family, lambda rule: rule.service in services)
        }
        endpoints = {d: {*old, *current.get(d.key, ())} for d, old in judge.endpoints.items()}
        leaving = {target.endpoint for target in self._targets}.difference(*current.values())
        leaving |= {ip for family, ip in self._pods.items() if ip not in {"", *_attached(family)}}
        return dataclasses.replace(judge, endpoints=endpoints, leaving=leaving)

    def _is_pod(self, ip: str) -> bool:
        return any(contains(cidr, ip) for cidr in self._config.cluster_cidr)

    def _sample_pod(self, family: Family) -> str:
        """Return the IP of a local pod, preferably not an endpoint, or "" if there is none.

        Other containers are attached like pods, so the IP must be in ``clusterCIDR`` or the rules.
        """
        known = {split_endpoint(e)[0] for rule in self._rules.values() for e in rule.all_endpoints}
        avoided = {split_endpoint(endpoint)[0] for endpoint in self._local}
        pods = sorted(ip for ip in _attached(family) if ip in known or self._is_pod(ip))
        return min(pods, key=avoided.__contains__, default="")


def destination_of(family: Family, rule: ProgrammedDestination) -> Destination:
    """Return the destination that a rule matches."""
    kind = DestinationKind.EXTERNAL_IP if rule.is_external else DestinationKind.CLUSTER_IP
    if not rule.address:
        kind = DestinationKind.NODE_PORT
    return Destination(kind, family, rule.address, rule.port, rule.protocol, rule.service)


def local_pods(family: Family, ips: Iterable[str]) -> set[str]:
    """Return the IPs that belong to this node's pods, judging by the routes to them."""
    interfaces = pod_interfaces(family)
    return {ip for ip, name in egress_interfaces(ips).items() if name in interfaces}


def _attached(family: Family) -> set[str]:
    """Return the IPs of the containers that have a route of their own, or are on a bridge."""
    interfaces = pod_interfaces(family)
    ips = set()
    for route in (route for route in list_routes(family) if route.interface in interfaces):
        if route.network.num_addresses == 1:
            ips.add(str(route.network[0]))
        elif not (route.network.is_link_local or route.network.is_multicast):
            ips.update(cidr.partition("/")[0] for cidr in pod_networks(route.interface))
    ips.difference_update(address.ip for address in list_node_addresses())
    return {ip for ip in ips if Family.of(ip) is family}


def _local_endpoints(endpoints: Iterable[str]) -> set[str]:
    """Return the endpoints (``ip:port``) that are on this node, in a pod or in the host network."""
    ips = {endpoint: split_endpoint(endpoint)[0] for endpoint in endpoints}
    local = {address.ip for address in list_node_addresses()}
    for family, family_ips in group_by(ips.values(), Family.of).items():
        local |= local_pods(family, family_ips)
    return {endpoint for endpoint, ip in ips.items() if ip in local}
