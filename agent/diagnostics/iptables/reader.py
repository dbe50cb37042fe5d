"""Load a node's iptables rules for the diagnostic commands, from the kernel or from a dump.

This includes other programs' rules, since they can affect Service traffic too.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import TYPE_CHECKING

from agent.diagnostics.iptables.actual_rules import IptablesRules, LiveNode
from agent.diagnostics.iptables.tables import read_tables
from agent.diagnostics.reader_interface import NO_TABLES, KernelTables
from agent.diagnostics.trace.path import HOOKS
from agent.errors import InspectionError, ParseError
from agent.kernel import nfacct
from agent.kernel.nftables_netlink import active_tables, base_chain_names, is_dormant
from agent.kernel.sysctl import TCP_BE_LIBERAL, read_int
from agent.modes.iptables.kernel.backend_choice import Backend
from agent.modes.iptables.kernel.save_by_chain import UNREADABLE
from agent.text import pluralize

if TYPE_CHECKING:
    from agent.diagnostics.iptables.tables import Tables
    from agent.diagnostics.reader_interface import Dump
    from agent.modes.iptables.kernel.backend_choice import SavedBackends
    from agent.modes.iptables.rules.ruleset import Layout
    from agent.state.model import Family

_NAT_TABLE = re.compile(r"^\*nat$.*?^COMMIT$", re.MULTILINE | re.DOTALL)
_LOADED_MATCHES = Path("/proc/net/ip_tables_matches")


def from_kernel(saved: SavedBackends, family: Family, layout: Layout) -> IptablesRules:
    """Parse this node's iptables-save output, and add related kernel state such as table flags.

    Args:
        saved: The output of the legacy and nft backends, and which of the two is in use.
        family: An IP family for which the backend in use has output.
        layout: The ``dispatch`` setting, which determines whether the desired rules match Services
            in one flat chain or in a tree of chains.

    Raises:
        InspectionError: The rules can't be parsed.
        KernelError: The kernel's nftables tables can't be listed.
    """
    backend = saved.tool.backend
    text = saved.texts[backend, family]
    other_text = saved.texts.get((backend.other, family), "")
    try:
        tables = read_tables(text, family)
        other = read_tables(other_text, family) if "\n:KUBE-" in other_text else None
        legacy = (
            read_tables(_NAT_TABLE.sub("", other_text), family) if backend is Backend.NFT else None
        )
    except ParseError as error:
        raise InspectionError(f"cannot parse the kernel's rules: {error}") from error

    where = f"{family.value}, iptables-{backend.value}"
    liberal = read_int(TCP_BE_LIBERAL)
    is_nft = backend is Backend.NFT
    live = LiveNode(
        backend=backend.value,
        tcp_be_liberal=None if liberal is None else bool(liberal),
        can_count=_can_count,
        kernel_tables=_kernel_tables(tables, text) if is_nft else NO_TABLES,
        table_numbers=_table_numbers(family) if is_nft else {},
        other_backend=(backend.other.value, other) if other else None,
        legacy_firewall=legacy,
        dormant=tuple(name for name in tables.tables if is_nft and is_dormant(family, name)),
    )

    warnings = _other_backend_warnings(backend.other, other_text, where)
    if UNREADABLE in text:
        warnings.append(_describe_unreadable(tables, where))
    return IptablesRules(tables, where, layout=layout, warnings=warnings, live=live)


def from_dump(dump: Dump, layout: Layout) -> IptablesRules:
    """Parse the output of ``iptables-save``.

    Raises:
        InspectionError: The dump is invalid, or omits a table that iptables couldn't print.
    """
    try:
        tables = read_tables(dump.text, dump.family)
    except ParseError as error:
        raise dump.error(str(error), command="iptables-save") from error
    if tables.unreadable:
        raise InspectionError(
            f"{dump.name} is missing the table {', '.join(tables.unreadable)}: iptables-save cannot"
            " print it, because another program added rules with nft. Run this command on the node,"
            " without --from-file"
        )

    tables.is_partial = True  # the user may have dumped only one table, as with -t nat
    where = f"{tables.family.value}, {dump.name}"
    if missing := [table for table in ("nat", "filter") if table not in tables.tables]:
        where += f" (without table {' and '.join(missing)})"

    warnings = []
    if "contains incompatible base-chains" in dump.text:
        warnings.append(
            f"{dump.name} is missing chains that another program added with nft; 'nft list ruleset'"
            " shows them"
        )
    return IptablesRules(tables, where, layout=layout, warnings=warnings)


def _kernel_tables(tables: Tables, text: str) -> KernelTables:
    """Report which tables iptables-nft-save printed, and whether it omitted chains or rules."""
    names = frozenset(tables.tables)
    incomplete = frozenset[str]()
    # iptables-save skips base chains with nonstandard names and prints an "incompatible" warning.
    # Ask the kernel for such chains if we see that warning. Also ask if the "# Generated by" line
    # is missing. That means iptables-save couldn't print a table, so the text was built by
    # save_by_chain(), which never prints the warning.
    may_omit_chains = not text.startswith("# Generated by") or "incompatible" in text
    if names and may_omit_chains:
        chains = base_chain_names(tables.family)
        incomplete = frozenset(table for table, chain in chains if chain not in HOOKS)
    return KernelTables(names, incomplete, has_unreadable_rules=UNREADABLE in text)


def _table_numbers(family: Family) -> dict[str, int]:
    tables = active_tables(family)
    return {name: number for (is_inet, name), number in tables.items() if not is_inet}


def _can_count(counter: str) -> bool:
    """Return whether rules can use an nfacct counter: it exists, and ``-m nfacct`` is loaded."""
    if nfacct.read_packets(counter) is None:
        return False
    try:
        return "nfacct" in _LOADED_MATCHES.read_text("ascii").split()
    except OSError:
        return False


def _other_backend_warnings(other: Backend, text: str, where: str) -> list[str]:
    # ``other`` is the iptables backend that the proxy isn't using. Warn only about iptables-legacy
    # nat rules, because the diagnostics cover the rest: other legacy tables are included in packet
    # simulations, and iptables-nft's tables are read as ordinary nftables tables.
    rules = "".join(_NAT_TABLE.findall(text)).count("\n-A ")
    if not rules or other is Backend.NFT:
        return []
    count = pluralize(rules, "nat rule")
    return [f"{where}: iptables-{other.value} also has {count}, which are not checked"]


def _describe_unreadable(tables: Tables, where: str) -> str:
    chains = []
    for table, by_name in tables.tables.items():
        for name, chain in by_name.items():
            if any(entry.text == UNREADABLE for entry in chain.entries):
                chains.append(f"{name} in table {table}")
    return (
        f"{where}: rules that another program wrote with nft are not checked, because iptables"
        f" cannot print them (see 'nft list ruleset'). They are in {', '.join(chains)}"
    )
