"""Look up proxy modes by name, so that the rest of the proxy needn't import a specific one."""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.nftables.mode import NftablesMode
from agent.proxy.iptables.mode import IptablesMode

if TYPE_CHECKING:
    from collections.abc import Callable

    from agent.linux.subprocess_runner import Runner
    from agent.proxy.config.settings import Config
    from agent.proxy.mode import ProxyMode

#: Maps each value of the ``mode`` setting to its implementation.
MODES: dict[str, Callable[[Config, Runner], ProxyMode]] = {
    IptablesMode.name: IptablesMode,
    NftablesMode.name: NftablesMode,
}


def configured_mode(config: Config, runner: Runner) -> ProxyMode:
    """Create the proxy mode named by ``config.mode``."""
    return MODES[config.mode](config, runner)


def all_modes(config: Config, runner: Runner) -> list[ProxyMode]:
    """Create an instance of every proxy mode, in the order of ``MODES``."""
    return [create(config, runner) for create in MODES.values()]
