"""Read the kernel's iptables rules so that a full sync can diff them against the desired rules.

This includes checking the jumps from built-in chains, such as PREROUTING, to onenth's chains. A
*dispatch chain*, such as KUBE-SERVICES, is one that matches a packet to its Service port. A large
one is split into a tree of subchains.

A *full sync* checks every chain against the kernel. A *partial sync* only handles the Services that
changed, and assumes that the kernel still has the rules that were last written.

Functions that take a ``Kernel`` raise ``ReadError`` if the rules can't be read.
"""

from __future__ import annotations

import contextlib
import re
from typing import TYPE_CHECKING

import msgspec

from agent.errors import ParseError, ReadError
from agent.modes.iptables.rules import chain_names
from agent.modes.iptables.rules.base_chains import base_jumps, misplaced_jumps
from agent.modes.iptables.rules.dispatch import ChainId
from agent.modes.iptables.sync.reject_rules import DISPATCH_CHAINS, rules_below
from agent.modes.iptables.syntax.rule_parser import canonical, equal, parse_canonical
from agent.modes.iptables.syntax.save_parser import SavedRules, stream_save
from agent.state.addresses import canonical_addresses

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from agent.modes.iptables.rules.base_chains import BaseJump
    from agent.modes.iptables.rules.ruleset import RuleSet
    from agent.modes.iptables.sync.kernel_interface import Kernel
    from agent.state.model import NodeConfig

#: Matches an iptables-save rule that sends UDP traffic to a Service's chain. Captures the
#: destination IP (absent for a node port) and the port.
_UDP_DISPATCH = re.compile(
    r"(?:-d (\S+?)(?:/32|/128)? )?-p udp .*--dport (\d+) .*-j KUBE-(?:SVC|SVL|EXT|FW)-(?!TREE-)"
)
#: These chains always have rules. If both have lost them, the whole table must have been flushed.
NEVER_EMPTY = frozenset({("nat", chain_names.POSTROUTING), ("nat", chain_names.MARK_MASQ)})


class KernelView(msgspec.Struct):
    """What the sync planner needs to know about the rules that are currently in the kernel."""

    #: The rules of each existing chain. None marks a chain that is outdated or no longer needed.
    chains: dict[ChainId, tuple[str, ...] | None]
    #: The filter table's per-Service rules, such as REJECT, keyed by dispatch chain. Rules in a
    #: subchain are listed under the root of its tree, such as KUBE-SERVICES.
    rejects: dict[str, set[str]]
    #: Built-in chains in which our jumps are missing, duplicated or out of order, mapped to the
    #: jumps that are there now.
    jumps: dict[ChainId, list[str]]
    #: In a partial sync, the shared chains that need to be diffed. None means a full sync, which
    #: diffs every chain.
    changed: set[ChainId] | None = None
    #: The UDP ``(IP, port)`` destinations in dispatch chains that are about to be rewritten or
    #: deleted. If a destination is removed, its conntrack entries become stale. The IP is "" for a
    #: node port.
    udp_destinations: set[tuple[str, int]] = set()
    #: Set if a table couldn't be dumped. All of our chains in that table then count as outdated.
    dump_error: ReadError | None = None


def read_view(kernel: Kernel, rules: RuleSet) -> KernelView:
    """Build the view for a full sync by reading the kernel and comparing it with ``rules``."""
    desired = rules.tables()
    view = KernelView({}, {}, {})
    tables: dict[str, dict[str, tuple[str, ...]]] = {}
    for table in ("filter", "nat"):
        try:
            chains = _read_table(kernel, table, desired[table])
        except ReadError as error:
            view.dump_error = error
            chains = None
        if chains is None:
            view.chains |= {(table, name): None for name in kernel.chains(table)}
            chains = _read_built_in_chains(kernel, table, rules.node)
        tables[table] = chains

    for table, chains in tables.items():
        desired[table][chain_names.CANARY] = ()
        for name, texts in chains.items():
            if name.startswith("KUBE-"):
                is_desired = name in desired[table] and texts == tuple(desired[table][name])
                view.chains[table, name] = texts if is_desired else None

    for name, texts in tables["nat"].items():
        if _is_dispatch_chain(name) and view.chains["nat", name] is None:
            matches = filter(None, map(_UDP_DISPATCH.match, map(canonical_addresses, texts)))
            view.udp_destinations.update((match[1] or "", int(match[2])) for match in matches)

    # Don't dump the whole mangle table. Our only chain there is the canary, an empty chain whose
    # disappearance reveals that another program has flushed the table.
    with contextlib.suppress(ReadError):  # the sync then rewrites it
        if read_chain(kernel, "mangle", chain_names.CANARY) == []:
            view.chains["mangle", chain_names.CANARY] = ()

    view.rejects = _rejects(tables["filter"], desired["filter"])
    view.jumps = _outdated_jumps(tables, rules.node)
    return view


def _read_table(
    kernel: Kernel, table: str, desired: Mapping[str, Sequence[str]]
) -> dict[str, tuple[str, ...]] | None:
    """Return the result of ``parse_table``, or None if this is a flushed nat table on nft."""

    def is_flushed() -> bool:
        is_nft_nat = table == "nat" and kernel.has_notifications
        return is_nft_nat and not any(read_chain(kernel, *chain) for chain in NEVER_EMPTY)

    if is_flushed():  # listing thousands of empty chains would only delay the repair
        return None
    chains = parse_table(kernel.save(table), table, desired)
    # The table is read in batches, and a flush in the meantime invalidates the earlier ones.
    return None if is_flushed() else chains


