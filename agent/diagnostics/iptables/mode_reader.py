"""The entry point through which the diagnostic commands inspect iptables mode."""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.diagnostics.iptables import reader
from agent.diagnostics.iptables.counters import read_counters
from agent.errors import ParseError, ReadError
from agent.modes.iptables.kernel.backend_choice import Backend
from agent.modes.iptables.rules.ruleset import RuleSet
from agent.modes.iptables.sync import planner
from agent.state.model import Family

if TYPE_CHECKING:
    from collections.abc import Sequence

    from agent.config.settings import Config
    from agent.diagnostics.checks.connection_stats import TableCounters
    from agent.diagnostics.iptables.actual_rules import IptablesRules
    from agent.diagnostics.reader_interface import ActualRules, Dump
    from agent.kernel.subprocess_runner import Runner
    from agent.modes.iptables.mode import IptablesMode
    from agent.state.store import DesiredState


class IptablesReader:
    """Implements the ``ModeReader`` protocol for iptables mode. Never modifies any rules."""

    def __init__(self, mode: IptablesMode, config: Config, runner: Runner) -> None:
        self.mode = mode
        self._config = config
        self._runner = runner

    def render(self, desired: DesiredState) -> str:
        """Render the desired rules as input for ``iptables-restore`` or ``ip6tables-restore``."""
        family = desired.node.family
        rules = RuleSet(desired.node, self._config.dispatch)
        rules.update(desired.store.snapshot(0).records, desired.store)
        program = "iptables-restore" if family is Family.V4 else "ip6tables-restore"
        return f"# {family.value}: for {program} --noflush\n{planner.render(rules)}"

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

    def counters(self, family: Family) -> TableCounters:
        """Read each endpoint's connection count with ``iptables-save -c``.

        Raises:
            ReadError: The counters can't be read or parsed.
        """
        tool = self.mode.tool()
        try:
            text = tool.save(family, self._runner, counters=True)
            return read_counters(text, is_legacy=tool.backend is Backend.LEGACY)
        except ParseError as error:
            raise ReadError(str(error)) from error
