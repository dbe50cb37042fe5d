"""Create the readers through which the diagnostic commands inspect a node's rules.

There is one ``ModeReader`` for each proxy mode, iptables and nftables.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from agent.diagnostics.iptables.mode_reader import IptablesReader
from agent.diagnostics.nftables.mode_reader import NftablesReader
from agent.modes.registry import all_modes, configured_mode

if TYPE_CHECKING:
    from collections.abc import Callable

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
