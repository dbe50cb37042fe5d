"""``onenth explain``: what one node can find out about a Service by itself.

The command doesn't read the Kubernetes API, so it can't tell which endpoints a Service should
have, or whether a NetworkPolicy is why another node's pod doesn't reply. The kubectl plugin can.
"""

import functools
from collections.abc import Callable, Iterable, Iterator, Sequence

import msgspec
from msgspec.structs import replace

from agent.addresses import Family, is_loopback
from agent.diagnostics.ignored_addresses import IgnoredAddresses
from agent.diagnostics.inspection import add_rules, inspect_node, read_failures, why_closed
from agent.diagnostics.node_matrix import NodeMatrix, Traffic, destination_of, local_pods
from agent.diagnostics.node_report import NodeReport, NodeRequest
from agent.diagnostics.probe import judge, plan
from agent.diagnostics.probe.model import Origin, Source
from agent.diagnostics.programmed import Absence, ProgrammedDestination
from agent.diagnostics.readers.reader import RuleReader, detect_reader
from agent.diagnostics.target import Destination, DestinationKind, ExplainTarget, matching_ports
from agent.diagnostics.top.failover import ejected_endpoints
from agent.errors import InspectionError
from agent.linux.nft.chain import MAX_COMMENT
from agent.linux.subprocess_runner import Runner
from agent.proxy.config.settings import Config
from agent.proxy.node_addresses import list_node_addresses
from agent.report.checks.findings import Finding, repeated_findings
from agent.report.status.document import FailingService
from agent.text import group_by, unique


class NoRulesError(Exception):
    """The node's rules have nothing for the target.

    Attributes:
        ignored: As in ``Explanation``.
    """

    def __init__(self, message: str, ignored: Sequence[str] = ()) -> None:
        super().__init__(message)
        self.ignored = ignored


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
        ignored: A message for each of the target's addresses that the agent serves to no client.
        not_checked: The Service's addresses that were left out as unlikely for the named client.
        failures: The real connections to the target that failed on this node in the last hour.
    """

    where: str
    ports: list[PortRules]
    ejected: list[str]
    findings: tuple[Finding, ...]
    traffic: Traffic | None
    ignored: list[str] = []
    not_checked: list[str] = []
    failures: tuple[FailingService, ...] = ()

    @property
    def has_fault(self) -> bool:
        """Whether some connections certainly fail."""
        rules = (rule for port in self.ports for rule in port.destinations)
        if self.ignored or not all(rule.all_endpoints for rule in rules):
            return True
        if any(not finding.example_route for finding in self.findings):
            return True
        return bool(self.traffic and self.traffic.has_fault)

    @property
    def why_untested(self) -> str:
        """Why ``--connect`` could test no path, unless there is a fault to report instead."""
        return judge.why_untested(self.traffic.cells) if self.traffic and not self.has_fault else ""

    @property
    def is_undecided(self) -> bool:
        """Whether ``--connect`` proved no fault, but tested no path or suggests an outage."""
        if self.traffic is None or self.has_fault:
            return False
        return bool(self.why_untested or judge.suspected_outages(self.traffic.cells))


def explain_target(
    target: ExplainTarget, client: str, config: Config, runner: Runner, *, connect: bool
) -> Explanation:
    """Report on the rules for a target and, with ``connect``, on what happens to real packets.

    ``client`` is an IP, ``node``, ``outside``, or empty for the most likely client.

    Raises:
        NoRulesError: The target has no rules and, with ``connect``, no address to probe either.
        InspectionError: The node runs kube-proxy, whose rules aren't read.
        KernelError: The rules or routes can't be read.
    """
    source = _source(client) if client else None
    if is_loopback(client) and not (target.service or target.address):
        target = replace(target, address=client)  # a loopback client connects to a loopback IP
    reader = detect_reader(config, runner)
    families = [target.family] if target.family else list(Family)
    if source and source.ip:
        families = [family for family in families if family is Family.of(source.ip)]

    ports: list[PortRules] = []
    if not isinstance(reader, Absence):
        ports = [port for family in families for port in _find_ports(target, family, reader)]
    destinations = _destinations(target, ports, source)
    ignored_of = functools.cache(functools.partial(IgnoredAddresses, config))
    addresses_ignored = ignored_of(target.service or target.address)
    ignored = []
    uses_cluster_ip = target.service and source and source.origin is not Origin.OUTSIDE
    if not (isinstance(reader, Absence) or uses_cluster_ip):
        closed = why_closed(target.address, reader) if ports else ""
        ignored = [
            *([closed] if closed else []),
            *_ignored_messages(target, families, ports, addresses_ignored),
            *_denial_messages(target, ports, reader, ignored_of),
        ]
    if not destinations and connect and target.port and families:
        kind = DestinationKind.DIRECT if target.address else DestinationKind.NODE_PORT
        address = target.address, target.port, target.protocol or "tcp"
        destinations = [Destination(kind, families[0], *address)]
    if not destinations:
        raise _no_rules(target, reader, ignored, addresses_ignored)

    request = NodeRequest(destinations=tuple(destinations), clients=(source,) if source else ())
    findings = add_rules(NodeReport(), request, config, reader).findings
    traffic = None
    if connect:
        rules = [(port.family, rule) for port in ports for rule in port.destinations]
        traffic = NodeMatrix(config, runner, destinations, rules, request.clients).check()
        if not any(cell.fate.has_failed for cell in traffic.cells):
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
    unused = [d for d in _destinations(target, ports, None) if d not in destinations]
    not_checked = unique(each.label for each in unused if each.is_external)
    failures = read_failures(destinations, config)
    return Explanation(where, ports, ejected, findings, traffic, ignored, not_checked, failures)


def _source(client: str) -> Source:
    """Interpret ``node``, ``outside`` or an IP."""
    if is_loopback(client) or client in {
        "node",
        *(address.ip for address in list_node_addresses()),
    }:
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


def _denial_messages(
    target: ExplainTarget,
    ports: Iterable[PortRules],
    reader: RuleReader,
    ignored_of: Callable[[str], IgnoredAddresses],
) -> Iterator[str]:
    """Describe each IP family in which the target's load balancer denies every client."""
    restricted_ips = functools.cache(reader.restricted_ips)
    restricted = unique(
        (rule.service.partition(":")[0], port.family)
        for port in ports
        for rule in port.destinations
        if rule.is_external and rule.address in restricted_ips(port.family)
    )
    for service, family in restricted:
        for text in ignored_of(service).denials(family):
            yield text if target.service else f"Service {service}: {text}"


