"""Look up proxy modes by name, so that the rest of the agent needn't import a specific one.

``agent.nftables`` is optional: it is only needed to run that mode, or if the node has its tables.

A new mode also needs its defaults in ``agent.proxy.config.settings``: see ``MODE_ALGORITHMS`` and
``node_settings``.
"""

import functools
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence

from agent.addresses import Family
from agent.linux.nftables_netlink import has_table
from agent.linux.subprocess_runner import Runner
from agent.proxy.config.settings import Config
from agent.proxy.installed_rules import InstalledRules, InstalledServices
from agent.proxy.iptables.installed_rules import IptablesRules
from agent.proxy.iptables.mode import IptablesMode
from agent.proxy.mode import ProxyMode
from agent.proxy.state.model import GUARD_TABLE, KUBE_PROXY_TABLE, NFTABLES_MODE_TABLE, Proxy
from agent.proxy.sync.takeover import CleanupResult, Leftover


def _nftables_mode(_config: Config, runner: Runner) -> ProxyMode:
    from agent.nftables.mode import NftablesMode  # noqa: PLC0415  it is optional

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
    return [IptablesRules(runner), _LazyNftablesRules(runner)]


class _LazyNftablesRules:
    """Answers for ``NftablesRules`` on a node without its tables, and otherwise delegates to it."""

    mode = "nftables"

    def __init__(self, runner: Runner) -> None:
        self._runner = runner

    @functools.cached_property
    def _rules(self) -> InstalledRules:
        from agent.nftables.installed_rules import NftablesRules  # noqa: PLC0415  it is optional

        return NftablesRules(self._runner)

    def proxies(self, families: Sequence[Family]) -> set[Proxy]:
        return self._rules.proxies(families) if _has_tables(*families) else set()

    def has_services(self, family: Family) -> bool:
        return _has_tables(family) and self._rules.has_services(family)

    def installed_services(self, family: Family) -> InstalledServices:
        if _has_tables(family):
            return self._rules.installed_services(family)
        return InstalledServices(set(), lambda _destinations: set())

    def has_loopback_guard(self) -> bool:
        return _has_tables(Family.V4) and self._rules.has_loopback_guard()

    def leftovers(self, family: Family, proxies: Collection[Proxy]) -> Iterable[Leftover]:
        return self._rules.leftovers(family, proxies) if _has_tables(family) else ()

    def cleanup(self, *, backend: str | None, dry_run: bool) -> list[CleanupResult]:
        if backend is None and _has_tables(*Family):
            return self._rules.cleanup(backend=backend, dry_run=dry_run)
        return []


def _has_tables(*families: Family) -> bool:
    """Return whether any table of nftables mode exists, or raise KernelError."""
    tables = (NFTABLES_MODE_TABLE, KUBE_PROXY_TABLE, GUARD_TABLE)
    return any(has_table(family, table) for family in families for table in tables)
