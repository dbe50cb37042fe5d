"""Decide if the firewalls need a check, and the messages of the program that checks them.

The agent imports only this part. ``agent.operations.firewalls`` reads and traces the rules.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from agent.config.click_options import default_config
from agent.errors import HostError, KernelError, ReadError
from agent.inspect.findings import Finding
from agent.kernel.subprocess_runner import SubprocessRunner
from agent.modes.registry import all_modes
from agent.state.model import Family

if TYPE_CHECKING:
    from collections.abc import Sequence

    from agent.modes.interface import ProxyMode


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
