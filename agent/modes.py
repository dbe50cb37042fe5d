"""Look up proxy modes by name, so that the rest of the agent needn't import a specific one.

A new mode also needs its defaults in ``agent.proxy.config.settings``: see ``MODE_ALGORITHMS`` and
``node_settings``.
"""

from collections.abc import Callable, Iterator

from agent.linux.subprocess_runner import Runner
from agent.nftables.installed_rules import NftablesRules
from agent.proxy.config.settings import Config
from agent.proxy.installed_rules import InstalledRules
from agent.proxy.iptables.installed_rules import IptablesRules
from agent.proxy.iptables.mode import IptablesMode
from agent.proxy.mode import ProxyMode


def _nftables_mode(_config: Config, runner: Runner) -> ProxyMode:
    from agent.nftables.mode import NftablesMode  # noqa: PLC0415  saves iptables mode memory

    return NftablesMode(runner)


#: Maps each value of the ``mode`` setting to its implementation.
MODES: dict[str, Callable[[Config, Runner], ProxyMode]] = {
    "iptables": IptablesMode,
    "nftables": _nftables_mode,
}


def configured_mode(config: Config, runner: Runner) -> ProxyMode:
    """Create the proxy mode named by ``config.mode``."""
    return MODES[config.mode](config, runner)


def all_modes(config: Config, runner: Runner) -> Iterator[ProxyMode]:
    """Yield every proxy mode in the order of ``MODES``, loading each only when it is reached."""
    return (create(config, runner) for create in MODES.values())


def installed_rules(runner: Runner) -> list[InstalledRules]:
    """Return access to the rules that each proxy mode has on this node, without reading any."""
    return [IptablesRules(runner), NftablesRules(runner)]
