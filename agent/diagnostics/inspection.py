"""Carry out a ``NodeRequest``: send probes and connections, and read rules, routes and sysctls."""

import itertools
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor

from msgspec.structs import replace

from agent.addresses import (
    EXAMPLE_EXTERNAL_IPS,
    Family,
    contains,
    is_loopback,
    parse_cidr,
    split_endpoint,
)
from agent.diagnostics.ignored_addresses import IgnoredAddresses
from agent.diagnostics.node_report import NodeReport, NodeRequest
from agent.diagnostics.probe.connect import connect
from agent.diagnostics.probe.model import (
    MAX_ENDPOINTS,
    Connection,
    ConnectResult,
    Fate,
    Origin,
    Outcome,
    Probe,
    ProbeReport,
    Source,
)
from agent.diagnostics.probe.prober import send_probes
from agent.diagnostics.programmed import Absence, ProgrammedDestination
from agent.diagnostics.readers.reader import RuleReader, detect_reader
from agent.diagnostics.recent_failures import failures_at
from agent.diagnostics.target import ConnectTarget, Destination, DestinationKind
from agent.diagnostics.top.failover import ejected_endpoints
from agent.linux.interface_addresses import has_interface
from agent.linux.pod_links import pod_interfaces, port_without_hairpin
from agent.linux.routes import egress_interface, egress_interfaces, source_ip_for
from agent.linux.subprocess_runner import Runner
from agent.linux.sysctl import read_int
from agent.proxy.config.settings import Config
from agent.proxy.node_addresses import CILIUM_INTERFACE, list_node_addresses
from agent.proxy.state.external_addresses import IgnoredAddress
from agent.report.checks.findings import Finding, FindingKind
from agent.report.checks.kernel_settings import (
    BRIDGE_SETTINGS,
    check_bridges,
    check_gateways,
    check_kernel_settings,
)
from agent.report.checks.pod_routes import check_pod_routes
from agent.report.http.local_http import LocalHttpError
from agent.report.status.client import decode, fetch_status
from agent.report.status.document import FailingService
from agent.report.status.statements import not_ejected
from agent.text import group_by

#: The datapath that Open vSwitch creates in the kernel.
_OVS_INTERFACE = "ovs-system"
_STATUS_TIMEOUT_SECONDS = 1
_PLAIN_OUTCOMES = {ConnectResult.ACCEPTED: Outcome.ACCEPTED, ConnectResult.REFUSED: Outcome.REFUSED}


def inspect_node(request: NodeRequest, config: Config, runner: Runner) -> NodeReport:
    """Answer a request. The rules are read last, because probes can get a dead node ejected.

    Raises:
        KernelError: The rules or routes can't be read.
    """
    report = send_traffic(request, config, runner)
    if not request.destinations:
        return report
    reader = detect_reader(config, runner)
    report = add_rules(report, request, config, reader)
    if isinstance(reader, Absence):
        return report
    closed = (why_closed(each.address, reader) for each in request.destinations if each.is_on_node)
    return replace(
        _add_ignored(report, request, config),
        closed_loopback=next(filter(None, closed), ""),
        failures=read_failures(request.destinations, config),
    )


def why_closed(ip: str, reader: RuleReader) -> str:
    """Return why node ports aren't served on an IP if it is a loopback IP, or else ""."""
    if not is_loopback(ip):
        return ""
    if Family.of(ip) is Family.V6:
        return f"node ports never work on {ip}"
    if reader.serves_node_ports_on(ip):
        return ""
    return (
        f"node ports on {ip} are off: set iptables.localhostNodePorts to true. Its variable is"
        " ONENTH_IPTABLES_LOCALHOST_NODEPORTS. In nftables mode, or if nodePortAddresses is set,"
        " also add localhost to that list, as in primary,localhost."
    )


def read_failures(
    destinations: Sequence[Destination], config: Config
) -> tuple[FailingService, ...]:
    """Return the last hour's failures at these destinations, or none if no agent responds."""
    try:
        status = decode(*fetch_status(config.metrics_bind_address, _STATUS_TIMEOUT_SECONDS))
    except LocalHttpError:
        return ()
    return failures_at(destinations, (*not_ejected(status), *status.past_failures))


