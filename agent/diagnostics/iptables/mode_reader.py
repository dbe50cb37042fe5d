"""The entry point through which the diagnostic commands inspect iptables mode."""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.diagnostics.iptables import reader

if TYPE_CHECKING:
    from collections.abc import Sequence

    from agent.config.settings import Config
    from agent.diagnostics.iptables.actual_rules import IptablesRules
    from agent.diagnostics.reader_interface import ActualRules, Dump
    from agent.kernel.subprocess_runner import Runner
    from agent.modes.iptables.mode import IptablesMode
    from agent.state.model import Family


class IptablesReader:
    """Implements the ``ModeReader`` protocol for iptables mode. Never modifies any rules."""

    def __init__(self, mode: IptablesMode, config: Config, runner: Runner) -> None:
        self.mode = mode
        self._config = config
        self._runner = runner

    def read(
        self, families: Sequence[Family], _known: Sequence[ActualRules] = ()
    ) -> list[IptablesRules]:
        """Read the kernel's rules for each supported IP family in ``families``.

        This uses the configured backend (legacy or nft) or, with ``auto``, the one that contains
        Service rules. Returns an empty list if iptables isn't installed.

        Raises:
            InspectionError: The rules can't be read or parsed.
            HostError: A required binary or privilege is missing.
        """
        if not self.mode.tools:
            return []
        saved = self.mode.save(families)
        return [
            reader.from_kernel(saved, family)
            for family in families
            if (saved.tool.backend, family) in saved.texts
        ]

    def parse(self, dump: Dump) -> list[IptablesRules]:
        """Parse the output of ``iptables-save``. Returns an empty list for any other format.

        Raises:
            InspectionError: The dump is invalid, or omits a table that iptables couldn't print.
        """
        return [reader.from_dump(dump)] if dump.is_iptables_save else []
