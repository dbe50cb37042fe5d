"""Find the proxies and the leftovers that a node does not use, for the commands."""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.errors import LeftoverError
from agent.kernel.kube_proxy_mode import running_kube_proxy_mode
from agent.kernel.subprocess_runner import SubprocessRunner
from agent.modes import registry
from agent.operations.leftovers import list_leftovers
from agent.state.model import Family, Proxy

if TYPE_CHECKING:
    from collections.abc import Sequence

    from agent.config.settings import Config
    from agent.kernel.subprocess_runner import Runner
    from agent.modes.reader_interface import ActualRules, ModeReader
    from agent.operations.actual_state import TableSelection


def unused_proxies(config: Config, runner: Runner, known: Sequence[ActualRules] = ()) -> set[Proxy]:
    """Return the proxies whose rules ``cleanup --leftovers`` removes.

    Rules that onenth can have written are among them only if another proxy certainly serves.
    ``known`` are rules that were just read; they save reading large tables again.

    Raises:
        HostError: a privilege is missing.
    """
    kube_proxy_mode = running_kube_proxy_mode()
    modes = {
        proxy: reader.mode.name
        for reader in registry.all_readers(config, runner)
        for proxy in _proxies(reader, known)
    }
    in_use = min(
        modes, key=lambda p: registry.proxy_rank(p, modes[p], kube_proxy_mode), default=None
    )
    if in_use is None or (in_use is Proxy.KUBE_PROXY and kube_proxy_mode is None):
        return {Proxy.KUBE_PROXY}
    unused = set(Proxy) - {in_use}
    if kube_proxy_mode is None and in_use is Proxy.ONENTH:
        return unused - (modes.keys() & {Proxy.EITHER})  # an agent can run in either mode
    if kube_proxy_mode is not None and kube_proxy_mode != modes[in_use]:
        return unused - (modes.keys() - {Proxy.ONENTH})  # kube-proxy can run in either mode
    return unused


def _proxies(reader: ModeReader, known: Sequence[ActualRules]) -> set[Proxy]:
    for services in (rules.services for rules in known if rules.mode == reader.mode.name):
        if services.proxy is Proxy.EITHER and services.is_attached and services.entries:
            return {Proxy.EITHER}  # the programs share these rules, so the mode has no others
    return reader.proxies(tuple(Family))


def find_leftovers(options: TableSelection, config: Config) -> tuple[list[tuple[Family, str]], str]:
    """Return the names of the leftovers in the selected families; none for a file.

    Returns:
        Family and name of each leftover, and a warning if the list is incomplete.
    """
    if options.file:
        return [], ""
    names: list[tuple[Family, str]] = []
    try:
        for family in options.families:
            leftovers = list_leftovers(config, family, SubprocessRunner())
            names += ((family, name) for name in sorted(leftovers.find()))
    except LeftoverError as error:
        return names, str(error)
    return names, ""
