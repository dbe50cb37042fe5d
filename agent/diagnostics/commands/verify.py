"""``onenth verify``: check a node's rules, and the sysctls and routes that Services depend on.

The rules come from the live kernel or from a dump. If the Kubernetes objects are available, the
rules are also compared with the desired state. A *finding* is a problem that makes the check fail.
*Leftovers* are rules, IP sets or interfaces from a proxy or proxy mode that is no longer in use.
The *failover table* is the ``onenth-failover`` nftables table, whose rules steer connections away
from failing endpoints. The *failover level* setting (``none``, ``retry``, ``eject`` or ``full``)
selects which failover features are enabled.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

import msgspec

from agent.config.click_options import default_config
from agent.config.settings import node_settings
from agent.diagnostics.checks.changes import ChainDiff
from agent.diagnostics.checks.check_firewalls import (
    NodeRules,
    check_firewalls,
    check_tunnel,
    trace_budget,
)
from agent.diagnostics.checks.check_loopback import check_loopback
from agent.diagnostics.checks.explain_target import service_argument
from agent.diagnostics.checks.inferred_settings import differing_settings
from agent.diagnostics.checks.peers import Peers, find_peers
from agent.diagnostics.checks.reachability import Reachability, reachability
from agent.diagnostics.checks.sender import find_sender
from agent.diagnostics.checks.stability import (
    TERMINATING,
    Observation,
    persistent_findings,
    wait_for_sync,
)
from agent.diagnostics.commands.actual_state import rules_in_use
from agent.diagnostics.commands.desired_state import prepare_desired_for, read_actual_and_desired
from agent.diagnostics.commands.failover import (
    apply_ejections,
    check_missing_table,
    check_table,
    destinations_of,
    failover_table_of,
)
from agent.diagnostics.commands.node_facts import pods_of_node, this_node
from agent.diagnostics.commands.objects import node_name, node_warning
from agent.diagnostics.trace.tracer import TraceLimitError, trace
from agent.errors import LeftoverError, ParseError
from agent.kernel.interface_addresses import interface_names
from agent.kernel.route_table import list_tunnels
from agent.kernel.subprocess_runner import SubprocessRunner
from agent.node.findings import Finding, FindingKind
from agent.node.kernel_settings import (
    ForwardedClient,
    check_affinity_lists,
    check_bridges,
    check_cluster_ips,
    check_kernel_settings,
)
from agent.node.leftovers import (
    list_failover_table,
    list_leftovers,
    list_unused,
    unused_proxies,
)
from agent.node.pod_routes import check_pod_routes
from agent.state.addresses import EXAMPLE_EXTERNAL_IPS
from agent.state.model import FAILOVER_TABLE, Family, Proxy
from agent.state.store import DesiredState
from agent.text import abbreviate_list

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from agent.config.settings import Config
    from agent.diagnostics.commands.actual_state import FamilyRules, RuleSource
    from agent.diagnostics.commands.node_facts import NodeFacts
    from agent.diagnostics.commands.objects import Notify, Objects
    from agent.diagnostics.failover.actual_table import ActualTable
    from agent.diagnostics.reader_interface import ActualRules
    from agent.node.kernel_settings import KernelQueries
    from agent.state.model import FailoverLevel

#: Maximum number of endpoint IPs to look up routes for. If there are more, we sample them evenly.
_MAX_ROUTES = 10_000
#: The suggested fix for a leftover that is known to be unused. It is printed after "should be:".
_CLEANUP_REMEDY = "removed with 'onenth cleanup --leftovers' if that proxy has stopped"
#: The suggested fix for a leftover that might belong to the running proxy.
_RESTART_REMEDY = "removed by restarting this node's intended proxy after stopping any other"


class FamilySummary(msgspec.Struct, frozen=True):
    """An overview of one IP family's rules.

    Attributes:
        backend: The iptables backend, ``legacy`` or ``nft``. Empty for a dump or nftables mode.
        path: The path of the dump, or empty for a live node.
        where: The IP family and the source of the rules, such as ``IPv4, iptables-nft``.
        rules: The number of rules that belong to the proxy.
        services: The number of Service ports that have rules.
        unused_chains: The number of endpoint chains that are no longer used and await deletion.
        failover: The failover table's level, such as ``retry``, or empty if there is no table.
        ejected: Maps cluster IPs to the endpoint IPs that are out of rotation because their node is
            unreachable.
    """

    family: Family
    backend: str
    path: str
    where: str
    rules: int
    services: int
    has_proxy_rules: bool
    unused_chains: int = 0
    failover: str = ""
    ejected: dict[str, list[str]] = {}


class Verification(msgspec.Struct, frozen=True):
    """The report of ``onenth verify``.

    Attributes:
        source: Where the Kubernetes objects came from, or empty if none were read.
        problems: Messages about invalid, conflicting or unused objects.
        warnings: Possible problems that don't fail the check.
        not_checked: Descriptions of what the check couldn't cover.
        node: The node's name, or empty for a dump.
        diff: If requested, the differences between the Service rules and the desired ones.
    """

    families: tuple[FamilySummary, ...]
    source: str
    findings: tuple[Finding, ...]
    problems: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    not_checked: tuple[str, ...] = ()
    node: str = ""
    diff: tuple[ChainDiff, ...] = ()

    @property
    def ok(self) -> bool:
        """Whether the check passed. Warnings, object problems and skipped checks don't fail it."""
        return not self.findings


