"""Find firewall rules that block Service traffic, by simulating packets against the node's rules.

``onenth verify`` calls this module directly. The long-running agent runs it as a subprocess
instead, because parsing a large cluster's rules takes a lot of memory. The subprocess reads a
``FirewallRequest`` from stdin and writes a ``FirewallResponse`` to stdout, both as JSON.
"""

from __future__ import annotations

import os
import sys
import time
from typing import TYPE_CHECKING

import msgspec

from agent.config.click_options import default_config
from agent.diagnostics.checks.check_firewalls import FirewallReport, NodeRules, check_firewalls
from agent.diagnostics.commands.actual_state import RuleSource, read_actual
from agent.diagnostics.commands.node_facts import this_node
from agent.diagnostics.trace.result import RuleLocation
from agent.diagnostics.trace.tracer import TraceLimitError
from agent.errors import HostError, InspectionError, KernelError, ParseError, ToolTimeoutError
from agent.kernel.interface_addresses import interface_names
from agent.kernel.nftables_netlink import generation
from agent.kernel.subprocess_runner import SubprocessRunner, ToolResult
from agent.node_checks.firewall_query import (
    FirewallRequest,
    FirewallResponse,
    NodePortRoles,
    load_balancer_node_ports,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from agent.diagnostics.commands.actual_state import FamilyRules
    from agent.diagnostics.commands.node_facts import NodeFacts
    from agent.state.model import Family
    from agent.state.store import Store

#: How much CPU time the subprocess may spend simulating packets, per IP family.
_TRACE_SECONDS = 10.0
#: How long a dump may take while the rules are changing.
_BUSY_DUMP_SECONDS = 5.0


class DumpRunner(SubprocessRunner):
    """Gives up early on a dump that may never finish, by raising InspectionError.

    nft and iptables-nft-save start over whenever anyone commits a change, using a whole core.
    """

    def run(self, argv: Sequence[str], *, stdin: str = "", timeout: float) -> ToolResult:
        """Run a command as described in ``Runner.run``, twice if it is slow on a quiet node."""
        before = generation()
        try:
            return super().run(argv, stdin=stdin, timeout=_BUSY_DUMP_SECONDS)
        except ToolTimeoutError as error:
            if generation() != before:
                raise InspectionError(f"the rules change too often to be read: {error}") from error
        return super().run(argv, stdin=stdin, timeout=timeout)


def node_port_roles(store: Store, family: Family) -> NodePortRoles:
    """Collect health check node ports, and node ports of Services that have a load balancer IP."""
    ports = [port for record in store for port in record.service_ports(family)]
    health_checks = {
        port.health_check_node_port: str(port.service)
        for port in ports
        if port.health_check_node_port
    }
    return NodePortRoles(health_checks, load_balancer_node_ports(ports))


def find_blocking_rules(
    rules: FamilyRules, node: NodeFacts, ports: NodePortRoles, *, seconds: float
) -> FirewallReport:
    """Simulate connections to one IP family's Services, and report the rules that block them.

    ``seconds`` is an approximate CPU time budget; the report counts the destinations that were
    skipped when it ran out. The report is empty if there are no Service proxy rules.

    Raises:
        ParseError: A rule contains an invalid value.
        TraceLimitError: The rules have too many paths to trace.
    """
    if rules.services.proxy is None:
        return FirewallReport()

    tables = (mode_rules.kernel_tables for mode_rules in rules.by_mode)
    node_rules = NodeRules(
        services=rules.services,
        chains=rules.base_chains(),
        host=node.host,
        interfaces=list(interface_names().values()) if node.kernel else [],
        endpoints=[endpoint.ip for endpoint in rules.in_use.endpoints()],
        health_ports=ports.health_checks,
        load_balancer_ports=ports.load_balancers,
        incomplete_tables={
            name for known in tables if known.has_unreadable_rules for name in known.names
        },
    )

    deadline = time.process_time() + seconds
    return check_firewalls(node_rules, lambda: time.process_time() < deadline)


def _check_this_node(request: FirewallRequest) -> dict[Family, dict[str, str]]:
    options = RuleSource()
    node = this_node(options)
    blocking_rules = {}
    for rules in read_actual(options, default_config(), DumpRunner()):
        if (ports := request.families.get(rules.family)) is not None:
            findings = find_blocking_rules(rules, node, ports, seconds=_TRACE_SECONDS).findings
            blocking_rules[rules.family] = {
                str(RuleLocation(finding.table, finding.chain, finding.number)): finding.text
                for finding in findings
            }
    return blocking_rules


def main() -> None:
    """Handle the request on stdin. If the check fails, print the reason and exit with status 1."""
    request = msgspec.json.decode(sys.stdin.buffer.read(), type=FirewallRequest)
    try:
        blocking_rules = _check_this_node(request)
    except (HostError, InspectionError, KernelError, ParseError, TraceLimitError) as error:
        sys.exit(str(error))

    times = os.times()
    seconds = times.user + times.system + times.children_user + times.children_system
    sys.stdout.buffer.write(msgspec.json.encode(FirewallResponse(blocking_rules, seconds)))


if __name__ == "__main__":
    main()
