"""Check the firewalls of a node, for ``verify`` and for the agent.

The agent runs this module as a program, because the rules of a large cluster need much memory.
Its standard input is a ``FirewallRequest``, and its output a ``FirewallResponse``, both as JSON.
"""

from __future__ import annotations

import os
import socket
import sys
import time
from typing import TYPE_CHECKING

import msgspec

from agent.config.click_options import default_config
from agent.errors import HostError, InspectionError, KernelError, ParseError, ReadError
from agent.inspect.check_firewalls import FirewallReport, NodeRules, check_firewalls
from agent.inspect.findings import Finding
from agent.kernel.subprocess_runner import SubprocessRunner
from agent.modes.registry import all_modes
from agent.operations.actual_state import TableSelection, read_actual
from agent.operations.node_facts import this_node
from agent.state.model import Family
from agent.trace.tracer import TooLongError

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from agent.modes.interface import ProxyMode
    from agent.operations.actual_state import FamilyRules
    from agent.operations.node_facts import NodeFacts
    from agent.state.store import Store

#: Seconds of CPU time in which the program traces the destinations of one family.
_TRACE_SECONDS = 10.0


class FirewallRequest(msgspec.Struct, frozen=True):
    """The IP families to check, each with the Service of each health check node port."""

    health_ports: dict[Family, dict[int, str]]


class FirewallResponse(msgspec.Struct, frozen=True):
    """The blocking rules, and the CPU time in seconds that the check took."""

    findings: list[Finding]
    cpu_seconds: float


def firewall_versions(
    modes: Sequence[ProxyMode], families: Sequence[Family]
) -> tuple[int | None, ...] | None:
    """Return a value that changes with the firewalls; None if no other program can drop packets.

    It is empty if the kernel cannot be read, or changes meanwhile. A firewall is possible then.
    """
    try:
        versions = tuple(mode.firewall_version(families) for mode in modes)
    except (HostError, KernelError, ReadError):
        return ()
    return None if all(version is None for version in versions) else versions


def has_firewall(family: Family) -> bool:
    """Return whether another program on this node can drop packets of a family."""
    modes = all_modes(default_config(), SubprocessRunner())
    return firewall_versions(modes, [family]) is not None


def health_ports(store: Store, family: Family) -> dict[int, str]:
    """Return the Service of each health check node port."""
    return {
        port.health_check_node_port: str(record.key)
        for record in store
        for port in record.service_ports(family)
        if port.health_check_node_port
    }


def find_blocking_rules(
    rules: FamilyRules, node: NodeFacts, health_ports: Mapping[int, str], *, seconds: float
) -> FirewallReport:
    """Trace connections to the Services of a family, for about this CPU time.

    Raises:
        ParseError: a rule contains an invalid value.
        TooLongError: the rules have too many paths.
    """
    if rules.services.proxy is None:
        return FirewallReport()
    tables = (of_mode.kernel_tables for of_mode in rules.by_mode)
    node_rules = NodeRules(
        services=rules.services,
        chains=rules.base_chains(),
        host=node.host,
        interfaces=[name for _, name in socket.if_nameindex()] if node.kernel else [],
        endpoints=[endpoint.ip for endpoint in rules.in_use.endpoints()],
        health_ports=health_ports,
        incomplete_tables={
            name for known in tables if known.has_unreadable_rules for name in known.names
        },
    )
    end = time.process_time() + seconds
    return check_firewalls(node_rules, lambda: time.process_time() < end)


def _check_this_node(request: FirewallRequest) -> list[Finding]:
    options = TableSelection()
    node = this_node(options)
    findings: list[Finding] = []
    for rules in read_actual(options, default_config()):
        if (ports := request.health_ports.get(rules.family)) is not None:
            findings += find_blocking_rules(rules, node, ports, seconds=_TRACE_SECONDS).findings
    return findings


def main() -> None:
    """Answer the request on the standard input, or exit with status 1 and the reason."""
    request = msgspec.json.decode(sys.stdin.buffer.read(), type=FirewallRequest)
    try:
        findings = _check_this_node(request)
    except (HostError, InspectionError, KernelError, ParseError, TooLongError) as error:
        sys.exit(str(error))
    times = os.times()
    seconds = times.user + times.system + times.children_user + times.children_system
    sys.stdout.buffer.write(msgspec.json.encode(FirewallResponse(findings, seconds)))


if __name__ == "__main__":
    main()
