"""``onenth verify --connect``: probe a few Services and node ports, to find a host firewall.

It uses the same clients and the same judge as ``explain``, and adds probes from other nodes.
"""

import ipaddress
from collections.abc import Iterator, Sequence

from pyroute2 import IPRoute

from agent.addresses import Family, bracketed, contains, split_endpoint
from agent.diagnostics.node_matrix import NodeMatrix, destination_of, local_pods
from agent.diagnostics.probe.judge import Cell, Verdict, suspected_outages
from agent.diagnostics.probe.model import Origin, Outcome, Path, Source, SuspectAddress
from agent.diagnostics.programmed import Absence, ProgrammedDestination
from agent.diagnostics.readers.reader import detect_reader
from agent.diagnostics.target import Destination
from agent.diagnostics.verify_report import Verification
from agent.linux.pyroute2_query import query
from agent.linux.route_table import list_routes
from agent.linux.routes import source_ip_for
from agent.linux.subprocess_runner import Runner
from agent.proxy.config.settings import Config
from agent.report.checks.findings import Finding, FindingKind
from agent.report.checks.pod_routes import routes_via_other_nodes
from agent.text import abbreviate_list, group_by, unique

#: How many cluster IPs, and how many node ports or external IPs, to probe in each IP family.
_SAMPLE_SIZE = 3
#: How many endpoints to search for one that is a pod on this node.
_MAX_ROUTE_LOOKUPS = 5000
#: Every cluster has this Service, and the pods of a new one need it first.
_API_SERVICE = "default/kubernetes"
#: The failures that a rule on this node is to blame for. A loss may be due to one endpoint, such as
#: a stale one behind a blackhole route.
_RULE_FAILURES = {Outcome.STOPPED, Outcome.UNTRANSLATED, Outcome.DIVERTED}


def add_probes(report: Verification, config: Config, runner: Runner) -> None:
    """Add a finding for each rule on this node that stops probes.

    Other failures are listed as inconclusive. They may be due to a policy or to one broken Service.

    Raises:
        KernelError: The rules or routes can't be read.
    """
    reader = detect_reader(config, runner)
    tunnels = _to_vxlan_ports()
    for family in (Family(summary.family) for summary in report.families):
        rules = [] if isinstance(reader, Absence) else reader.destinations(family)
        rules = [rule for rule in rules if rule.protocol == "tcp"]
        sample = _sample(rules)
        if not sample:
            continue

        destinations = [destination_of(family, rule) for rule in sample]
        arriving = [*_from_other_nodes(family, rules, config), *tunnels]
        matrix = NodeMatrix(config, runner, destinations, [(family, rule) for rule in rules])
        traffic = matrix.check(arriving, is_for_service=False)
        tunnels = []  # once is enough, since a tunnel's IP family needn't be that of the pods

        report.probed += unique(cell.path.destination.label for cell in traffic.cells)
        report.not_checked += traffic.skipped
        suspects = suspected_outages(c for c in traffic.cells if c.path.destination in destinations)
        for destination, group in group_by(suspects, lambda cell: cell.path.destination).items():
            is_silent = not any(cell.fate.has_cause for cell in group)
            report.suspects.append(
                SuspectAddress(destination.service, destination.label, is_silent)
            )
        # The Service itself asks for an intended drop, as with loadBalancerSourceRanges.
        cells = [c for c in traffic.cells if not (c.verdict is Verdict.PASS or c.fate.is_intended)]
        for text, group in group_by(cells, lambda cell: cell.text).items():
            if group[0].verdict is Verdict.FAIL and group[0].fate.outcome in _RULE_FAILURES:
                report.findings.append(_finding(family, group))
            elif group[0].fate.outcome is Outcome.UNSEEN:
                report.not_checked.append(f"{_describe(group)}: {text}")
            else:
                report.inconclusive.append(f"{_describe(group)}: {text}")


def _sample(rules: Sequence[ProgrammedDestination]) -> list[ProgrammedDestination]:
    """Return one destination each from the API server's Service and a few with many endpoints."""
    usable = sorted(rules, key=lambda rule: -len(rule.endpoints or rule.local_endpoints))
    usable.sort(key=lambda rule: rule.service.partition(":")[0] != _API_SERVICE)
    usable = [rule for rule in usable if rule.all_endpoints]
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


def _to_vxlan_ports() -> list[Path]:
    """Return a path from a peer to the port of each of this node's VXLAN tunnels."""

    def read(routes: IPRoute) -> list[Path]:
        links = (link for link in routes.get_links() if link.get(("linkinfo", "kind")) == "vxlan")
        tunnels = {link["index"]: link.get(("linkinfo", "data")) for link in links}
        paths = []
        for entry in routes.fdb("dump") if tunnels else ():
            tunnel, peer = tunnels.get(entry["ifindex"]), entry.get("dst")
            if not (tunnel and peer):
                continue
            local = tunnel.get("vxlan_local") or tunnel.get("vxlan_local6") or source_ip_for(peer)
            if local and not ipaddress.ip_address(peer).is_multicast:
                port = Destination.direct(f"{bracketed(local)}:{tunnel.get('vxlan_port')}", "udp")
                paths.append(Path(Source(Origin.OUTSIDE, peer), port))
                del tunnels[entry["ifindex"]]
        return paths

    return query("listing VXLAN peers", IPRoute, read)


def _finding(family: Family, cells: Sequence[Cell]) -> Finding:
    return Finding(
        kind=FindingKind.FIREWALL,
        family=family,
        text=f"{_describe(cells)}: {cells[0].text}",
        rule=cells[0].fate.rule,
        expected="accepted; see the documentation on host firewalls",
    )


def _describe(cells: Sequence[Cell]) -> str:
    sources = abbreviate_list(unique(cell.path.source.label for cell in cells))
    destinations = abbreviate_list(unique(cell.path.destination.label for cell in cells))
    return f"probes from {sources} to {destinations}"
