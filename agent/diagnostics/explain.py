"""``onenth explain``: what one node can find out about a Service by itself.

The command doesn't read the Kubernetes API, so it can't tell which endpoints a Service should
have, or whether a NetworkPolicy is why another node's pod doesn't reply. The kubectl plugin can.
"""

from __future__ import annotations

import secrets
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from agent.diagnostics.inspection import add_rules, inspect_node, send_traffic
from agent.diagnostics.node_report import NodeReport, NodeRequest, repeated_findings
from agent.diagnostics.probe import plan
from agent.diagnostics.probe.model import (
    MAX_ENDPOINTS,
    Connection,
    Origin,
    Probe,
    ProbeResult,
    Source,
)
from agent.diagnostics.programmed import Absence, ProgrammedDestination
from agent.diagnostics.target import ConnectTarget, Destination, DestinationKind, matching_ports
from agent.diagnostics.top.failover import ejected_endpoints
from agent.diagnostics.top.reader import detect_reader
from agent.errors import InspectionError
from agent.kernel.interface_addresses import list_node_addresses, pod_interfaces
from agent.kernel.routes import egress_interfaces
from agent.nft.chain import MAX_COMMENT
from agent.node.findings import Finding
from agent.state.addresses import split_endpoint
from agent.state.model import Family
from agent.text import group_by, unique

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Sequence

    from agent.config.settings import Config
    from agent.diagnostics.target import ExplainTarget
    from agent.diagnostics.top.reader import RuleReader
    from agent.kernel.subprocess_runner import Runner


class NoRulesError(Exception):
    """The node's rules have nothing for the target."""


class Traffic(msgspec.Struct, frozen=True):
    """The results of ``--connect``.

    Attributes:
        probes: The probes that succeeded, or failed repeatedly.
        faults: Those that show that clients fail, rather than only this node or a made-up address.
        connections: The results of ordinary connections to a sample of the endpoints.
        endpoints: The number of endpoints that the sample was taken from.
        broken: The endpoints among them whose failure is certain to affect clients.
        skipped: Sentences that say what couldn't be checked, and why.
    """

    probes: list[ProbeResult]
    faults: list[ProbeResult]
    connections: list[Connection]
    endpoints: int
    broken: list[ConnectTarget]
    skipped: list[str]


class PortRules(msgspec.Struct, frozen=True):
    """A Service port's destinations in one IP family, and its rules as the kernel lists them."""

    family: Family
    destinations: list[ProgrammedDestination]
    listing: list[str]


class Explanation(msgspec.Struct, frozen=True):
    """The report of ``onenth explain``.

    Attributes:
        where: The proxy mode and backend, such as ``iptables-nft``, or why no rules were read.
        ejected: The endpoint IPs that failover avoids, because their node is unreachable.
        traffic: None without ``--connect``.
    """

    where: str
    ports: list[PortRules]
    ejected: list[str]
    findings: tuple[Finding, ...]
    traffic: Traffic | None

    @property
    def has_fault(self) -> bool:
        """Whether some connections certainly fail."""
        rules = (rule for port in self.ports for rule in port.destinations)
        if not all(rule.endpoints or rule.local_endpoints for rule in rules):
            return True
        if any(not finding.example_route for finding in self.findings):
            return True
        return bool(self.traffic and (self.traffic.faults or self.traffic.broken))


