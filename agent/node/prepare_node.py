"""Apply the configured kernel settings, for ``onenth init`` and ``onenth run``."""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.config.settings import node_settings
from agent.kernel.sysctl import apply_conntrack, enable_route_localnet
from agent.state.model import Family
from agent.state.node import needs_route_localnet

if TYPE_CHECKING:
    from collections.abc import Collection

    from agent.config.settings import Config
    from agent.kernel.sysctl import SysctlResult
    from agent.modes.interface import ProxyMode


def prepare_node(
    config: Config, mode: ProxyMode, families: Collection[Family]
) -> list[SysctlResult]:
    """Apply the conntrack settings, and enable ``route_localnet`` if it is needed.

    Returns one result per setting. Settings that already have the desired value aren't rewritten.
    """
    # Enable route_localnet first. That step also installs a rule to protect 127.0.0.0/8 from other
    # hosts, which makes the kernel load the conntrack module. The conntrack sysctls don't exist
    # until the module is loaded.
    results = []
    if Family.V4 in families and needs_route_localnet(Family.V4, node_settings(config)):
        results.append(enable_route_localnet(mode.write_loopback_guard))
    return results + apply_conntrack(config.conntrack)
