"""The list of proxy modes. No other module outside of a mode's directory imports from it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.kernel.kube_proxy_mode import running_kube_proxy_mode
from agent.modes.iptables.mode import IptablesMode
from agent.modes.nftables.mode import NftablesMode
from agent.state.model import Proxy

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from agent.config.settings import Config
    from agent.kernel.subprocess_runner import Runner
    from agent.modes.interface import ProxyMode
    from agent.modes.reader_interface import ModeReader
    from agent.state.model import Family

#: The modes by the value of the setting ``mode``. Commands report a node without a proxy in the
#: terms of the first one.
MODES: dict[str, Callable[[Config, Runner], ProxyMode]] = {
    IptablesMode.name: IptablesMode,
    NftablesMode.name: NftablesMode,
}


def configured_mode(config: Config, runner: Runner) -> ProxyMode:
    """Return the mode that the configuration selects."""
    return MODES[config.mode](config, runner)


def all_modes(config: Config, runner: Runner) -> list[ProxyMode]:
    """Return every mode, in the order of ``MODES``."""
    return [create(config, runner) for create in MODES.values()]


def all_readers(config: Config, runner: Runner) -> list[ModeReader]:
    """Return the reader of every mode, in the order of ``MODES``.

    They are imported only now, so that the daemon does not load their thousands of lines.
    """
    from agent.modes.iptables.mode_reader import IptablesReader  # noqa: PLC0415
    from agent.modes.nftables.mode_reader import NftablesReader  # noqa: PLC0415

    return [IptablesReader(config, runner), NftablesReader(config, runner)]


def configured_reader(config: Config, runner: Runner) -> ModeReader:
    """Return the reader of the mode that the configuration selects."""
    return next(reader for reader in all_readers(config, runner) if reader.mode.name == config.mode)


def detect_mode(config: Config, families: Sequence[Family], runner: Runner) -> ProxyMode:
    """Return the mode of the proxy on this node; without a proxy, the first mode.

    Raises:
        HostError: a privilege is missing.
    """
    readers = all_readers(config, runner)
    kube_proxy_mode = running_kube_proxy_mode()
    by_rank: dict[tuple[int, ...], ProxyMode] = {}
    for reader in reversed(readers):  # the first mode takes longest to ask
        mode = reader.mode
        proxies = reader.proxies(families)
        if Proxy.ONENTH in proxies and kube_proxy_mode is None:
            return mode
        by_rank |= {proxy_rank(proxy, mode.name, kube_proxy_mode): mode for proxy in proxies}
    return by_rank[min(by_rank)] if by_rank else readers[0].mode


def proxy_rank(proxy: Proxy, mode: str, kube_proxy_mode: str | None) -> tuple[int, ...]:
    """Return a key for proxies whose rules packets pass. The one with the lowest key is in use.

    ``kube_proxy_mode`` is that of a running kube-proxy: empty if unknown, None if none runs.
    """
    is_replaced = kube_proxy_mode is not None and proxy is Proxy.ONENTH
    return is_replaced, mode != kube_proxy_mode, list(Proxy).index(proxy)
