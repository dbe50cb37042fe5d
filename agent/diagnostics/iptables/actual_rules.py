"""One IP family's iptables rules, read from the kernel or a dump, for the diagnostic commands."""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from agent.diagnostics.iptables import evaluator
from agent.diagnostics.iptables.desired_from_rules import infer_node_config
from agent.diagnostics.iptables.rule_index import RuleIndex
from agent.diagnostics.iptables.services import index_endpoints, index_services
from agent.diagnostics.iptables.tables import target_name
from agent.diagnostics.reader_interface import NO_TABLES
from agent.modes.iptables.rules import chain_names
from agent.modes.iptables.rules.base_chains import BASE_CHAINS
from agent.state.model import COUNTER_INVALID, COUNTER_LOCALHOST

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from agent.diagnostics.checks.service_index import IndexedEndpoint, ServiceIndex
    from agent.diagnostics.iptables.tables import Tables
    from agent.diagnostics.reader_interface import KernelTables
    from agent.diagnostics.trace.path import BaseChain
    from agent.state.node import KernelFacts


class LiveNode(NamedTuple):
    """Extra information that is available when the rules come from the kernel rather than a dump.

    Attributes:
        backend: The iptables backend that the rules were read from, ``legacy`` or ``nft``.
        tcp_be_liberal: The ``nf_conntrack_tcp_be_liberal`` sysctl, or None if it can't be read.
        can_count: Returns whether rules can use the nfacct counter with the given name.
        kernel_tables: Identifies the nftables tables in which iptables-nft stores these rules, so
            that they aren't read a second time with nft. Empty with ``legacy``.
        table_numbers: Maps nftables table names to their kernel handles, which are used to order
            base chains of equal priority. Empty with ``legacy``.
        other_backend: The other backend's name and tables, if it contains Kubernetes chains.
        legacy_firewall: With the ``nft`` backend, any iptables-legacy tables, since packets
            traverse those too. The legacy nat table is left out, because the diagnostics warn about
            its rules instead of simulating them.
        dormant: The tables that another program has disabled with the nftables ``dormant`` flag.
    """

    backend: str
    tcp_be_liberal: bool | None
    can_count: Callable[[str], bool]
    kernel_tables: KernelTables
    table_numbers: Mapping[str, int]
    other_backend: tuple[str, Tables] | None
    legacy_firewall: Tables | None = None
    dormant: tuple[str, ...] = ()


class IptablesRules:
    """Implements the ``ActualRules`` protocol for one iptables backend and IP family."""

    mode = "iptables"

    def __init__(
        self,
        tables: Tables,
        where: str,
        *,
        warnings: Sequence[str] = (),
        live: LiveNode | None = None,
    ) -> None:
        """Index the rules for later queries.

        Args:
            tables: The parsed output of iptables-save.
            where: The IP family and the source of the rules, such as ``IPv4, iptables-nft``.
            warnings: Messages about rules that packets traverse but ``tables`` doesn't include.
            live: Information from the kernel, or None for a dump.
        """
        self.family = tables.family
        self.where = where
        self.warnings = warnings
        self.backend = live.backend if live else ""
        self.kernel_tables = live.kernel_tables if live else NO_TABLES
        self._tables = tables
        self._index = RuleIndex(tables)
        self._live = live
        self._tcp_be_liberal = live.tcp_be_liberal if live else None

    @functools.cached_property
    def services(self) -> ServiceIndex:
        """The Service ports and proxy settings that can be inferred from the rules."""
        return index_services(self._index)

    @property
    def unused_chains(self) -> int:
        """The number of KUBE-SEP chains that await deletion because their endpoint is gone."""
        return self._index.unused_endpoint_chains

    def base_chains(self) -> list[BaseChain]:
        """Return the built-in chains that packets traverse.

        On a live node, dormant tables are omitted. If the node uses iptables-nft, the result also
        includes the iptables-legacy chains in ``LiveNode.legacy_firewall``.
        """
        if self._live is None:
            return evaluator.base_chains(self._tables)
        chains = evaluator.base_chains(self._tables, self._live.table_numbers)
        chains = [chain for chain in chains if chain.table.name not in self._live.dormant]
        if legacy := self._live.legacy_firewall:
            chains += evaluator.base_chains(legacy, prefix="iptables-legacy ")
        return chains

    def has_firewall(self) -> bool:
        """Return whether another program's rules or chain policies might block packets."""
        tables = list(self._tables.tables.values())
        if self._live and self._live.legacy_firewall:
            tables += self._live.legacy_firewall.tables.values()
        return any(
            chain.policy == "DROP"
            or any(target_name(entry.rule.target) in {"DROP", "REJECT"} for entry in chain.entries)
            for table in tables
            for name, chain in table.items()
            if not name.startswith("KUBE-")
        )

    def count_rules(self) -> int:
        """Count the rules in the proxy's chains, excluding the jumps from built-in chains."""
        return sum(
            len(chain.entries)
            for table in BASE_CHAINS
            for name, chain in self._tables.tables.get(table, {}).items()
            if name in BASE_CHAINS[table]
            or name == chain_names.KUBELET_FIREWALL
            or chain_names.is_service_chain(name)
            or chain_names.is_tree_chain(name)
        )

    def endpoints(self) -> list[IndexedEndpoint]:
        """Return the endpoint of each KUBE-SEP chain."""
        return list(index_endpoints(self._index))

    def kernel_facts(self, facts: KernelFacts) -> KernelFacts:
        """Return ``facts`` with the optional iptables features, such as nfacct counters, filled in.

        A feature counts as available if the existing rules use it or the live node supports it.
        The exception is ``--random-fully``, which is always assumed to work on a live node. For a
        dump, it counts as unavailable only if there are KUBE-POSTROUTING rules and they don't use
        it.
        """
        inferred = infer_node_config(self._tables, tcp_be_liberal=self._tcp_be_liberal)
        has_rules = bool(self._tables.entries("nat", chain_names.POSTROUTING))
        return msgspec.structs.replace(
            facts,
            tcp_liberal=not inferred.drop_invalid,
            random_fully=inferred.random_fully or self._live is not None or not has_rules,
            count_invalid=inferred.count_invalid or self._can_count(COUNTER_INVALID),
            count_localhost=inferred.count_localhost or self._can_count(COUNTER_LOCALHOST),
        )

    def _can_count(self, counter: str) -> bool:
        return self._live is not None and self._live.can_count(counter)
