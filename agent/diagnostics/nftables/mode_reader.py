"""The entry point through which the diagnostic commands read nftables rules and counters."""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING

from agent.diagnostics.nftables import reader
from agent.diagnostics.nftables.actual_rules import NftablesRules
from agent.diagnostics.nftables.json_parser import parse_tables
from agent.diagnostics.nftables.services import service_table
from agent.diagnostics.reader_interface import NO_TABLES
from agent.diagnostics.trace.path import HOOKS
from agent.errors import InspectionError, ParseError, ReadError
from agent.kernel.agent_socket import kube_proxy_is_running
from agent.kernel.nftables_netlink import IPTABLES_TABLES
from agent.modes.nftables.kernel import program
from agent.state.model import FAILOVER_TABLE, Family

if TYPE_CHECKING:
    from collections.abc import Sequence

    from agent.config.settings import Config
    from agent.diagnostics.nftables.rule import ListedTable
    from agent.diagnostics.reader_interface import ActualRules, Dump
    from agent.kernel.subprocess_runner import Runner
    from agent.modes.nftables.mode import NftablesMode


class NftablesReader:
    """The nftables implementation of ``ModeReader``. See there for what each method can raise."""

    def __init__(self, mode: NftablesMode, _config: Config, runner: Runner) -> None:
        self.mode = mode
        self._runner = runner

    def read(
        self, families: Sequence[Family], known: Sequence[ActualRules] = ()
    ) -> list[NftablesRules]:
        """Read each IP family's tables from the kernel.

        iptables-nft also stores its rules in nftables. Pass the iptables reader's results as
        ``known`` so that those rules aren't read a second time.
        """
        results = []
        for family in families:
            of_family = (rules.kernel_tables for rules in known if rules.family is family)
            try:
                tables, errors = reader.read_tables(
                    family, next(of_family, NO_TABLES), self._runner
                )
            except ReadError as error:
                raise InspectionError(str(error)) from error
            list_own_table = functools.partial(program.list_table, family, self._runner)
            warnings = [f"{family.value}: some rules are not checked: {text}" for text in errors]
            results.append(
                NftablesRules(
                    family,
                    tables,
                    warnings=warnings,
                    list_own_table=list_own_table,
                    kube_proxy_runs=kube_proxy_is_running(),
                )
            )
        return results

    def parse(self, dump: Dump) -> list[NftablesRules]:
        """Parse the output of ``nft -j list ruleset``.

        Returns one result per selected IP family, or an empty list for any other format. Dormant
        tables and the failover table are left out.
        """
        if not dump.is_nft_json:
            return []
        try:
            listed = parse_tables(dump.text)
        except ParseError as error:
            raise dump.error(str(error), command="nft -j list ruleset") from error
        tables = [each for each in listed if not each.is_dormant and each.name != FAILOVER_TABLE]

        # Reject a dump that seems to be incomplete, as it would give misleading results.
        has_iptables_services = any("KUBE-SERVICES" in table.chains for table in tables)
        if has_iptables_services and service_table(tables) is None:
            reason = "the Services are in iptables tables, which nft cannot print in full"
            raise dump.error(reason, command="iptables-save")
        if service_table(tables) and not any(table.elements(*table.sets) for table in tables):
            reason = (
                "its sets and maps have no elements. Either it is terse output (nft -t), or the"
                " node has no Services"
            )
            raise dump.error(reason, command="nft -j list ruleset")

        families = [dump.family] if dump.family else Family
        return [_from_dump(dump, family, tables) for family in families]


def _from_dump(dump: Dump, family: Family, tables: Sequence[ListedTable]) -> NftablesRules:
    """Select one IP family's tables from a dump.

    The result has a warning if any tables belong to iptables-nft, as nft can't print them in full.
    """
    own = [table for table in tables if table.family in {family.nft_name, "inet"}]
    iptables = [table for table in own if _belongs_to_iptables(table)]
    for table in iptables:
        table.remove_iptables_hooks()

    warnings = []
    if iptables:
        names = ", ".join(table.name for table in iptables)
        warnings.append(
            f"{family.value}, {dump.name}: iptables tables ({names}) are not checked, because"
            " nft cannot print them in full; use 'iptables-save' to dump them"
        )
    return NftablesRules(family, own, file=dump.name, warnings=warnings)


def _belongs_to_iptables(table: ListedTable) -> bool:
    """Tell iptables-nft's tables from native ones, which can have the same names."""
    if table.family == "inet" or table.name not in IPTABLES_TABLES:
        return False
    return any(chain in HOOKS for chain in table.hooks)