def _add_ignored(report: NodeReport, request: NodeRequest, config: Config) -> NodeReport:
    """Add the reasons why requested external addresses have no rules. None names a Service."""
    programmed = {
        (family, rule.address, rule.port, rule.protocol)
        for family, rules in report.rules.items()
        for rule in rules
    }
    external = (each for each in request.destinations if each.kind is DestinationKind.EXTERNAL_IP)
    missing = [each for each in external if each.key not in programmed]
    ignored: list[IgnoredAddress] = []
    for service, destinations in group_by(missing, lambda d: d.service.partition(":")[0]).items():
        addresses = IgnoredAddresses(config, service)
        ignored += itertools.chain.from_iterable(map(addresses.at, destinations))
    return replace(report, ignored=tuple(dict.fromkeys(ignored)))


def send_traffic(request: NodeRequest, config: Config, runner: Runner) -> NodeReport:
    """Wait for the request's delay, and then send its probes, connections and queries at once."""
    start = time.monotonic() + (request.delay or 0)

    def wait() -> None:
        time.sleep(max(0, start - time.monotonic()))

    def connect_later(target: ConnectTarget, name: str = "") -> Connection:
        wait()
        return connect(target, name)

    def connect_instead(probe: Probe) -> tuple[int, Fate]:
        target = probe.path.destination.target
        target = target._replace(endpoint=probe.path.aim or target.endpoint)
        result = connect_later(target).result
        outcome = _PLAIN_OUTCOMES.get(result, Outcome.NO_REPLY)
        return probe.sequence, Fate(outcome, f"{result.value} (not traced)", target.endpoint)

    with ThreadPoolExecutor(len(request.connections) + 2 * MAX_ENDPOINTS, "connect") as pool:
        connections = pool.map(connect_later, request.connections)
        answers = pool.map(lambda ip: connect_later(ip, request.dns_name), request.dns_servers)
        probes = ProbeReport()
        if request.batch.probes or request.batch.listen:
            probes, unsent = _probe(request, config, runner)
            # If the kernel can't trace, the node's own TCP probes become plain connections.
            own = (each for each in unsent if each.path.source.origin is Origin.NODE)
            plain = (each for each in own if each.path.destination.protocol == "tcp")
            probes = replace(probes, fates=probes.fates | dict(pool.map(connect_instead, plain)))
        wait()
        return NodeReport(
            probes=probes,
            connections=tuple(connections),
            answers=tuple(answers),
            has_cilium=has_interface(CILIUM_INTERFACE),
            has_ovs=has_interface(_OVS_INTERFACE),
            min_sync_period=config.min_sync_period or 0,
            failover=config.failover_level,
        )


def _probe(request: NodeRequest, config: Config, runner: Runner) -> tuple[ProbeReport, list[Probe]]:
    """Send the probes, giving those for a node port one of this node's IPs.

    Returns the report, and the probes that the kernel couldn't send.
    """
    local_ips = [address.ip for address in list_node_addresses()]
    probes = []
    fates = {}
    for probe in request.batch.probes:
        destination = probe.path.destination
        if destination.is_on_node and not destination.address:
            ip = _node_port_ip(destination.family, request.node_ips, local_ips, config)
            destination = replace(destination, address=ip)
        from_outside = probe.path.source.origin is Origin.OUTSIDE
        is_elsewhere = destination.is_on_node and destination.address not in local_ips
        if not destination.address or (from_outside and is_elsewhere):
            outcome = Outcome.INAPPLICABLE if destination.address else Outcome.UNSEEN
            fates[probe.sequence] = Fate(outcome, "not sent, because the node has no such address")
        else:
            probes.append(replace(probe, path=replace(probe.path, destination=destination)))

    batch = replace(request.batch, probes=tuple(probes))
    report = send_probes(runner, config, batch, request.delay)
    unsent = [probe for probe in probes if probe.sequence not in report.fates]
    return replace(report, fates=report.fates | fates), unsent


def _node_port_ip(
    family: Family, node_ips: Sequence[str], local_ips: Sequence[str], config: Config
) -> str:
    """Return a local IP on which node ports should be served, or "" if there is none."""
    preferred = (*config.node_ips, *node_ips, source_ip_for(EXAMPLE_EXTERNAL_IPS[family]))
    usable = [ip for ip in local_ips if not ip.startswith(("127.", "::1", "fe80:"))]
    ips = [ip for ip in (*preferred, *usable) if ip in usable and Family.of(ip) is family]

    cidrs = filter(None, map(parse_cidr, config.node_port_addresses))
    ranges = [cidr for cidr_family, cidr in cidrs if cidr_family is family]
    allowed = [ip for ip in ips if any(contains(cidr, ip) for cidr in ranges)]
    return next(iter(allowed or ips), "")


