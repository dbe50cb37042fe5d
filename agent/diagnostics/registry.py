"""Create the readers through which the diagnostic commands inspect a node's rules.

There is one ``ModeReader`` for each proxy mode, iptables and nftables.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from agent.diagnostics.iptables.mode_reader import IptablesReader
from agent.diagnostics.nftables.mode_reader import NftablesReader
from agent.kernel.kube_proxy_mode import detect_kube_proxy
from agent.modes.registry import all_modes, configured_mode, proxy_rank
from agent.state.model import Family, Proxy

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from agent.config.settings import Config
    from agent.diagnostics.reader_interface import ModeReader
    from agent.kernel.subprocess_runner import Runner

#: Reader classes by mode name. Each takes the mode's implementation, from ``agent.modes.registry``,
#: as its first argument.
READERS: dict[str, Callable[[Any, Config, Runner], ModeReader]] = {
    "iptables": IptablesReader,
    "nftables": NftablesReader,
}


def all_readers(config: Config, runner: Runner) -> list[ModeReader]:
    """Return a reader for each proxy mode, with iptables first."""
    return [READERS[mode.name](mode, config, runner) for mode in all_modes(config, runner)]


def configured_reader(config: Config, runner: Runner) -> ModeReader:
    """Return the reader for ``config.mode``, regardless of which rules are on the node."""
    return READERS[config.mode](configured_mode(config, runner), config, runner)


def detect_reader(config: Config, families: Sequence[Family], runner: Runner) -> ModeReader:
    """Detect the proxy mode in use from the node's rules, and return its reader.

    A node can have rules in both modes, from onenth or kube-proxy. onenth's rules normally decide
    the result. If kube-proxy is running, kube-proxy's rules decide instead, and if it has rules in
    both modes, the mode that it is running in wins. With no proxy rules, the result is iptables.

    Raises:
        HostError: The process doesn't have the privileges to read the rules.
    """
    readers = all_readers(config, runner)
    kube_proxy = detect_kube_proxy()
    by_rank: dict[tuple[int, ...], ModeReader] = {}
    for reader in reversed(readers):  # check iptables last, as it is the slowest to query
        mode = reader.mode
        proxies = mode.proxies(families)
        if Proxy.ONENTH in proxies and not kube_proxy.is_running:
            return reader
        by_rank |= {proxy_rank(proxy, mode.name, kube_proxy): reader for proxy in proxies}
    return by_rank[min(by_rank)] if by_rank else readers[0]