def _rejects(
    actual: Mapping[str, Sequence[str]], desired: Mapping[str, Sequence[str]]
) -> dict[str, set[str]]:
    """Return the value for ``KernelView.rejects``, given the filter table's rules by chain.

    iptables-save formats rules differently than we do. Each rule that is equivalent to a desired
    one is converted back to our format, so that the planner can compare plain strings. Parsing is
    slow, so it is skipped for the rules of correct chains, which ``parse_table`` has converted.
    """
    ours = {text for texts in desired.values() for text in texts}
    rejects = {root: set(rules_below(actual, root, ours)) for root in DISPATCH_CHAINS}
    if all(texts <= ours for texts in rejects.values()):
        return rejects

    outdated = (texts for name, texts in desired.items() if actual.get(name) != tuple(texts))
    known = {parse_canonical(text): text for texts in outdated for text in texts}
    return {
        root: {text if text in ours else known.get(parse_canonical(text), text) for text in texts}
        for root, texts in rejects.items()
    }


def read_outdated_jumps(kernel: Kernel, node: NodeConfig) -> dict[ChainId, list[str]]:
    """Return an up-to-date value for ``KernelView.jumps``, without dumping a table."""
    tables = {table: _read_built_in_chains(kernel, table, node) for table in ("filter", "nat")}
    return _outdated_jumps(tables, node)


def _outdated_jumps(
    tables: Mapping[str, Mapping[str, Sequence[str]]], node: NodeConfig
) -> dict[ChainId, list[str]]:
    outdated = {}
    for (table, source), jumps in jumps_by_chain(node).items():
        problem, present = check_jumps(jumps, tables[table].get(source, ()))
        if problem:
            outdated[table, source] = present
    return outdated


def _read_built_in_chains(
    kernel: Kernel, table: str, node: NodeConfig
) -> dict[str, tuple[str, ...]]:
    """Read the built-in chains of ``table`` that we add jumps to, one at a time."""
    sources = [source for jump_table, source in jumps_by_chain(node) if jump_table == table]
    return {source: tuple(read_chain(kernel, table, source) or ()) for source in sources}


def _is_dispatch_chain(name: str) -> bool:
    return name in {chain_names.SERVICES, chain_names.NODEPORTS} or chain_names.is_tree_chain(name)


def parse_table(
    dump: str, table: str, desired: Mapping[str, Sequence[str]], *, skip_others: bool = False
) -> dict[str, tuple[str, ...]]:
    """Map each chain in a table's dump to its rules, without ``-A CHAIN``, or raise ReadError.

    If a chain is equivalent to its entry in ``desired``, the strings from ``desired`` are returned
    instead of the iptables-save output, which saves memory. With ``skip_others``, chains that
    aren't in ``desired`` are reported as empty.
    """
    saved: SavedRules = {}
    rules = dict[str, tuple[str, ...]]()
    try:
        for name, entries in stream_save(dump, saved):
            if name in desired or not skip_others:
                printed = (*rules.get(name, ()), *entries)
                texts = desired.get(name, ())
                rules[name] = tuple(texts) if equal(texts, printed) else printed
            entries.clear()
    except ParseError as error:
        raise ReadError(f"cannot parse table {table}: {error}") from error

    if table not in saved:  # unexpected: iptables-save -t prints even nonexistent tables
        raise ReadError(f"iptables-save printed no table {table}")
    return {name: rules.get(name, ()) for name in saved[table]}


def read_chain(kernel: Kernel, table: str, chain: str) -> list[str] | None:
    """Return the rules of a chain without ``-A CHAIN``, or None if there is no such chain."""
    lines = kernel.chain(table, chain)
    return None if lines is None else [line.removeprefix(f"-A {chain}").strip() for line in lines]


def jumps_by_chain(node: NodeConfig) -> dict[ChainId, list[BaseJump]]:
    """Map each built-in chain, such as ``("nat", "OUTPUT")``, to the jumps that we add to it."""
    jumps: dict[ChainId, list[BaseJump]] = {}
    for jump in base_jumps(node):
        jumps.setdefault((jump.table, jump.source), []).append(jump)
    return jumps


def check_jumps(jumps: Sequence[BaseJump], printed: Sequence[str]) -> tuple[str | None, list[str]]:
    """Check that a built-in chain contains each of ``jumps`` exactly once, in the right order.

    ``printed`` holds the chain's rules as iptables prints them, without the ``-A CHAIN`` prefix.

    Returns the problem (``no jump``, ``jump twice``, ``jump order``, or None if there is none) and
    the jumps that were found, in a form that can be passed to ``-D CHAIN``.
    """
    actual = [parse_canonical(text) for text in printed]
    matching = [next((jump for jump in jumps if jump.is_same(rule)), None) for rule in actual]
    counts = [matching.count(jump) for jump in jumps]
    if 0 in counts:
        problem: str | None = "no jump"
    elif max(counts) > 1:
        problem = "jump twice"
    else:
        present = [canonical(jump.rule) if jump else None for jump in matching]
        problem = "jump order" if misplaced_jumps(jumps, present) else None

    # Some iptables versions omit a match when printing a rule. ``-D`` needs the complete rule, so
    # use our own text in that case.
    texts = [
        text if canonical(jump.rule) == rule else jump.rule.text()
        for text, rule, jump in zip(printed, actual, matching, strict=True)
        if jump is not None
    ]
    return problem, texts