class _Notes(msgspec.Struct):
    """Collects the report's warnings and skipped checks. Empty strings are dropped later."""

    warnings: list[str] = []
    not_checked: list[str] = []


def verify_rules(
    options: RuleSource,
    config: Config,
    notify: Notify,
    *,
    failover: FailoverLevel | None = None,
    diff: bool = False,
) -> Verification:
    """Run all checks and return the report.

    On a live node, a finding may only mean that the proxy hasn't synced yet. So if there are any,
    this function sleeps, checks again, and reports only the findings that persist.

    ``failover`` is the failover level if the user set it explicitly, and None otherwise. The level
    in ``config`` isn't used, because it may be a default that the running agent doesn't share.
    ``diff`` requests the raw differences as well.

    Raises:
        InspectionError: The rules or the objects can't be read.
        HostError: A required binary or privilege is missing.
    """
    verification, first = _check_once(options, config, notify, failover=failover, diff=diff)
    if options.file or verification.ok:
        return verification

    def check_again() -> Observation:
        nonlocal verification
        wait_for_sync(config.min_sync_period)
        verification, observation = _check_once(
            options, config, notify, failover=failover, diff=diff
        )
        return observation

    findings = persistent_findings(first, check_again)
    return msgspec.structs.replace(verification, findings=tuple(findings))


def _check_once(
    options: RuleSource,
    config: Config,
    notify: Notify,
    *,
    failover: FailoverLevel | None,
    diff: bool,
) -> tuple[Verification, Observation]:
    actual, objects = read_actual_and_desired(options, config, notify)
    node = this_node(options)
    findings: list[Finding] = []
    diffs: list[ChainDiff] = []
    notes = _Notes(not_checked=list(_missing_inputs(options, config, objects)))
    tables = {rules.family: failover_table_of(rules, options) for rules in actual}
    if objects:
        notes.warnings.append(node_warning(config, objects))
        for table in tables.values():
            apply_ejections(table, options, objects)

    for rules in _families_to_check(actual, config, objects):
        desired = (
            _desired_state(rules.in_use, config, objects, node=node, notes=notes)
            if objects
            else None
        )
        findings += _check_proxy(rules.in_use, desired, notes)
        if diff:
            diffs += _diff(rules.in_use, desired, notes)
        table = tables[rules.family]
        findings += _check_failover(
            rules, table, desired, node=node, config=config, level=failover, notes=notes
        )
        findings += _check_firewalls(rules, node, objects, notes)
        findings += _check_loopback(rules, node)
        if node.kernel:
            findings += _check_kernel(node.kernel, rules.in_use, config, notes)
        notes.not_checked += rules.warnings

    if options.file:
        notes.not_checked += _missing_from_dump(actual)
    else:
        try:
            findings += _check_leftovers(options, config, actual)
        except LeftoverError as error:
            notes.not_checked.append(str(error))

    verification = Verification(
        families=tuple(
            _summary(rules.in_use, options.file, tables[rules.family]) for rules in actual
        ),
        source=objects.source if objects else "",
        findings=tuple(findings),
        problems=objects.problems if objects else (),
        warnings=tuple(dict.fromkeys(filter(None, notes.warnings))),
        not_checked=tuple(dict.fromkeys(filter(None, notes.not_checked))),
        node="" if options.file else node_name(config),
        diff=tuple(diffs),
    )
    return verification, Observation(findings, _object_states(findings, actual, objects))


