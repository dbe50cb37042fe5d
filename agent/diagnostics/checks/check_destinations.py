"""Check a proxy's rules by their behavior instead of their text.

For each *destination* (an IP, port and protocol on which a Service is exposed), this module
*traces* new connections, meaning that it simulates their path through the rules, and checks where
they end up. Other programs' rules are ignored.

This is needed for kube-proxy's nftables mode. Its layout changes with every release, so onenth
can't generate the expected rules and diff them.
"""

from __future__ import annotations

import ipaddress
from collections import defaultdict
from fractions import Fraction
from typing import TYPE_CHECKING, NamedTuple

from agent.diagnostics.checks.explain_target import ServiceDestination, port_destinations
from agent.diagnostics.checks.sender import node_address, pod_sender
from agent.diagnostics.checks.service_index import (
    DispatchAction,
    DispatchEntry,
    PodDetection,
    ServiceIndex,
)
from agent.diagnostics.trace.packet import Host, Packet, ip_of
from agent.diagnostics.trace.result import Condition, PathEnd
from agent.diagnostics.trace.tracer import trace
from agent.node.findings import Finding, FindingKind
from agent.state.addresses import EXAMPLE_EXTERNAL_IPS, contains
from agent.state.model import DetectLocal
from agent.state.topology import select

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from agent.diagnostics.trace.path import BaseChain
    from agent.diagnostics.trace.result import Trace
    from agent.state.model import NodeConfig, ServicePort
    from agent.state.store import DesiredState
    from agent.state.topology import Selection

#: A made-up ingress interface name that can't be mistaken for a pod's interface.
_UPLINK = "(uplink)"
#: How many destinations to trace from three simulated clients: an external host, the node and a
#: pod. To save time, any further cluster IPs are traced only from the external host.
_MAX_FULLY_TRACED = 100
_MAX_SOURCE_RANGES = 10
#: A problem's kind and message. The destination is added later, when it is reported to the user.
_Problem = tuple[FindingKind, str]


class ProxyRules(NamedTuple):
    """A proxy's own rules, excluding those of other programs.

    Attributes:
        services: An index of the Service destinations that the rules match.
        base_chains: The chains attached to netfilter hooks, where traces start.
    """

    services: ServiceIndex
    base_chains: Sequence[BaseChain]


class _Client(NamedTuple):
    """A simulated client. ``interface`` is its ingress interface, or empty for the node itself."""

    source: str
    interface: str
    is_pod: bool = False


class _DesiredPort(NamedTuple):
    """A Service port, the endpoints that this node should use for it, and the node's settings."""

    port: ServicePort
    selection: Selection
    node: NodeConfig


def check_destinations(rules: ProxyRules, desired: DesiredState | None = None) -> list[Finding]:
    """Return the problems with how the rules handle new connections, without duplicates.

    Args:
        rules: The rules found in the kernel or in a dump.
        desired: The Services and node settings to compare against. If None, report only behavior
            that is wrong regardless of the Service's spec, such as uneven load balancing.

    Raises:
        ParseError: A rule contains an invalid value.
        TraceLimitError: The rules branch into too many paths to trace.
    """
    checker = _DestinationChecker(rules)
    findings = checker.compare(desired) if desired else checker.check_without_services()
    return list(dict.fromkeys(findings))


