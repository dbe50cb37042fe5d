"""nftables mode behind the interface ``ModeReader``."""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING

from agent.errors import InspectionError, ParseError, ReadError
from agent.kernel.agent_socket import kube_proxy_is_running
from agent.kernel.nftables_netlink import active_tables, has_table
from agent.kernel.sysctl import routes_localnet
from agent.modes.nftables.inspect.actual_rules import NftablesRules
from agent.modes.nftables.inspect.services import service_table
from agent.modes.nftables.kernel import calico, program, reader
from agent.modes.nftables.mode import NftablesMode
from agent.modes.nftables.rules.chains import GUARD_TABLE, TABLE
from agent.modes.nftables.rules.table_content import DesiredTable
from agent.modes.reader_interface import NO_TABLES
from agent.nft.runner import NftRunner, is_installed
from agent.state.model import Family, Proxy
from agent.sync.takeover import Leftover, LeftoverList

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from agent.config.settings import Config
    from agent.kernel.subprocess_runner import Runner
    from agent.modes.reader_interface import ActualRules, Dump
    from agent.nft.rule import ListedTable
    from agent.state.store import DesiredState
    from agent.sync.takeover import Removed


class NftablesReader:
    """Reads the tables of nftables for the commands."""

    def __init__(self, config: Config, runner: Runner) -> None:
        self.mode = NftablesMode(config, runner)
        self._runner = runner

    def versions(self) -> dict[str, str | None]:
        """Return the version of nft."""
        return {"nft": NftRunner(self._runner).version() if is_installed() else None}

    def render(self, desired: DesiredState) -> str:
        """Return the input for ``nft --file``."""
        table = DesiredTable(desired.node)
        table.update(desired.store)
        return f"# {desired.node.family.value}: for nft --file\n{table.everything()}"

    def proxies(self, families: Sequence[Family]) -> set[Proxy]:
        """Return the proxies whose table exists. A dormant table of onenth does not count."""
        proxies = set()
        if any((False, TABLE) in active_tables(family) for family in families):
            proxies.add(Proxy.ONENTH)
        if any(map(calico.has_kube_proxy_table, families)):
            proxies.add(Proxy.KUBE_PROXY)
        return proxies

    def read(
        self, families: Sequence[Family], known: Sequence[ActualRules] = ()
    ) -> list[NftablesRules]:
        """Read all tables with nft, except those that iptables-save has printed."""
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
            warnings = [f"{family.value}: rules are not checked: {text}" for text in errors]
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
        """Parse the output of ``nft list ruleset``, with or without ``-j``."""
        if not reader.is_ruleset(dump.text):
            return []
        try:
            tables = reader.parse_ruleset(dump.text, self._runner)
        except (ParseError, ReadError) as error:
            raise dump.error(str(error), command="nft -j list ruleset") from error
        families = [dump.family] if dump.family else Family
        results = [_from_dump(dump, family, tables) for family in families]
        if "KUBE-SERVICES" in dump.text and service_table(tables) is None:
            reason = "the Services are in tables of iptables, which nft prints incompletely"
            raise dump.error(reason, command="iptables-save")
        if service_table(tables) and not any(table.elements(*table.sets) for table in tables):
            reason = (
                "its sets and maps have no elements. Either it is terse output (nft -t), or the"
                " node has no Services"
            )
            raise dump.error(reason, command="nft -j list ruleset")
        return results

    def cleanup(self, *, backend: str | None, dry_run: bool) -> list[Removed]:
        """Delete onenth's tables, unless only a backend of iptables is meant."""
        if backend is not None:
            return []
        results = []
        for family in Family:
            tables = LeftoverList(functools.partial(self._removable_tables, family))
            removed = tables.clean(family.value, dry_run=dry_run)
            writes_guard = dry_run and family is Family.V4 and has_table(family, TABLE)
            has_guard = writes_guard or has_table(family, GUARD_TABLE)
            if not removed.problems and has_guard and routes_localnet():
                removed = removed._replace(kept_guard=f"nftables table ip {GUARD_TABLE}")
            results.append(removed)
        return results

    def _removable_tables(self, family: Family) -> Iterator[Leftover]:
        yield from self.mode.leftovers(family, {Proxy.ONENTH})
        if has_table(family, GUARD_TABLE) and not routes_localnet():
            remove = functools.partial(self.mode.delete_table, family, GUARD_TABLE)
            yield Leftover(f"nftables table ip {GUARD_TABLE}", remove)


def _from_dump(dump: Dump, family: Family, tables: Sequence[ListedTable]) -> NftablesRules:
    """Return the rules for one family of all tables in a file."""
    ip = family.nft_name
    own = [table for table in tables if table.family in {ip, "inet"}]
    iptables = reader.iptables_tables(dump.text)
    skipped = ", ".join(
        table.name for table in own if table.family == ip and table.name in iptables
    )
    warnings = []
    if skipped:
        warnings.append(
            f"{family.value}, {dump.name}: tables of iptables ({skipped}) are not checked, because"
            " nft prints them incompletely; 'iptables-save' prints them"
        )
    return NftablesRules(family, own, file=dump.name, warnings=warnings)