def _object_states(
    findings: Sequence[Finding], actual: Sequence[FamilyRules], objects: Objects | None
) -> dict[str, object]:
    """Snapshot the Service ports (by name) and endpoints (by IP) that the findings refer to.

    ``persistent_findings`` compares these snapshots between checks. If an object has changed, a
    finding about it may only mean that the proxy hasn't caught up yet.
    """
    if not findings:
        return {}
    ports: dict[str, set[object]] = {
        finding.service: set() for finding in findings if finding.service
    }
    endpoints: dict[str, str] = {}
    for finding in findings:
        endpoints |= dict.fromkeys(finding.endpoints, "without a route")

    for rules in actual:
        for in_rules in rules.in_use.endpoints():
            if in_rules.service in ports:
                ports[in_rules.service].add(in_rules.ip)
        records = objects.store if objects else ()
        pairs = (pair for record in records for pair in record.ports_with_endpoints(rules.family))
        for port, port_endpoints in pairs:
            if port.name in ports:
                ports[port.name].add(port)
            for endpoint in port_endpoints:
                if endpoint.terminating and endpoint.ip in endpoints:
                    endpoints[endpoint.ip] = TERMINATING
    return {**ports, **endpoints}


def _missing_inputs(options: RuleSource, config: Config, objects: Objects | None) -> Iterator[str]:
    """Describe the checks that are skipped because the objects or the kernel aren't available."""
    if objects is None:
        yield "missing or stale Services and endpoints; set --kubeconfig or --manifests"
    elif node_warning(config, objects):
        yield f"anything that depends on Node {node_name(config)}, which is not in {objects.source}"
    if options.file:
        yield "kernel settings, routes, and rules that are not in the file"


def _missing_from_dump(actual: Sequence[FamilyRules]) -> Iterator[str]:
    """Describe the checks that are skipped because the dump is incomplete."""
    indexes = [rules.services for rules in actual if rules.services.proxy]
    if any(services.omits_reject_rules for services in indexes):
        yield "firewalls and Services without endpoints, which are in the filter table"
    if indexes and not any(services.entries for services in indexes):
        yield "Services, because the file has none; it may be from an unused IP family or mode"


def _families_to_check(
    actual: Sequence[FamilyRules], config: Config, objects: Objects | None
) -> Sequence[FamilyRules]:
    """Return the IP families that have proxy rules or should, falling back to the first family.

    A family should have rules if it is enabled and a Service uses it. A family is skipped if its
    only proxy rules are leftovers from another mode.
    """
    needed: set[Family] = set()
    if objects:
        for record in objects.store:
            needed.update(family for family, ports in record.ports.items() if ports)
    elif not any(entry.service for rules in actual for entry in rules.services.entries):
        needed = {Family.V4}  # every cluster has at least the "kubernetes" Service
    needed &= set(config.ip_families or Family)

    serving = {rules.in_use.mode for rules in actual if rules.services.is_attached}
    to_check = []
    for rules in actual:
        has_only_leftovers = serving and rules.services.proxy and rules.in_use.mode not in serving
        if (rules.services.proxy or rules.family in needed) and not has_only_leftovers:
            to_check.append(rules)
    return to_check or actual[:1]