class _DestinationChecker:
    def __init__(self, rules: ProxyRules) -> None:
        self._rules = rules
        self._family = rules.services.family
        self._node_ip = node_address(rules.services, Host())
        #: The rules or nftables map elements for each destination, keyed by (IP, port, protocol).
        #: The IP is empty for a node port. Health check node ports are left out, as are rules that
        #: match a whole CIDR or all ports.
        self._entries: dict[tuple[str, int, str], list[DispatchEntry]] = defaultdict(list)
        for entry in rules.services.entries:
            is_exact_match = bool(entry.port) and "/" not in entry.address
            if is_exact_match and entry.treatment is not DispatchAction.ACCEPT:
                self._entries[entry.address, entry.port, entry.protocol].append(entry)
        self._traced = 0

    def check_without_services(self) -> Iterator[Finding]:
        """Find the problems that are evident from the rules alone, without the Service objects."""
        for key, entries in self._entries.items():
            is_external = any(entry.is_external or not entry.address for entry in entries)
            is_refused = entries[-1].treatment is DispatchAction.REFUSE
            destination = ServiceDestination(entries[0].service, *key, is_external=is_external)
            for client, result in self._traces(destination, self._clients(destination)):
                problems = [*self._general_problems(result)]
                if is_external and not client.interface:
                    problems += _masquerading_problems(result, client, masquerade=True)
                if not (problems or is_external or is_refused or _endpoint_shares(result)):
                    problems.append((FindingKind.RULE_MISSING, "connections reach no endpoint"))
                yield from (self._finding(destination, *problem) for problem in problems)

    def compare(self, desired: DesiredState) -> Iterator[Finding]:
        """Find destinations that are missing, stale, or don't behave as their Service specifies."""
        node = desired.node
        if node.node_port_ips and self._node_ip not in node.node_port_ips:
            self._node_ip = node.node_port_ips[-1]

        for record in desired.store:
            for port, endpoints in record.ports_with_endpoints(self._family):
                selection = select(
                    port=port, endpoints=endpoints, node_name=node.name, zone=node.zone
                )
                for destination in port_destinations(port):
                    yield from self._compare(destination, _DesiredPort(port, selection, node))

        # ``_compare`` popped each Service's destinations from ``_entries``, so the rest are stale.
        for key, entries in self._entries.items():
            text = "has rules, but belongs to no Service"
            destination = ServiceDestination(entries[0].service, *key)
            yield self._finding(destination, FindingKind.SERVICE_UNEXPECTED, text)

    def _compare(self, destination: ServiceDestination, desired: _DesiredPort) -> Iterator[Finding]:
        port, selection, node = desired
        if not self._entries.pop((destination.address, destination.port, port.protocol), None):
            yield self._finding(destination, FindingKind.SERVICE_MISSING, "has no rule")
            return

        # Add a client in the first few loadBalancerSourceRanges. Also use a local endpoint as a
        # client, to test hairpin traffic (a pod reaching itself through the Service).
        ranges = port.source_ranges if destination.address in port.load_balancer_ips else ()
        sources = [str(ipaddress.ip_network(cidr)[-1]) for cidr in ranges[:_MAX_SOURCE_RANGES]]
        sources += [endpoint.ip for endpoint in selection.reachable if endpoint.local][:1]
        clients = self._clients(destination, node)
        clients += [self._client(source, node) for source in sources]

        for client, result in self._traces(destination, clients):
            problems = [*self._general_problems(result)]
            if not ranges or any(contains(cidr, client.source) for cidr in ranges):
                problems += _differences(result, client, destination, desired=desired)
            elif _endpoint_shares(result):
                text = f"accepts {client.source}, which is outside the source ranges"
                problems.append((FindingKind.RULE_MISSING, text))
            yield from (self._finding(destination, *problem) for problem in problems)

    def _client(self, source: str, node: NodeConfig | None) -> _Client:
        is_pod = (
            node is not None
            and node.detect_local is DetectLocal.CIDR
            and contains(node.detect_value, source)
        )
        return _Client(source, "" if source == self._node_ip else _UPLINK, is_pod)

    def _clients(
        self, destination: ServiceDestination, node: NodeConfig | None = None
    ) -> list[_Client]:
        """Return the clients to simulate: an external host, the node itself and a pod.

        The pod is included only if ``node`` says how to recognize pod traffic.

        After ``_MAX_FULLY_TRACED`` destinations, only the external host is returned for a cluster
        IP. All cluster IPs share the rules that tell the clients apart, so tracing every client
        each time would only retest the same rules.
        """
        clients = [
            self._client(source, node)
            for source in (EXAMPLE_EXTERNAL_IPS[self._family], self._node_ip)
        ]
        if node and node.detect_local:
            detection = PodDetection(node.detect_local, node.detect_value)
            source, interface = pod_sender(self._family, detection)
            clients.append(_Client(source, interface or _UPLINK, is_pod=True))
        return (
            clients if destination.is_external or self._traced < _MAX_FULLY_TRACED else clients[:1]
        )

    def _traces(
        self, destination: ServiceDestination, clients: Iterable[_Client]
    ) -> Iterator[tuple[_Client, Trace]]:
        self._traced += 1
        host = Host(frozenset({self._node_ip}))
        for client in clients:
            packet = Packet(
                family=self._family,
                protocol=destination.protocol,
                source=client.source,
                destination=destination.address or self._node_ip,
                port=destination.port,
                interface=client.interface,
            )
            yield client, trace(self._rules.base_chains, packet, host)

    def _general_problems(self, result: Trace) -> Iterator[_Problem]:
        """Yield the problems in a trace that don't depend on the Service's spec."""
        shares = _endpoint_shares(result)
        for endpoint, share in shares.items():
            if share * len(shares) != 1:
                text = f"{endpoint} has probability {share} instead of {Fraction(1, len(shares))}"
                if lost := 1 - sum(shares.values()):
                    text = f"{lost} of the connections reach no endpoint"
                yield FindingKind.RULE_DIFFERS, text
                break
        for outcome in result.default_outcomes:
            if outcome.endpoint and outcome.end is not PathEnd.PASSED:
                text = f"connections to endpoints are {outcome.end.value} by {outcome.by}"
                yield FindingKind.RULE_UNEXPECTED, text
            elif not shares and outcome.end is PathEnd.PASSED:
                yield FindingKind.RULE_MISSING, "connections are neither DNATed nor rejected"

    def _finding(self, destination: ServiceDestination, kind: FindingKind, text: str) -> Finding:
        return Finding(
            kind=kind,
            family=self._family,
            table=self._rules.services.table,
            chain="",
            text=f"{destination.label}: {text}",
            service=destination.service,
        )


