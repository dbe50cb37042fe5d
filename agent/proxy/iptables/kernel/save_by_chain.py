"""Dump a selection of chains, or a table that ``iptables-nft-save`` refuses to print.

If another program adds a single native nftables rule that iptables can't represent, iptables-nft
refuses to dump the whole table. Listing chains individually with ``-S`` fails only for the chain
that contains the rule, and we can still read that chain's jump targets over netlink.
``iptables-restore`` accepts ``-S`` commands as input, so one process can list many chains.
"""

import itertools
import re
from collections.abc import Collection, Iterable, Sequence

from agent.addresses import Family
from agent.errors import ReadError
from agent.linux.nftables_netlink import HOOKS, IPTABLES_TABLES, chain_names, existing_chains, jumps
from agent.linux.subprocess_runner import Runner, ToolResult, stderr_excerpt
from agent.linux.tool_failures import is_transient_failure
from agent.proxy.iptables.rules.base_chains import JUMPS, KUBELET_JUMPS
from agent.proxy.iptables.syntax.rule import comment
from agent.proxy.iptables.syntax.tokenizer import quote

#: The placeholder for a rule that iptables can't print. It has no target, so it is a no-op.
UNREADABLE = comment("native nft rule that iptables cannot show")
_INCOMPATIBLE_CHAIN = "is incompatible, use 'nft' tool"
#: With this error, iptables 1.8.9 has already printed the chain up to the offending rule.
_INCOMPATIBLE_RULE = "Parsing nftables rule failed"
#: Matches the error for a chain that iptables can't find, because the chain was just deleted or is
#: another program's native nftables base chain. iptables 1.8.10 sometimes prints only "line N
#: failed" instead, for example if the chain is the first in its input.
_NO_CHAIN = re.compile(r"line \d+ failed$|No chain/target/match by that name", re.MULTILINE)
#: Maximum chains per transaction, which starts over whenever another program commits. Reading this
#: many takes about 10 ms.
_MAX_CHAINS_PER_TRANSACTION = 200
#: Starting a process costs as much as reading 40 chains, but each one has to finish in time.
_MAX_CHAINS_PER_PROCESS = 1000
#: Chain names that can be passed to ``-S``: up to 28 printable ASCII characters, not starting with
#: ``-`` or ``!``. A name with a backslash is excluded because it may not be the chain's real name:
#: when we read names over netlink, invalid UTF-8 is replaced with backslash escapes.
_LISTABLE = re.compile(r"(?![-!])[ -\[\]-~]{1,28}")
_CHAIN = re.compile(r"^(?=-[NP] )", re.MULTILINE)
#: The text of onenth's jump rules, keyed by (table, built-in chain, target). Used to reconstruct a
#: rule that we read over netlink, where we decode only its target.
_JUMPS = {(jump.table, jump.source, jump.target): jump.rule for jump in (*JUMPS, *KUBELET_JUMPS)}


def is_incompatible(result: ToolResult) -> bool:
    """Return whether iptables-nft refused to print a table or chain with native nftables rules."""
    return any(text in result.err for text in (_INCOMPATIBLE_CHAIN, _INCOMPATIBLE_RULE)) or (
        _INCOMPATIBLE_CHAIN in result.out
    )


def save_by_chain(
    restore: Sequence[str],
    family: Family,
    runner: Runner,
    *,
    table: str | None = None,
    timeout: float,
) -> str:
    """Dump ``table``, or by default all iptables tables that have chains, with ``save_chains``."""
    tables = {name: chain_names(family, name) for name in ((table,) if table else IPTABLES_TABLES)}
    return "".join(
        save_chains(restore, family, runner, table=name, names=chains, timeout=timeout)
        for name, chains in tables.items()
        if chains
    )