def _desired_state(
    actual: ActualRules, config: Config, objects: Objects, *, node: NodeFacts, notes: _Notes
) -> DesiredState:
    """Return the desired state to compare the rules with.

    Some of the proxy's settings, such as the masquerade bit, can be inferred from its rules. If all
    rule-related settings in ``config`` are at their defaults, we use the inferred values.
    Otherwise, we use ``config``, and warn about each setting that differs from its inferred value.
    """
    desired = prepare_desired_for(actual, config, objects, node)
    if actual.services.proxy is None:
        return desired

    rule_settings = msgspec.structs.replace(node_settings(config), name="", ips=())
    has_custom_settings = rule_settings != node_settings(default_config().with_mode(config.mode))
    settings = desired.node
    for name, value, fields in differing_settings(actual.services, actual.base_chains(), settings):
        if has_custom_settings:
            notes.warnings.append(
                f"{name} differs: the {actual.family.value} rules have {value}. If the proxy runs"
                " with that value, pass the same settings to this command"
            )
        else:
            settings = msgspec.structs.replace(settings, **fields)
            notes.not_checked.append(f"{name}, which is taken from the rules: {value}")
    return DesiredState(settings, desired.store)


def _check_proxy(actual: ActualRules, desired: DesiredState | None, notes: _Notes) -> list[Finding]:
    if actual.services.proxy is None:
        text = "no Service proxy rules found, from either kube-proxy or onenth"
        return [Finding(kind=FindingKind.NO_RULES, family=actual.family, text=text)]

    findings = []
    for finding in actual.verify(desired):
        # Connections don't need the proxy's filter rules. If bypassing them does harm, the traces
        # in _check_firewalls and _check_loopback show it.
        is_bypass = finding.kind is FindingKind.JUMP_SHADOWED
        if is_bypass and finding.table == "filter" and finding.number:
            place = f"{finding.family.value} filter {finding.chain} rule {finding.number}"
            notes.warnings.append(f"{place}: {finding.text}")
        else:
            findings.append(finding)
    return findings


def _diff(actual: ActualRules, desired: DesiredState | None, notes: _Notes) -> list[ChainDiff]:
    changes = actual.diff(desired) if desired else None
    if changes is None:
        notes.not_checked.append(
            "--diff, which needs the Services, and either iptables mode's rules or onenth's"
            " nftables table on a live node"
        )
    return [ChainDiff(actual.family, change) for change in changes or ()]


def _check_failover(
    rules: FamilyRules,
    table: ActualTable | None,
    desired: DesiredState | None,
    *,
    node: NodeFacts,
    config: Config,
    level: FailoverLevel | None,
    notes: _Notes,
) -> tuple[Finding, ...]:
    if rules.kube_proxy.is_running or not (table or node.kernel):
        # Skip the check if kube-proxy is running: any failover table is then a leftover, which
        # _check_leftovers reports. Also skip it for a dump without a failover table, since the user
        # may have dumped only the Service rules.
        return ()

    if table is None:
        result = check_missing_table(rules.family, config, level)
    else:
        destinations = destinations_of(desired, node.facts) if desired else None
        # The failover table lists the IPs that serve node ports. To check that list, we need a live
        # node, to read its addresses. We also need the nodePortAddresses setting, which can't be
        # inferred from Service rules that serve node ports on no IP at all.
        knows_node_ips = node.kernel is not None and rules.services.node_port_ips != ()
        result = check_table(table, destinations, level, knows_node_ips=knows_node_ips)
    notes.warnings += result.warnings
    notes.not_checked.append(result.not_checked)
    return result.findings