def explain_target(
    target: ExplainTarget, client: str, config: Config, runner: Runner, *, connect: bool
) -> Explanation:
    """Report on the rules for a target and, with ``connect``, on what happens to real packets.

    ``client`` is an IP, ``node``, ``outside``, or empty for the most likely client.

    Raises:
        NoRulesError: The target has no rules and, with ``connect``, no address to probe either.
        InspectionError: The node runs kube-proxy, whose rules aren't read.
        ReadError, KernelError: The rules or routes can't be read.
    """
    source = _source(client) if client else None
    reader = detect_reader(config, runner)
    families = [target.family] if target.family else list(Family)
    if source and source.ip:
        families = [family for family in families if family is Family.of(source.ip)]

    ports: list[PortRules] = []
    if not isinstance(reader, Absence):
        ports = [port for family in families for port in _find_ports(target, family, reader)]
    destinations = _destinations(target, ports, source)
    if not destinations and connect and target.port and families:
        kind = DestinationKind.DIRECT if target.address else DestinationKind.NODE_PORT
        address = target.address, target.port, target.protocol or "tcp"
        destinations = [Destination(kind, families[0], *address)]
    if not destinations:
        raise _no_rules(target, reader)

    request = NodeRequest(destinations=tuple(destinations), clients=(source,) if source else ())
    findings = add_rules(NodeReport(), request, config, reader).findings
    traffic = None
    if connect:
        paths = [plan.Path(source or Source.default(each), each) for each in destinations]
        traffic = check_paths(paths, _endpoints(ports), config, runner, client=source)
        if not any(connection.has_failed for connection in traffic.connections):
            findings = tuple(f for f in findings if not f.example_route)  # the default route works

    if findings:  # look again, in case a route is only missing briefly
        delay = plan.repeat_delay(config.min_sync_period or 0)
        report = inspect_node(replace(request, delay=delay), config, runner)
        findings = repeated_findings(findings, report.findings)

    # Read the ejections last, because probes can get a dead node ejected.
    by_address = {family: ejected_endpoints(family) for family in {port.family for port in ports}}
    addresses = unique((port.family, rule.address) for port in ports for rule in port.destinations)
    ejected = [ip for family, address in addresses for ip in by_address[family].get(address, ())]
    where = reader.value if isinstance(reader, Absence) else reader.where
    return Explanation(where, ports, ejected, findings, traffic)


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


def check_paths(
    paths: Sequence[plan.Path],
    endpoints: Sequence[ConnectTarget],
    config: Config,
    runner: Runner,
    *,
    client: Source | None = None,
) -> Traffic:
    """Probe each path and connect to a sample of the endpoints, repeating whatever fails.

    ``client`` is the one that the user named, if any. Only then does a NetworkPolicy's denial count
    as a fault, or a failure beyond this node, which such a policy may have caused.
    """
    sample = tuple(endpoints[:MAX_ENDPOINTS])
    local = _local_endpoints(target.endpoint for target in endpoints)

    def send(
        run: plan.Run, probes: list[Probe], delay: float | None
    ) -> tuple[NodeReport, list[ProbeResult]]:
        request = NodeRequest(delay=delay, run=run.number, probes=tuple(probes), connections=sample)
        report = send_traffic(request, config, runner)
        results = (plan.locate("local", probe, {"local": report.probes}, {}) for probe in probes)
        return report, list(filter(None, results))

    run = plan.Run(secrets.randbits(32))
    report, results = send(run, run.first(paths), None)
    connections, skipped = list(report.connections), report.probes.skipped
    failed = [connection.target for connection in connections if connection.has_failed]
    if failed or any(result.has_failed for result in results):
        run = plan.Run(secrets.randbits(32))
        source = client if client and client.origin is Origin.POD else Source(Origin.NODE)
        addresses = {target.endpoint for target in endpoints}
        repeats = [result for result in results if result.has_failed]
        probes = run.second(results, repeats, [(source, target) for target in failed], addresses)
        report, second = send(run, probes, plan.repeat_delay(config.min_sync_period or 0))
        is_open = plan.can_connect_directly(
            local=[each for each in connections if each.target.endpoint in local],
            remote=[each for each in connections if each.target.endpoint not in local],
        )
        failed_endpoints = (target.endpoint for target in failed)
        results = plan.repeated(results, second, failed_endpoints, ["local"] if is_open else [])
        connections = [c for c in report.connections if c.target in failed or not c.has_failed]

    is_from_node = client == Source(Origin.NODE)
    failed = [connection.target for connection in connections if connection.has_failed]
    return Traffic(
        probes=results,
        faults=[result for result in results if _is_fault(result, client, local)],
        connections=connections,
        endpoints=len(endpoints),
        broken=[target for target in failed if is_from_node or target.endpoint in local],
        skipped=unique([*skipped, *report.probes.skipped, *plan.unprobed(paths)]),
    )


