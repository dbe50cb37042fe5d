"""Look up proxy modes by name, so that the rest of the proxy needn't import a specific one."""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.modes.iptables.mode import IptablesMode
from agent.modes.nftables.mode import NftablesMode
from agent.state.model import Proxy

if TYPE_CHECKING:
    from collections.abc import Callable

    from agent.config.settings import Config
    from agent.kernel.kube_proxy_mode import KubeProxy
    from agent.kernel.subprocess_runner import Runner
    from agent.modes.interface import ProxyMode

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


def proxy_rank(proxy: Proxy, mode: str, kube_proxy: KubeProxy) -> tuple[int, ...]:
    """Return a sort key for deciding which proxy is in use when a node has rules from several.

    The lowest key wins. If kube-proxy is running, we assume that it has replaced onenth, and rank
    onenth's rules last. Among the remaining rules, those that match kube-proxy's current mode rank
    first. Ties are broken by the order of the ``Proxy`` enum.

    Args:
        proxy: The proxy that wrote the rules.
        mode: The proxy mode that the rules belong to.
        kube_proxy: The state of kube-proxy on this node.
    """
    is_replaced = kube_proxy.is_running and proxy is Proxy.ONENTH
    return is_replaced, mode != kube_proxy.mode, list(Proxy).index(proxy)