def _check_firewalls(
    rules: FamilyRules, node: NodeFacts, objects: Objects | None, notes: _Notes
) -> list[Finding]:
    has_firewall = any(mode_rules.has_firewall() for mode_rules in rules.by_mode)
    if rules.services.proxy is None or not has_firewall:
        return []

    node_rules = _node_rules(rules, node, objects)
    findings: list[Finding] = []
    try:
        report = check_firewalls(node_rules, time.process_time)
        findings += report.findings
        notes.warnings += report.warnings
        if report.untraced:
            notes.not_checked.append(f"firewalls for {abbreviate_list(report.untraced)}")
        interfaces = set(map(node.host.route, node_rules.peers.pods))
        for tunnel in list_tunnels() if interfaces else ():
            if tunnel.name in interfaces:
                findings += check_tunnel(node_rules.chains, node.host, tunnel, rules.services)
        notes.not_checked.append(_inconclusive_firewall_note(rules, node))
    except (ParseError, TraceLimitError) as error:
        notes.not_checked.append(f"firewalls in {rules.in_use.where}: {error}")
    return findings


def _node_rules(rules: FamilyRules, node: NodeFacts, objects: Objects | None) -> NodeRules:
    records = objects.store if objects else ()
    ports = dict(pair for record in records for pair in record.ports_with_endpoints(rules.family))
    endpoints = [endpoint for listed in ports.values() for endpoint in listed]
    local = {endpoint.ip for endpoint in endpoints if endpoint.local} | node.host.addresses
    peers = Peers()
    if node.kernel:
        local |= {pod.ip for pod in pods_of_node(node, rules.in_use)}
        remote = {endpoint.ip for endpoint in endpoints if endpoint.node} - local
        pod_ranges = rules.services.pod_ranges
        peers = find_peers(node.kernel, rules.family, pod_ranges, local=local, remote=remote)

    load_balancer_ports = {port.node_port for port in ports if port.load_balancer_ips}
    tables = (mode_rules.kernel_tables for mode_rules in rules.by_mode)
    return NodeRules(
        services=rules.services,
        chains=rules.base_chains(),
        host=node.host,
        interfaces=list(interface_names().values()) if node.kernel else [],
        endpoints=[endpoint.ip for endpoint in rules.in_use.endpoints()],
        health_ports={
            port.health_check_node_port: str(port.service)
            for port in ports
            if port.health_check_node_port
        },
        load_balancer_ports=load_balancer_ports if objects else None,
        peers=peers,
        local_ips=local,
        node_local_ports={port.name for port in ports if port.internal_local},
        incomplete_tables={
            name for known in tables if known.has_unreadable_rules for name in known.names
        },
    )


def _check_loopback(rules: FamilyRules, node: NodeFacts) -> list[Finding]:
    if rules.family is not Family.V4 or not node.facts.route_localnet:
        return []
    try:
        return check_loopback(rules.base_chains(), node.host)
    except (ParseError, TraceLimitError):
        return []  # _check_firewalls reports these errors as "not checked".


def _inconclusive_firewall_note(rules: FamilyRules, node: NodeFacts) -> str:
    """Return a note for the report if we can't tell whether a firewall blocks pods.

    This simulates one connection from a pod to a cluster IP. If the outcome depends on something we
    can't evaluate, such as another program's verdict, the note names it. The note is empty if the
    outcome is certain, or there is no cluster IP to try.
    """
    services = rules.services
    entry = services.sample_cluster_ip()
    if entry is None:
        return ""

    pod = next(iter(pods_of_node(node, rules.in_use)), None)
    sender = find_sender("pod", services, node.host, pod=pod)
    packet = sender.packet(rules.family, entry.protocol, entry.address, entry.port)
    result = trace(rules.base_chains(), packet, node.host, budget=trace_budget(services))
    if reachability(result) is not Reachability.DEPENDS and not result.queues:
        return ""
    return (
        f"whether {rules.family.value} firewalls block pods, which depends on"
        f" {', '.join(result.unknowns) or 'another program'}; see"
        f" 'onenth explain {service_argument(entry.service)}'"
    )


