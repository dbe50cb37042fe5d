"""A node's nftables rules for one IP family, as used by ``verify`` and ``explain``.

The *proxy's table* is the one that implements Services: either onenth's or kube-proxy's.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.diagnostics.checks.service_index import IndexedEndpoint, ServiceIndex
from agent.diagnostics.nftables import evaluator
from agent.diagnostics.nftables.rule import Verdict, VerdictMap
from agent.diagnostics.nftables.services import (
    endpoint_addresses,
    index_services,
    service_table,
)
from agent.diagnostics.reader_interface import NO_TABLES
from agent.modes.nftables.rules.chains import GUARD_TABLE, declarations, endpoint_maps
from agent.modes.nftables.rules.proxy_tables import PROXIES
from agent.state.model import Proxy

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from agent.diagnostics.nftables.rule import ListedTable
    from agent.diagnostics.trace.path import BaseChain
    from agent.state.model import Family
    from agent.state.node import KernelFacts


class NftablesRules:
    """Implements ``ActualRules`` for the tables that one IP family's packets traverse."""

    mode = "nftables"
    backend = ""
    unused_chains = 0
    kernel_tables = NO_TABLES

    def __init__(
        self,
        family: Family,
        tables: Sequence[ListedTable],
        *,
        file: str = "",
        warnings: Sequence[str] = (),
        list_own_table: Callable[[], str] | None = None,
        kube_proxy_runs: bool = False,
    ) -> None:
        """Find the proxy's table, if there is one, and index its Services.

        Args:
            family: The IP family.
            tables: The tables that apply to this family, excluding dormant ones.
            file: The name of the dump file, or empty if the tables were read from the kernel.
            warnings: Messages for the user about rules that couldn't be read and so go unchecked.
            list_own_table: Returns the output of ``nft list table`` for onenth's table. None if the
                tables came from a dump.
            kube_proxy_runs: Whether kube-proxy is running on the node instead of onenth. If both
                have a table, this decides which one is the proxy's table.
        """
        self.family = family
        self.warnings = warnings
        self._table = service_table(tables, kube_proxy_runs=kube_proxy_runs)
        self._other_tables = [
            table for table in tables if table.name not in {*PROXIES, GUARD_TABLE}
        ]
        self._list_own_table = list_own_table
        self._chains = [chain for table in tables for chain in evaluator.base_chains(table)]
        self.services = ServiceIndex(family=family)
        self.where = f"{family.value}, {file or self.mode}"
        if self._table:
            self.services = index_services(family, self._table)
            self.where = ", ".join(filter(None, [family.value, self.mode, file]))

    def base_chains(self) -> list[BaseChain]:
        """Return the base chains at the IP hooks, including those in other programs' tables."""
        return self._chains

    def has_firewall(self) -> bool:
        """Return whether another program's rules or chain policies might block packets."""
        return any(map(_can_block, self._other_tables))

    def count_rules(self) -> int:
        """Count the rules and set or map elements in the proxy's table.

        The client IPs in session affinity sets aren't counted.
        """
        if self._table is None:
            return 0
        rules = sum(map(len, self._table.chains.values()))

        # kube-proxy's affinity sets can be recognized by their timeout. onenth's affinity sets
        # don't declare a timeout, so exclude them by counting only onenth's other sets and maps.
        names = [name for name, listed in self._table.sets.items() if not listed.timeout]
        if self.services.proxy is Proxy.ONENTH:
            names = list(declarations(self.family) | endpoint_maps(self._table.sets))
        return rules + len(self._table.elements(*names))

    def endpoints(self) -> list[IndexedEndpoint]:
        """Return one entry per endpoint IP in the proxy's table, with only the IP filled in."""
        addresses = endpoint_addresses(self._table) if self._table else ()
        return [IndexedEndpoint(address) for address in addresses]

    def kernel_facts(self, facts: KernelFacts) -> KernelFacts:
        """Return ``facts`` unchanged, as nftables mode uses no optional kernel features."""
        return facts


def _can_block(table: ListedTable) -> bool:
    for _, statement in table.statements():
        match statement:
            case Verdict("drop" | "reject") | VerdictMap():
                return True
    return any(hook.policy == "drop" for hook in table.hooks.values())
