"""Read the iptables rules of all programs for the commands, from the kernel or from a file."""

from __future__ import annotations

import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from agent.errors import HostError, InspectionError, ParseError, ReadError
from agent.kernel import nfacct
from agent.kernel.nftables_netlink import active_tables, base_chain_names, is_dormant
from agent.kernel.sysctl import TCP_BE_LIBERAL, read_int
from agent.modes.iptables.inspect.actual_rules import IptablesRules, LiveNode
from agent.modes.iptables.inspect.tables import read_tables
from agent.modes.iptables.kernel.backend_choice import Backend, choose, installed
from agent.modes.iptables.kernel.save_by_chain import UNREADABLE
from agent.modes.iptables.rules import chain_names
from agent.modes.iptables.syntax.dump_formats import read_attached
from agent.modes.reader_interface import NO_TABLES, KernelTables
from agent.text import counted
from agent.trace.path import HOOKS

if TYPE_CHECKING:
    from collections.abc import Sequence

    from agent.kernel.subprocess_runner import Runner
    from agent.modes.iptables.inspect.tables import Tables
    from agent.modes.iptables.kernel.backend_choice import Tool
    from agent.modes.iptables.rules.ruleset import Layout
    from agent.modes.reader_interface import Dump
    from agent.state.model import Family

_NAT_TABLE = re.compile(r"^\*nat$.*?^COMMIT$", re.MULTILINE | re.DOTALL)
#: A jump to the Services in table nat. Those in table filter have ``--ctstate``.
SERVICES_JUMP = re.compile(
    rf"\n-A (PREROUTING|OUTPUT) (?!.*--ctstate).*-j {chain_names.SERVICES}\n"
)
_LOADED_MATCHES = Path("/proc/net/ip_tables_matches")


class SavedBackends(NamedTuple):
    """The rules of both backends.

    Attributes:
        tool: the program of the backend to inspect.
        texts: output of iptables-save, by backend and IP family, if it could be read.
    """

    tool: Tool
    texts: dict[tuple[Backend, Family], str]


def save_backends(wanted: str, families: Sequence[Family], runner: Runner) -> SavedBackends:
    """Run iptables-save for both backends at the same time, and choose one of them.

    Args:
        wanted: ``legacy``, ``nft``, or ``auto`` for the backend that has the rules of Services.
        families: the IP families to read.
        runner: runs the programs.

    Raises:
        InspectionError: the chosen backend cannot be read in any family.
        HostError: its program or a privilege is missing.
    """
    tools = {backend: tool for backend, tool in installed(runner).items() if tool}
    if wanted != "auto" and Backend(wanted) not in tools:
        raise HostError(f"iptables-{wanted} is not installed; choose another backend")
    with ThreadPoolExecutor(len(tools) * len(families) or 1) as pool:
        pending = {
            (backend, family): pool.submit(tool.save, family, runner)
            for backend, tool in tools.items()
            for family in families
        }
    texts: dict[tuple[Backend, Family], str] = {}
    errors: list[ReadError] = []
    for key, future in pending.items():
        try:
            texts[key] = future.result()
        except ReadError as error:
            errors.append(error)
    backend = _choose_backend(texts, runner) if wanted == "auto" else Backend(wanted)
    if not any(backend is readable for readable, _ in texts):
        raise InspectionError(f"cannot read the kernel's rules: {errors[0]}") from errors[0]
    return SavedBackends(tools[backend], texts)


def _choose_backend(texts: dict[tuple[Backend, Family], str], runner: Runner) -> Backend:
    """Return the backend with rules of Services, or the kubelet's if both or none have some."""
    chain = f"\n:{chain_names.SERVICES} "
    with_services = {backend for (backend, _), text in texts.items() if chain in text}
    with_jumps = {backend for (backend, _), text in texts.items() if SERVICES_JUMP.search(text)}
    for backends in (with_jumps, with_services):
        if len(backends) == 1:
            return backends.pop()
    backend = choose("auto", runner).backend
    return backend if any(backend is readable for readable, _ in texts) else backend.other


def from_kernel(saved: SavedBackends, family: Family, layout: Layout) -> IptablesRules:
    """Parse the rules of a family that the chosen backend has printed.

    Raises:
        InspectionError: the rules cannot be parsed.
        KernelError: the kernel's tables of nftables cannot be listed.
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
    """Parse the output of ``iptables-save``, ``iptables -S`` or ``iptables -L -n -v``.

    Raises:
        InspectionError: the text is something else, or it lacks a table that iptables cannot print.
    """
    try:
        tables = read_tables(read_attached(dump.text), dump.family)
    except ParseError as error:
        raise dump.error(str(error), command="iptables-save") from error
    if tables.unreadable:
        raise InspectionError(
            f"{dump.name} lacks the table {', '.join(tables.unreadable)}: iptables-save cannot"
            " print it, because another program added rules with nft. Run this command on the node,"
            " without --from-file"
        )
    tables.is_partial = True  # iptables-save -t nat prints only one table
    where = f"{tables.family.value}, {dump.name}"
    if missing := [table for table in ("nat", "filter") if table not in tables.tables]:
        where += f" (without table {' and '.join(missing)})"
    warnings = []
    if "contains incompatible base-chains" in dump.text:
        warnings.append(
            f"{dump.name} lacks chains that another program added with nft; 'nft list ruleset'"
            " shows them"
        )
    return IptablesRules(tables, where, layout=layout, warnings=warnings)


def _kernel_tables(tables: Tables, text: str) -> KernelTables:
    """Return the tables of nftables that iptables-nft-save has printed as this text."""
    names = frozenset(tables.tables)
    incomplete = frozenset[str]()
    # iptables-save omits base chains with other names than those of iptables, and says so.
    if names and (not text.startswith("# Generated by") or "incompatible" in text):
        chains = base_chain_names(tables.family)
        incomplete = frozenset(table for table, chain in chains if chain not in HOOKS)
    return KernelTables(names, incomplete, has_unreadable_rules=UNREADABLE in text)


def _table_numbers(family: Family) -> dict[str, int]:
    tables = active_tables(family)
    return {name: number for (is_inet, name), number in tables.items() if not is_inet}


def _can_count(counter: str) -> bool:
    """Return whether rules can use a counter, which the agent creates when it starts."""
    if nfacct.read_packets(counter) is None:
        return False
    try:
        return "nfacct" in _LOADED_MATCHES.read_text("ascii").split()
    except OSError:
        return False


def _other_backend_warnings(other: Backend, text: str, where: str) -> list[str]:
    rules = "".join(_NAT_TABLE.findall(text)).count("\n-A ")  # the tracer passes other tables
    if not rules or other is Backend.NFT:  # nftables mode reads these tables for the tracer
        return []
    count = counted(rules, "nat rule")
    return [f"{where}: iptables-{other.value} also has {count}, which are not checked"]


def _describe_unreadable(tables: Tables, where: str) -> str:
    chains = []
    for table, by_name in tables.tables.items():
        for name, chain in by_name.items():
            if any(entry.text == UNREADABLE for entry in chain.entries):
                chains.append(f"{name} in table {table}")
    return (
        f"{where}: rules that another program wrote with nft are not checked, because iptables"
        f" cannot show them; 'nft list ruleset' shows them. They are in {', '.join(chains)}"
    )