def _check_kernel(
    kernel: KernelQueries, actual: ActualRules, config: Config, notes: _Notes
) -> Iterator[Finding]:
    family = actual.family
    endpoints = actual.endpoints()
    ips = sorted({endpoint.ip for endpoint in endpoints})
    sample = ips[:: len(ips) // _MAX_ROUTES + 1]
    kernel = kernel.with_routes_to(sample)
    yield from check_kernel_settings(
        kernel, family, sample, ForwardedClient(EXAMPLE_EXTERNAL_IPS[family])
    )
    yield from check_cluster_ips(kernel, family, actual.services.cluster_ips())

    pod_ranges = (*config.cluster_cidr, *actual.services.pod_ranges)
    missing_routes, inconclusive = check_pod_routes(kernel, family, sample, pod_ranges)
    notes.warnings += [f"{route.text} (should be: {route.expected})" for route in missing_routes]
    notes.not_checked.append(inconclusive)
    if len(sample) < len(ips):
        notes.not_checked.append(f"routes to {len(ips) - len(sample):,} {family.value} endpoints")

    # A reply between pods on the same bridge needs bridge-nf-call-iptables to have its DNAT undone.
    # With masqueradeAll, replies are addressed to the node, so the sysctl doesn't matter.
    masquerade_all = actual.services.masquerade_all
    if masquerade_all is None:
        masquerade_all = node_settings(config).masquerade_all
    if not masquerade_all:
        yield from check_bridges(kernel, family, sample)

    lists = ((endpoint.affinity_list, endpoint.service) for endpoint in endpoints)
    # A full list may hold mostly expired entries, and connections work either way.
    for full in check_affinity_lists(kernel, family, lists):
        notes.warnings.append(f"{full.service}: {full.text} (should be: {full.expected})")


def _check_leftovers(
    options: RuleSource, config: Config, actual: Sequence[FamilyRules]
) -> list[Finding]:
    """Report leftovers from other proxy modes. Rules that kube-proxy is using don't count."""
    runner = SubprocessRunner()
    known = {}
    for rules in actual:
        services = rules.services
        if services.proxy is Proxy.EITHER and services.is_attached and services.entries:
            # Tell unused_proxies() that iptables mode rules are active, so that it doesn't have to
            # reread iptables. Their owner is always Proxy.EITHER, because onenth and kube-proxy
            # write the same chains.
            known[rules.in_use.mode] = {Proxy.EITHER}
    unused = unused_proxies(config, runner, known)

    remedies = {
        (family, name): _CLEANUP_REMEDY
        for family in options.families
        for name in sorted(
            list_unused(config, family, runner, unused).find()
            | list_failover_table(family, only_unused=True).find()
        )
    }

    # Also report the leftovers that 'cleanup --leftovers' won't remove because it can't be sure
    # that they are unused. For those, suggest restarting the proxy, which removes other modes'
    # rules at startup.
    kube_proxy = actual[0].kube_proxy
    in_use = rules_in_use([rules.in_use for rules in actual], kube_proxy)
    if in_use.services.proxy and in_use.services.proxy not in unused:
        tables = tuple(rules.services.table for rules in actual if rules.services.proxy)
        for family in options.families:
            leftovers = list_leftovers(config.with_mode(in_use.mode), family, runner)
            for name in sorted(leftovers.find()):
                if not name.endswith(tables):
                    remedies.setdefault((family, name), _RESTART_REMEDY)

    return [
        Finding(
            kind=FindingKind.LEFTOVER,
            family=family,
            text=_leftover_text(name),
            expected=remedy,
        )
        for (family, name), remedy in remedies.items()
    ]


def _leftover_text(name: str) -> str:
    if name.endswith(FAILOVER_TABLE):
        return f"{name} was left by a stopped agent and still retries connections"
    return f"{name} was left by a proxy in another mode and can intercept connections"


def _summary(actual: ActualRules, path: str, table: ActualTable | None) -> FamilySummary:
    return FamilySummary(
        family=actual.family,
        backend=actual.backend,
        path=path,
        where=actual.where,
        rules=actual.count_rules(),
        services=len(actual.services.service_ports()),
        has_proxy_rules=actual.services.proxy is not None,
        unused_chains=actual.unused_chains,
        failover=str(table.level) if table else "",
        ejected=table.ejected() if table else {},
    )
