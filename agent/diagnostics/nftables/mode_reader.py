"""The entry point through which the diagnostic commands read nftables rules and counters."""

from __future__ import annotations

import functools
from collections import defaultdict
from typing import TYPE_CHECKING

from agent.diagnostics.nftables import reader
from agent.diagnostics.nftables.actual_rules import NftablesRules
from agent.diagnostics.nftables.counters import MovedSlots, TrackedConnections, read_table
from agent.diagnostics.nftables.services import service_table
from agent.diagnostics.reader_interface import NO_TABLES
from agent.errors import InspectionError, ParseError, ReadError
from agent.kernel.agent_socket import kube_proxy_is_running
from agent.kernel.conntrack import all_dnat
from agent.modes.nftables.kernel import program
from agent.modes.nftables.rules.chains import KUBE_PROXY_TABLE
from agent.modes.nftables.rules.table_content import DesiredTable
from agent.nft.listing import Listing
from agent.state.model import Family

if TYPE_CHECKING:
    from collections.abc import Sequence

    from agent.config.settings import Config
    from agent.diagnostics.checks.connection_stats import TableCounters
    from agent.diagnostics.nftables.rule import ListedTable
    from agent.diagnostics.reader_interface import ActualRules, Dump
    from agent.kernel.subprocess_runner import Runner
    from agent.modes.nftables.mode import NftablesMode
    from agent.state.store import DesiredState


class NftablesReader:
    """The nftables implementation of ``ModeReader``. See there for what each method can raise."""

    def __init__(self, mode: NftablesMode, _config: Config, runner: Runner) -> None:
        self.mode = mode
        self._runner = runner
        self._tracked: dict[Family, TrackedConnections] = defaultdict(TrackedConnections)
        self._moved: dict[Family, MovedSlots] = defaultdict(MovedSlots)

    def render(self, desired: DesiredState) -> str:
        """Return an ``nft --file`` script that creates the desired table from scratch."""
        table = DesiredTable(desired.node)
        table.update(desired.store)
        return f"# {desired.node.family.value}: for nft --file\n{table.full_sync_commands()}"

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
        """Parse the output of ``nft list ruleset``, with or without ``-j``.

        Returns one result per selected IP family, or an empty list if the dump isn't from nft.
        """
        if not reader.is_ruleset(dump.text):
            return []
        try:
            tables = reader.parse_ruleset(dump.text, self._runner)
        except (ParseError, ReadError) as error:
            raise dump.error(str(error), command="nft -j list ruleset") from error

        families = [dump.family] if dump.family else Family
        results = [_from_dump(dump, family, tables) for family in families]

        # Reject a dump that seems to be incomplete, as it would give misleading results.
        if "KUBE-SERVICES" in dump.text and service_table(tables) is None:
            reason = "the Services are in iptables tables, which nft cannot print in full"
            raise dump.error(reason, command="iptables-save")
        if service_table(tables) and not any(table.elements(*table.sets) for table in tables):
            reason = (
                "its sets and maps have no elements. Either it is terse output (nft -t), or the"
                " node has no Services"
            )
            raise dump.error(reason, command="nft -j list ruleset")
        return results

    def counters(self, family: Family) -> TableCounters:
        """Return per-endpoint connection counts from onenth's table.

        If the node has only kube-proxy's table, which has no per-endpoint counters, the counts come
        from conntrack entries instead.
        """
        if text := program.list_table(family, self._runner):
            return read_table(Listing(text), self._moved[family])
        text = program.list_table(family, self._runner, KUBE_PROXY_TABLE)
        entries = all_dnat(family) if text else ()
        return self._tracked[family].read(Listing(text), entries)


def _from_dump(dump: Dump, family: Family, tables: Sequence[ListedTable]) -> NftablesRules:
    """Select one IP family's tables from a dump.

    The result has a warning if any tables belong to iptables-nft, as nft can't print them in full.
    """
    ip = family.nft_name
    own = [table for table in tables if table.family in {ip, "inet"}]
    iptables = reader.iptables_tables(dump.text)
    skipped = ", ".join(
        table.name for table in own if table.family == ip and table.name in iptables
    )
    warnings = []
    if skipped:
        warnings.append(
            f"{family.value}, {dump.name}: iptables tables ({skipped}) are not checked, because"
            " nft cannot print them in full; use 'iptables-save' to dump them"
        )
    return NftablesRules(family, own, file=dump.name, warnings=warnings)