def _is_fault(result: ProbeResult, client: Source | None, local: Collection[str]) -> bool:
    """Return whether a probe shows that clients fail. ``local`` has this node's endpoints."""
    fate, origin = result.fate, result.probe.source.origin
    is_meant_for_others = fate.is_intended and result.probe.source.is_made_up
    if not result.has_failed or fate.depends_on_source or is_meant_for_others:
        return False
    if client and client.origin is origin:
        return True
    return (
        not fate.is_policy if fate.has_cause else origin is Origin.NODE and fate.endpoint in local
    )


def _local_endpoints(endpoints: Iterable[str]) -> set[str]:
    """Return the endpoints (``ip:port``) that are on this node, in a pod or in the host network."""
    ips = {endpoint: split_endpoint(endpoint)[0] for endpoint in endpoints}
    local = {address.ip for address in list_node_addresses()}
    for family, family_ips in group_by(ips.values(), Family.of).items():
        local |= local_pods(family, family_ips)
    return {endpoint for endpoint, ip in ips.items() if ip in local}


def _source(client: str) -> Source:
    """Interpret ``node``, ``outside`` or an IP."""
    if client in {"node", *(address.ip for address in list_node_addresses())}:
        return Source(Origin.NODE)
    if client == "outside":
        return Source(Origin.OUTSIDE)
    return Source(Origin.POD if local_pods(Family.of(client), [client]) else Origin.OUTSIDE, client)


def _find_ports(target: ExplainTarget, family: Family, reader: RuleReader) -> Iterator[PortRules]:
    """Yield the Service ports that a target names, or that have its address or node port."""

    def is_candidate(rule: ProgrammedDestination) -> bool:
        if target.protocol not in {"", rule.protocol}:
            return False
        if target.service:
            return rule.service.partition(":")[0] == target.service[:MAX_COMMENT]
        has_port = rule.port == target.port or bool(rule.address and not target.port)
        return has_port and rule.address in {"", target.address}

    matches = reader.destinations(family, is_candidate)
    if target.service:
        choices = ((rule.service.partition(":")[2], rule.port, rule) for rule in matches)
        names = {rule.service for rule in matching_ports(target, choices)}
        matches = [rule for rule in matches if rule.service in names]
    else:
        matches = [rule for rule in matches if rule.address] or matches
    for name, destinations in group_by(matches, lambda rule: rule.service).items():
        yield PortRules(family, destinations, reader.listing(family, name))


def _destinations(
    target: ExplainTarget, ports: Iterable[PortRules], source: Source | None
) -> list[Destination]:
    """Return the destinations that the client would use, with cluster IPs first."""
    destinations = []
    for port in ports:
        for rule in port.destinations:
            destination = destination_of(port.family, rule)
            destinations.append(replace(destination, address=rule.address or target.address))
    if source and target.service:
        is_outside = source.origin is Origin.OUTSIDE
        destinations = [d for d in destinations if d.is_external == is_outside] or destinations
    return sorted(destinations, key=lambda destination: destination.is_external)


def _endpoints(ports: Iterable[PortRules]) -> list[ConnectTarget]:
    """Return the TCP and UDP endpoints, taking one from each Service port in turn."""
    groups = [
        [ConnectTarget(each, rule.protocol) for each in rule.endpoints | rule.local_endpoints]
        for port in ports
        for rule in port.destinations
        if rule.protocol != "sctp"
    ]
    return plan.sample_endpoints(groups, sum(map(len, groups)))


def _no_rules(target: ExplainTarget, reader: RuleReader | Absence) -> Exception:
    if reader is Absence.KUBE_PROXY:
        return InspectionError(
            f"{reader}, and its rules are not read. Pass IP:PORT and --connect to probe them, or"
            " use 'kubectl onenth explain'"
        )
    if isinstance(reader, Absence):
        return NoRulesError(f"no rules found for {target.text}: {reader}")

    hint = "'kubectl onenth explain' checks whether it should have any"
    return NoRulesError(f"no rules found for {target.text}. {hint}.")
