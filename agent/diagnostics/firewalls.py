"""``onenth verify --connect``: probe a few Services and node ports, to find a host firewall."""

from __future__ import annotations

import ipaddress
from typing import TYPE_CHECKING

from agent.diagnostics.explain import check_paths, destination_of, local_pods
from agent.diagnostics.probe.model import MAX_ENDPOINTS, Origin, Outcome, Source
from agent.diagnostics.probe.plan import Path, sample_endpoints
from agent.diagnostics.programmed import Absence
from agent.diagnostics.target import ConnectTarget, Destination
from agent.diagnostics.top.reader import detect_reader
from agent.kernel.route_table import list_routes
from agent.node.findings import Finding, FindingKind
from agent.node.pod_routes import routes_via_other_nodes
from agent.state.addresses import contains, split_endpoint
from agent.state.model import Family
from agent.text import abbreviate_list, group_by, unique

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from agent.config.settings import Config
    from agent.diagnostics.probe.model import ProbeResult
    from agent.diagnostics.programmed import ProgrammedDestination
    from agent.diagnostics.verify import Verification
    from agent.kernel.subprocess_runner import Runner

#: How many cluster IPs, and how many node ports or external IPs, to probe in each IP family.
_SAMPLE_SIZE = 3
#: How many endpoints to search for one that is a pod on this node.
_MAX_ROUTE_LOOKUPS = 5000


def add_probes(report: Verification, config: Config, runner: Runner) -> None:
    """Add a finding for each rule on this node that stops probes.

    Other failures only become warnings. They may be due to a policy or to one broken Service.

    Raises:
        ReadError, KernelError: The rules or routes can't be read.
    """
    reader = detect_reader(config, runner)
    for family in (Family(summary.family) for summary in report.families):
        rules = [] if isinstance(reader, Absence) else reader.destinations(family)
        rules = [rule for rule in rules if rule.protocol == "tcp"]
        sample = _sample(rules)
        if not sample:
            continue

        destinations = [destination_of(family, rule) for rule in sample]
        paths = [Path(Source.default(destination), destination) for destination in destinations]
        paths += _from_other_nodes(family, rules, config)
        endpoints = sample_endpoints((rule.endpoints for rule in sample), MAX_ENDPOINTS)
        traffic = check_paths(paths, list(map(ConnectTarget, endpoints)), config, runner)

        report.probed += unique(path.destination.label for path in paths)
        report.not_checked += traffic.skipped
        failures = [each for each in traffic.probes if each.has_failed]
        failures = [each for each in failures if not (each.fate.is_policy or each.fate.is_intended)]
        for text, probes in group_by(failures, lambda each: each.fate.text).items():
            # A loss may be due to one endpoint, such as a stale one behind a blackhole route.
            is_rule = probes[0].fate.outcome in {Outcome.STOPPED, Outcome.UNTRANSLATED}
            if is_rule and (faults := [each for each in probes if each in traffic.faults]):
                report.findings.append(_finding(family, faults))
            else:
                hint = "'kubectl onenth explain --connect' can tell why"
                report.warnings.append(f"{_describe(probes)}: {text}; {hint}")


def _sample(rules: Sequence[ProgrammedDestination]) -> list[ProgrammedDestination]:
    """Return one destination each from a few Services, preferring those with many endpoints."""
    usable = sorted(rules, key=lambda rule: -len(rule.endpoints or rule.local_endpoints))
    usable = [rule for rule in usable if rule.endpoints or rule.local_endpoints]
    # Kubernetes gives a load balancer node ports even if it doesn't use them, so probe its IP.
    with_ip = {rule.service for rule in rules if rule.is_external and rule.address}
    internal = [rule for rule in usable if not rule.is_external]
    external = [r for r in usable if r.is_external and (r.address or r.service not in with_ip)]

    sample = []
    for group in (internal, external):
        by_service = group_by(group, lambda rule: rule.service.partition(":")[0])
        sample += [first for first, *_ in by_service.values()][:_SAMPLE_SIZE]
    return sample


def _from_other_nodes(
    family: Family, rules: Sequence[ProgrammedDestination], config: Config
) -> Iterator[Path]:
    """Yield paths to a local endpoint, as from another node and from one of that node's pods.

    Other nodes' Service traffic arrives like this, already DNATed. No probe from here would show
    that a firewall blocks it.
    """
    endpoints = unique(each for rule in rules for each in rule.endpoints)[:_MAX_ROUTE_LOOKUPS]
    ips = {split_endpoint(endpoint)[0]: endpoint for endpoint in endpoints}
    local = sorted(local_pods(family, ips))
    ranges = [cidr for cidr in config.cluster_cidr if Family.of(cidr) is family]

    def leads_to_pods(network: ipaddress.IPv4Network | ipaddress.IPv6Network) -> bool:
        if ranges:
            return any(contains(cidr, str(network[0])) for cidr in ranges)
        return any(ipaddress.ip_address(ip) in network for ip in ips)

    routes = (r for r in routes_via_other_nodes(list_routes(family)) if leads_to_pods(r.network))
    if local and (route := next(routes, None)):
        destination = Destination.direct(ips[local[0]], "tcp")
        for ip in (route.gateway, str(route.network[-2 if route.network.num_addresses > 1 else 0])):
            yield Path(Source(Origin.OUTSIDE, ip), destination)


def _finding(family: Family, probes: Sequence[ProbeResult]) -> Finding:
    fate = probes[0].fate
    return Finding(
        kind=FindingKind.FIREWALL,
        family=family,
        text=f"{_describe(probes)}: {fate.text}",
        rule=fate.rule,
        expected="accepted; see the documentation on host firewalls",
    )


def _describe(probes: Sequence[ProbeResult]) -> str:
    sources = abbreviate_list(unique(each.probe.source.label for each in probes))
    destinations = abbreviate_list(unique(each.probe.destination.label for each in probes))
    return f"probes from {sources} to {destinations}"
