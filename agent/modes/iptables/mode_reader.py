"""iptables mode behind the interface ``ModeReader``."""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.errors import InspectionError
from agent.modes.iptables.kernel import leftovers, reader
from agent.modes.iptables.kernel.backend_choice import Backend
from agent.modes.iptables.mode import IptablesMode
from agent.modes.iptables.rules import chain_names
from agent.modes.iptables.rules.ruleset import RuleSet
from agent.modes.iptables.sync import planner
from agent.state.model import Family, Proxy

if TYPE_CHECKING:
    from collections.abc import Sequence

    from agent.config.settings import Config
    from agent.kernel.subprocess_runner import Runner
    from agent.modes.iptables.inspect.actual_rules import IptablesRules
    from agent.modes.reader_interface import ActualRules, Dump
    from agent.state.store import DesiredState
    from agent.sync.takeover import Removed


class IptablesReader:
    """Reads the chains of iptables mode for the commands."""

    def __init__(self, config: Config, runner: Runner) -> None:
        self.mode = IptablesMode(config, runner)
        self._config = config
        self._runner = runner

    def versions(self) -> dict[str, str | None]:
        """Return the versions of iptables-legacy and iptables-nft."""
        versions = {tool.backend: tool.version for tool in self.mode.tools}
        return {f"iptables-{backend.value}": versions.get(backend) for backend in Backend}

    def render(self, desired: DesiredState) -> str:
        """Return the input for ``iptables-restore --noflush``, or for ``ip6tables-restore``."""
        family = desired.node.family
        rules = RuleSet(desired.node, self._config.dispatch)
        rules.update(desired.store.snapshot(0).records, desired.store)
        program = "iptables-restore" if family is Family.V4 else "ip6tables-restore"
        return f"# {family.value}: for {program} --noflush\n{planner.render(rules)}"

    def proxies(self, families: Sequence[Family]) -> set[Proxy]:
        """Return ``Proxy.EITHER`` if packets reach KUBE-SERVICES, and it has a rule.

        A first sync writes that chain last.
        """
        if not self.mode.tools:
            return set()
        try:
            saved = self._save(families)
        except InspectionError:
            return set()  # reading the rules reports it
        texts = (
            text for (backend, _), text in saved.texts.items() if backend is saved.tool.backend
        )
        rule = f"\n-A {chain_names.SERVICES} "
        serves = any(rule in text and reader.SERVICES_JUMP.search(text) for text in texts)
        return {Proxy.EITHER} if serves else set()

    def read(
        self, families: Sequence[Family], _known: Sequence[ActualRules] = ()
    ) -> list[IptablesRules]:
        """Read the configured backend; for ``auto``, the one that has the rules of Services."""
        if not self.mode.tools:
            return []
        saved = self._save(families)
        return [
            reader.from_kernel(saved, family, self._config.dispatch)
            for family in families
            if (saved.tool.backend, family) in saved.texts
        ]

    def parse(self, dump: Dump) -> list[IptablesRules]:
        """Parse the text as output of iptables, which has no mark of its own."""
        return [reader.from_dump(dump, self._config.dispatch)]

    def cleanup(self, *, backend: str | None, dry_run: bool) -> list[Removed]:
        """Remove the chains and jumps from one backend, or from both."""
        tools = [tool for tool in self.mode.tools if backend in {None, tool.backend.value}]
        return [
            leftovers.clean_tables(tool, family, self._runner, dry_run=dry_run)
            for tool in tools
            for family in Family
        ]

    def _save(self, families: Sequence[Family]) -> reader.SavedBackends:
        saved = reader.save_backends(self._config.iptables.backend, families, self._runner)
        self.mode.use_tool(saved.tool)
        return saved