def _ignored_messages(
    target: ExplainTarget,
    families: Sequence[Family],
    ports: Iterable[PortRules],
    addresses: IgnoredAddresses,
) -> Iterator[str]:
    """Describe those of the target's addresses that the agent's status lists as ignored."""
    rules = [rule for port in ports for rule in port.destinations]
    if not target.service and (not target.address or (rules and target.port)):
        return
    # An ignored external IP may be a load balancer IP too.
    served = {rule.address for rule in rules}
    numbers = {rule.port for rule in rules}
    for service, listed in (addresses.reported or {}).items():
        for each in listed.ignored_addresses:
            is_wanted = each.covers(target.address, target.port, target.protocol)
            if target.service:
                is_wanted = service == target.service and each.port in {0, *numbers}
            if (
                is_wanted
                and Family.of(each.ip) in families
                and (each.port or each.ip not in served)
            ):
                yield str(each) if target.service else f"{each} (Service {service})"


def _no_rules(
    target: ExplainTarget,
    reader: RuleReader | Absence,
    ignored: Sequence[str],
    addresses: IgnoredAddresses,
) -> Exception:
    if reader is Absence.KUBE_PROXY:
        return InspectionError(
            f"{reader}, and its rules are not read. Pass IP:PORT and --connect to probe them, or"
            " use 'kubectl onenth explain'"
        )
    if isinstance(reader, Absence):
        return NoRulesError(f"no rules found for {target.text}: {reader}")

    hint = "'kubectl onenth explain' checks whether it should have any"
    if target.address and not ignored:
        for each in addresses.by_configuration(target.address):
            hint += f". As a Service's {each.what}, it would be ignored: {each.reason}"
    return NoRulesError(f"no rules found for {target.text}. {hint}.", ignored)
