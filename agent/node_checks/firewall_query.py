"""Support for checking whether a host firewall blocks Service traffic.

The agent runs the check in a child process, ``agent.diagnostics.commands.firewalls``, which reads
the node's rules and simulates connections through them. This module defines the messages exchanged
with that process, and cheap tests for whether a check is needed at all.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from agent.config.click_options import default_config
from agent.errors import ReadError, as_read_error
from agent.kernel.subprocess_runner import SubprocessRunner
from agent.modes.registry import all_modes
from agent.state.model import Family

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from agent.modes.interface import ProxyMode
    from agent.state.model import ServicePort


class NodePortRoles(msgspec.Struct, frozen=True):
    """Identifies the node ports that serve health checks or load balancers, in one IP family.

    The child process can't tell this from the rules, so the agent passes it in.

    Attributes:
        health_checks: Maps each ``healthCheckNodePort`` to its Service's ``namespace/name``.
        load_balancers: The node ports of Services that have a load balancer IP, or None if unknown.
    """

    health_checks: dict[int, str] = {}
    load_balancers: frozenset[int] | None = None


class FirewallRequest(msgspec.Struct, frozen=True):
    """The child process's input: the IP families to check, each with its node port roles."""

    families: dict[Family, NodePortRoles]


class FirewallResponse(msgspec.Struct, frozen=True):
    """The child process's output.

    Attributes:
        blocking_rules: For each IP family, maps the location of each rule that blocks Service
            traffic to a description of the problem.
        cpu_seconds: The CPU time used by the process and its children.
    """

    blocking_rules: dict[Family, dict[str, str]]
    cpu_seconds: float


def load_balancer_node_ports(ports: Iterable[ServicePort]) -> frozenset[int]:
    """Return the node ports of the Service ports that have been assigned a load balancer IP."""
    return frozenset(port.node_port for port in ports if port.node_port and port.load_balancer_ips)


def firewall_versions(modes: Sequence[ProxyMode], families: Sequence[Family]) -> dict[str, int]:
    """Map the name of each mode that sees a firewall to a number that changes with its rules.

    A firewall is any other program's rule that can drop packets. With iptables-legacy, the nat
    table and the KUBE-* chains are ignored.

    Raises:
        ReadError: The rules couldn't be read, for example because they changed mid-read.
    """
    with as_read_error():
        versions = {mode.name: mode.firewall_version(families) for mode in modes}
    return {name: version for name, version in versions.items() if version is not None}


def has_firewall(family: Family) -> bool:
    """Return whether another program's rules could drop packets, or True if that is unknown."""
    try:
        return bool(firewall_versions(all_modes(default_config(), SubprocessRunner()), [family]))
    except ReadError:
        return True