def _endpoint_shares(result: Trace) -> dict[str, Fraction]:
    """Map each endpoint (``ip:port``) to the probability that a new connection is sent to it."""
    shares: dict[str, Fraction] = defaultdict(Fraction)
    for outcome in result.default_outcomes:
        if outcome.endpoint:
            shares[outcome.endpoint] += outcome.probability
    return shares


def _differences(
    result: Trace,
    client: _Client,
    destination: ServiceDestination,
    *,
    desired: _DesiredPort,
) -> Iterator[_Problem]:
    """Yield a problem if a trace shows the wrong endpoints, masquerading or session affinity."""
    port, selection, node = desired
    if destination.is_external:
        # ``externalTrafficPolicy: Local`` doesn't restrict traffic from pods or the node itself.
        is_local = port.external_local and bool(client.interface) and not client.is_pod
        masquerade = not port.external_local or not (client.interface or client.is_pod)
    else:
        is_local = port.internal_local
        masquerade = node.masquerade_all or bool(node.detect_local and not client.is_pod)

    expected = {e.address for e in (selection.local if is_local else selection.cluster)}
    actual = _endpoint_shares(result).keys()
    for endpoint in sorted(actual - expected):
        yield FindingKind.ENDPOINT_STALE, f"{endpoint} gets connections, but is not an endpoint"
    for endpoint in sorted(expected - actual):
        yield FindingKind.ENDPOINT_MISSING, f"the endpoint {endpoint} gets no connections"
    yield from _masquerading_problems(result, client, masquerade=masquerade)

    # With session affinity, the trace should have one affinity check per endpoint.
    steps = {step for table in result.tables for step in table.steps()}
    seconds = [s.affinity_seconds for s in steps if isinstance(s, Condition) and s.affinity_seconds]
    expected_seconds = [port.affinity_seconds for _ in actual] if port.affinity_seconds else []
    if seconds != expected_seconds:
        text = (
            f"{len(seconds)} of {len(actual)} endpoints have session affinity for"
            f" {max(seconds, default=0)} s, but the Service has {port.affinity_seconds} s"
        )
        yield FindingKind.RULE_DIFFERS, text


def _masquerading_problems(
    result: Trace, client: _Client, *, masquerade: bool
) -> Iterator[_Problem]:
    """Yield a problem for each traced connection whose masquerading isn't as expected.

    ``masquerade`` says whether the connections should be masqueraded. Hairpin connections (from an
    endpoint to itself) must be masqueraded either way. Connections delivered to the node itself are
    skipped.
    """
    for outcome in result.default_outcomes:
        if outcome.endpoint and outcome.end is PathEnd.PASSED and not outcome.local:
            is_hairpin = ip_of(outcome.endpoint) == client.source
            if outcome.masqueraded != (masquerade or is_hairpin):
                verb = "should not be" if outcome.masqueraded else "should be"
                text = f"connections from {client.source} {verb} masqueraded"
                yield FindingKind.RULE_DIFFERS, text