def add_rules(
    report: NodeReport, request: NodeRequest, config: Config, reader: RuleReader | Absence
) -> NodeReport:
    """Add the requested rules to a report, with the ejections and findings that concern them.

    Raises:
        KernelError: The rules or routes can't be read.
    """
    families = {destination.family for destination in request.destinations}
    rules = {}
    ejected: dict[str, list[str]] = {}
    findings: list[Finding] = []
    for family in filter(families.__contains__, Family):
        direct = (each for each in request.destinations if each.kind is DestinationKind.DIRECT)
        ips = {each.address for each in direct if each.family is family}
        if not isinstance(reader, Absence):
            rules[family] = reader.destinations(family, _selector(request, family))
            ejected |= ejected_endpoints(family)
            for rule in rules[family]:
                ips.update(split_endpoint(each)[0] for each in rule.all_endpoints)
        clients = (each for each in request.clients if not each.ip or Family.of(each.ip) is family)
        if ips:
            findings += _check_kernel(config, family, sorted(ips), next(clients, None))

    absence = reader if isinstance(reader, Absence) else None
    return replace(report, absence=absence, rules=rules, ejected=ejected, findings=tuple(findings))


def _selector(request: NodeRequest, family: Family) -> Callable[[ProgrammedDestination], bool]:
    """Return a function that tells whether a request asks for a rule."""
    keys = {destination.key for destination in request.destinations}

    def is_requested(rule: ProgrammedDestination) -> bool:
        matches = itertools.product((rule.port, 0), (rule.protocol, ""))
        return any((family, rule.address, *match) in keys for match in matches)

    return is_requested


def _check_kernel(
    config: Config, family: Family, endpoints: Sequence[str], client: Source | None
) -> Iterator[Finding]:
    """Report the routes and sysctls that keep a client, or all pods, from reaching endpoint IPs."""
    routes = egress_interfaces(endpoints)
    forwarded = None
    if client is None or client.origin is not Origin.NODE:
        forwarded = (client and client.ip) or EXAMPLE_EXTERNAL_IPS[family]
    findings = check_kernel_settings(family, routes, forwarded)
    yield from findings
    if client is None and not findings:
        yield from check_gateways(family, pod_interfaces(family))
    yield from check_pod_routes(family, routes, config.cluster_cidr)

    # Replies between two pods on a bridge only pass through the node if it masqueraded the request.
    bridged = routes if client is None else {}
    if client and client.origin is Origin.POD and (bridge := egress_interface(client.ip)):
        bridged = {ip: bridge for ip in routes if ip != client.ip and routes[ip] == bridge}
        if client.ip in endpoints:
            yield from _check_hairpin(family, client.ip, bridge)
    if not config.iptables.masquerade_all:
        yield from check_bridges(family, bridged)


def _check_hairpin(family: Family, pod: str, bridge: str) -> Iterator[Finding]:
    """Report a bridge port that keeps the pod with IP ``pod`` from reaching itself via a Service.

    With br_netfilter, the DNATed packet stays on the bridge and must leave by the port it arrived
    on, which requires hairpin mode. Without br_netfilter, the node routes the packet, so hairpin
    mode doesn't matter.

    A promiscuous bridge needs hairpin mode too. Although such a bridge passes the packet up to the
    node's IP stack, ``br_nf_local_in`` detaches the conntrack entry that NAT depends on.
    """
    name, option = BRIDGE_SETTINGS[family]
    if not (read_int(name) or read_int(f"/sys/class/net/{bridge}/bridge/{option}")):
        return

    if port := port_without_hairpin(bridge, pod):
        text = f"hairpin mode is off on port {port} of {bridge}, so {pod} cannot reach itself"
        fix = (
            "on, with hairpinMode in the CNI plugin's configuration; to fix only this pod, run"
            f" 'ip link set {port} type bridge_slave hairpin on' on the node"
        )
        yield Finding(kind=FindingKind.KERNEL_SETTING, family=family, text=text, expected=fix)
