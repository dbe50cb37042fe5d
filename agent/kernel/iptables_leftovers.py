"""Rules of an iptables mode, onenth's or kube-proxy's, after a change to nftables mode."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from agent.iptables.save_parser import parse_save
from agent.kernel import nftables_netlink
from agent.kernel.backend_choice import Backend, holds_services, installed
from agent.kernel.errors import KernelError, ToolMissingError
from agent.kernel.iptables import Iptables
from agent.kernel.leftovers import KUBE_PROXY_TABLE, KernelLeftovers, run_all
from agent.rules import chain_names
from agent.state.model import Family
from agent.sync.kernel_interface import restore_input
from agent.sync.removal import cleanup_transactions
from agent.sync.takeover import LeftoverError

if TYPE_CHECKING:
    from agent.kernel.backend_choice import Tool
    from agent.kernel.subprocess_runner import Runner

#: Tables of the legacy backend that exist in this network namespace.
_LEGACY_TABLES = {
    Family.V4: Path("/proc/thread-self/net/ip_tables_names"),
    Family.V6: Path("/proc/thread-self/net/ip6_tables_names"),
}


class IptablesLeftovers:
    """The rules of one family, and leftovers of other modes.

    Implements ``agent.sync.takeover.Leftovers``.
    """

    def __init__(self, family: Family, runner: Runner) -> None:
        self._family = family
        self._runner = runner
        self._others = KernelLeftovers(family, [], runner, tables=[KUBE_PROXY_TABLE])
        try:
            self._tools = [tool for tool in installed(runner).values() if tool is not None]
        except ToolMissingError:
            self._tools = []

    def find(self) -> frozenset[str]:
        """Implement ``Leftovers``."""
        try:
            names = [f"iptables rules ({tool.backend.value})" for tool in self._present()]
        except KernelError as error:
            raise LeftoverError(f"cannot look for iptables rules: {error}") from error
        return self._others.find().union(names)

    def remove(self) -> None:
        """Implement ``Leftovers``."""
        try:
            tools = self._present()
        except KernelError as error:
            raise LeftoverError(f"cannot look for iptables rules: {error}") from error
        # Rules first, because the kernel keeps an IP set while a rule matches it.
        run_all([*(partial(self._remove_rules, tool) for tool in tools), self._others.remove])

    def _remove_rules(self, tool: Tool) -> None:
        iptables = Iptables(tool, self._family, runner=self._runner)
        for transaction in cleanup_transactions(parse_save(iptables.save_all())):
            iptables.restore(restore_input(transaction))

    def _present(self) -> list[Tool]:
        """Return the tools of the backends that have rules for Services."""
        return [tool for tool in self._tools if self._has_rules(tool)]

    def _has_rules(self, tool: Tool) -> bool:
        if tool.backend is Backend.NFT:
            return chain_names.SERVICES in nftables_netlink.chain_names(self._family, "nat")
        names = _LEGACY_TABLES[self._family]
        return (
            names.exists()
            and "nat" in names.read_text("ascii").split()
            and holds_services(tool, self._family, self._runner)
        )