def save_chains(
    restore: Sequence[str],
    family: Family,
    runner: Runner,
    *,
    table: str,
    names: Collection[str],
    timeout: float,
) -> str:
    """Return a dump in ``iptables-save`` format, built by listing each chain separately.

    Chains that iptables can't list are approximated by ``read_incompatible_chain``.

    Args:
        restore: The argv prefix that runs ``iptables-restore`` for ``family``.
        family: The IP family to dump.
        runner: Runs the command.
        table: The table that has the chains.
        names: The chains to list. Those that don't exist are left out.
        timeout: The time limit for each process, in seconds.

    Raises:
        KernelError: A netlink request failed, or the command couldn't start or timed out.
        ReadError: The command failed for a reason other than an incompatible or missing chain.
    """
    lines = [f"*{table}\n"]
    remaining = sorted(chain for chain in names if _LISTABLE.fullmatch(chain))
    unlistable = sorted(chain for chain in names if not _LISTABLE.fullmatch(chain))

    # iptables-restore exits at the first chain that it can't list. Set that chain aside, and resume
    # with the next one.
    while remaining:
        batch = remaining[:_MAX_CHAINS_PER_PROCESS]
        parts = itertools.batched(batch, _MAX_CHAINS_PER_TRANSACTION, strict=False)
        text = "".join(listing_input(table, part) for part in parts)
        result = runner.run([*restore, "--noflush"], stdin=text, timeout=timeout)
        chains = _CHAIN.split(result.out)[1:]
        if _INCOMPATIBLE_RULE in result.err:
            chains.pop()  # only partially printed
        lines += [_to_save_format(chain) for chain in chains]
        remaining = remaining[len(chains) :]
        is_complete = len(chains) == len(batch)
        is_unlistable = is_incompatible(result) or _NO_CHAIN.search(result.err)
        if (result.status or not is_complete) and not is_unlistable:
            reason = stderr_excerpt(result.err) or f"incomplete output, exit status {result.status}"
            raise ReadError(
                f"cannot list the chains of table {table}: {reason}",
                is_transient=is_transient_failure(result.status, result.err),
            )
        if not is_complete:
            unlistable.append(remaining.pop(0))
            if not existing_chains(family, table, unlistable[-1:]):
                # The whole table may have just been deleted. Don't start a process for each chain.
                remaining = sorted(existing_chains(family, table, remaining))

    lines += [_save_unlistable_chain(family, table, chain) for chain in unlistable]
    return "".join([*lines, "COMMIT\n"])


def listing_input(table: str, chains: Iterable[str]) -> str:
    """Return the input that makes ``iptables-restore --noflush`` list these chains."""
    commands = "".join(f"-S {quote(chain)}\n" for chain in chains)
    return f"*{table}\n{commands}COMMIT\n"


def listing_as_dump(table: str, listing: str) -> str:
    """Convert the output for ``listing_input`` to ``iptables-save`` format."""
    chains = (_to_save_format(chain) for chain in _CHAIN.split(listing)[1:])
    return f"*{table}\n{''.join(chains)}COMMIT\n"


def _to_save_format(chain: str) -> str:
    """Convert one chain's ``iptables -S`` output to ``iptables-save`` format."""
    head, _, rules = chain.partition("\n")
    name, policy = head.split()[1:3] if head.startswith("-P ") else (head.removeprefix("-N "), "-")
    return f":{name} {policy} [0:0]\n{rules}"


def _save_unlistable_chain(family: Family, table: str, chain: str) -> str:
    """Approximate an unlistable chain in ``iptables-save`` format, or return "" if it's missing."""
    rules = read_incompatible_chain(family, table, chain)
    if rules is None:
        return ""
    # A lone native rule that jumps would otherwise pass for onenth's unconditional jump.
    if chain not in HOOKS and UNREADABLE not in rules:
        rules.append(UNREADABLE)
    policy = "ACCEPT" if chain in HOOKS else "-"
    return f":{chain} {policy} [0:0]\n" + "".join(f"-A {chain} {rule}\n" for rule in rules)


def read_incompatible_chain(family: Family, table: str, chain: str) -> list[str] | None:
    """Approximate a chain that iptables can't list by reading its jump targets over netlink.

    Match conditions aren't read, so a jump is shown as just ``-j TARGET``. If onenth normally
    writes a jump from this built-in chain to that target, the rule is assumed to be onenth's and is
    shown in full. Further jumps to the same target, and rules that aren't jumps, become the
    ``UNREADABLE`` placeholder.

    Returns:
        The rules without ``-A CHAIN``, or None if the chain doesn't exist.

    Raises:
        KernelError: A netlink request failed.
    """
    targets = jumps(family, table, chain)
    if targets is None:
        return None
    rules = []
    for number, target in enumerate(targets):
        text = UNREADABLE
        if target and target not in targets[:number]:
            text = _JUMPS.get((table, chain, target), f"-j {target}")
        rules.append(text)
    return rules
