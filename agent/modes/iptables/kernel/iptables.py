"""Read and write one IP family's tables by running the chosen iptables backend (legacy or nft).

All rules are written with ``iptables-restore --noflush``, which atomically replaces the chains
declared in its input and leaves the others alone, so no packet sees a half-applied change. Each
table is a separate transaction, though: if one table is rejected, earlier tables stay updated.

On legacy, all writers share the lock ``/run/xtables.lock``, which a container must mount from the
host. nft needs no lock, because the kernel detects conflicting writes and iptables retries.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import math
from typing import TYPE_CHECKING

from agent.errors import (
    HostError,
    ParseError,
    ReadError,
    RestoreError,
    RestoreErrorKind,
    as_read_error,
    as_restore_error,
)
from agent.kernel import nftables_netlink
from agent.kernel.nftables_netlink import HOOKS
from agent.kernel.subprocess_runner import is_transient, stderr_excerpt
from agent.kernel.table_monitor import TableWatch
from agent.modes.iptables.kernel import restore_errors
from agent.modes.iptables.kernel.backend_choice import Backend, Tool, declared_chains
from agent.modes.iptables.kernel.legacy_monitor import LegacyMonitor, read_size
from agent.modes.iptables.kernel.save_by_chain import (
    UNREADABLE,
    is_incompatible,
    read_incompatible_chain,
    save_chains,
)
from agent.modes.iptables.rules.base_chains import CANARY_TABLES, JUMPS, KUBELET_JUMPS
from agent.modes.iptables.rules.chain_names import PROBE_CHAIN
from agent.modes.iptables.sync.kernel_interface import TableUpdate
from agent.modes.iptables.syntax.save_parser import logical_lines
from agent.state.model import Family
from agent.sync.foreign_changes import ForeignChanges
from agent.sync.size_limit import BATCH_CHARS

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Sequence

    from agent.kernel.subprocess_runner import Runner, ToolResult
    from agent.kernel.table_monitor import TableMonitor

#: Timeout for one iptables command in seconds, including the wait for the xtables lock. A
#: transaction normally takes about two seconds.
TIMEOUT = 120.0
#: A read gets a shorter timeout, because a sync can do without it and a repair may be waiting. On
#: nft, it applies to each batch of chains.
_DUMP_TIMEOUTS = {Backend.NFT: 10.0, Backend.LEGACY: 30.0}
#: Characters per transaction. On nft, iptables-restore searches a list of all the chains in its
#: input for every rule, so large transactions are slow. Many small ones are slow too, because every
#: commit makes the kernel revalidate all other chains. On legacy, every commit copies the whole
#: table, so a single transaction is fastest.
BATCH_SIZES = {Backend.NFT: BATCH_CHARS, Backend.LEGACY: math.inf}
#: Without this match, most Services would be quarantined on a node that looks healthy.
_LOAD_BALANCING_RULE = "-m statistic --mode random --probability 0.5 -j RETURN"
#: How the names of the chains that we write to begin. The others belong to other programs.
_CHAIN_PREFIXES = ("KUBE-", *HOOKS)
#: A legacy table of more than this many bytes is too slow to rewrite just for a probe.
_LARGE_LEGACY_TABLE_BYTES = 1 << 20
#: What iptables-legacy prints for a rule whose extension isn't installed, such as geoip.
_NO_LIBRARY = "Can't find library for"
_NO_CHAIN = "No chain/target/match by that name"
#: What iptables prints when it fails with errno 0. The message can be misleading: iptables-nft
#: 1.8.10 sometimes prints it when the requested chain simply doesn't exist.
_ERRNO_ZERO_MESSAGE = "Incompatible with this kernel"


@dataclasses.dataclass(frozen=True)
class IptablesFeatures:
    """What iptables supports on this node, as detected at startup."""

    families: tuple[Family, ...]  # IP families that work
    missing: dict[Family, str]  # why each remaining family doesn't work
    #: The nfacct counters that rules can reference, as (IP family, counter name).
    counters: frozenset[tuple[Family, str]]
    uncounted: dict[tuple[Family, str], str]  # why each remaining counter can't be referenced


class Iptables:
    """Reads and writes the rules of one backend and IP family.

    Implements the ``Kernel`` protocol from ``agent.modes.iptables.sync.kernel_interface``. Methods
    that query the kernel raise ReadError on failure.
    """

    def __init__(
        self,
        tool: Tool,
        family: Family,
        *,
        runner: Runner,
        lock_wait: int = 5,  # seconds to wait for the xtables lock (legacy only)
        timeout: float = TIMEOUT,
        monitor: TableMonitor | None = None,  # None disables monitoring, on either backend
    ) -> None:
        self.tool = tool
        self.family = family
        self._runner = runner
        self._wait_args = ("-w", str(lock_wait))
        self._timeout = timeout
        self._dump_timeout = min(timeout, _DUMP_TIMEOUTS[tool.backend])
        self._watch: TableWatch | LegacyMonitor | None = None
        if monitor and tool.backend is Backend.NFT:
            self._watch = TableWatch(monitor, family, CANARY_TABLES, chain_prefixes=_CHAIN_PREFIXES)
        elif monitor:
            self._watch = LegacyMonitor(functools.partial(read_size, family))

    @property
    def has_notifications(self) -> bool:
        """Whether ``take_changes`` reports every change, or else says that it is incomplete."""
        return isinstance(self._watch, TableWatch)

    def take_changes(self) -> ForeignChanges:
        """Return what other programs are known to have touched since the last call."""
        return self._watch.take_changes() if self._watch else ForeignChanges()

    def restore(self, text: str) -> None:
        """Apply ``text`` with ``iptables-restore --noflush``.

        Raises:
            RestoreError: The command failed. Tables that precede the rejected one in ``text`` have
                already been updated.
        """
        with self._writing(text):
            self._restore_or_raise(text, action="restoring a transaction")

    def check_rules(self, rules: Sequence[str]) -> None:
        """Raise RestoreError unless the nat table would accept a chain with these rules.

        A large legacy table only gets ``iptables-restore --test``. That reveals a broken iptables
        installation, but doesn't consult the kernel.
        """
        legacy = read_size(self.family, "nat") if self.tool.backend is Backend.LEGACY else None
        options = ["--test"] if legacy and legacy.size > _LARGE_LEGACY_TABLE_BYTES else []
        action = "testing the rules of a sample Service"
        self._restore_or_raise(_probe_input("nat", rules), *options, action=action)

    def _writing(self, text: str) -> contextlib.AbstractContextManager[None]:
        """Return a context in which writing ``text`` isn't reported as another program's change."""
        if isinstance(self._watch, TableWatch):
            return self._watch.writing(text.count("\n"), transactions=text.count("\nCOMMIT"))
        return self._watch.writing() if self._watch else contextlib.nullcontext()

    def _restore_or_raise(self, text: str, *options: str, action: str) -> None:
        result = self._run_restore(text, *options)
        if isinstance(self._watch, TableWatch):
            self._watch.identify_writer(result.pid)
        if result.status == 0:
            return

        kind, line = restore_errors.parse(result.status, result.err, text)
        table = restore_errors.rejected_table(kind, line, text)
        if table and self.tool.backend is Backend.LEGACY and not self._can_write(table):
            kind = RestoreErrorKind.BUSY
        message = self._failure_message(action, result)
        raise RestoreError(message, kind, line=line, stderr=stderr_excerpt(result.err))

    @as_read_error()
    def save(self, table: str) -> str:
        """Return at least the built-in and ``KUBE-*`` chains, in ``iptables-save`` format.

        On nft, the chains are listed in batches. iptables-nft-save starts over whenever another
        program commits a change, so on a busy node it may never finish. A batch only needs a
        fraction of a second between two commits.
        """
        if self.tool.backend is Backend.NFT:
            names = nftables_netlink.chain_names(self.family, table)
            return self._list(table, [name for name in names if name.startswith(_CHAIN_PREFIXES)])
        return self.tool.save(self.family, self._runner, table=table, timeout=self._dump_timeout)

    @as_read_error()
    def save_chains(self, table: str, chains: Collection[str]) -> str:
        """Like ``save``, but leave out the chains other than ``chains`` if that is faster."""
        if self.tool.backend is Backend.LEGACY:
            return self.save(table)
        return self._list(table, chains)

    def _list(self, table: str, chains: Collection[str]) -> str:
        return save_chains(
            self.tool.command(self.family, "-restore"),
            self.family,
            self._runner,
            table=table,
            names=chains,
            timeout=self._dump_timeout,
        )

    @as_read_error()
    def save_all(self) -> str:
        """Return the ``iptables-save`` output for all existing tables."""
        return self.tool.save(self.family, self._runner, timeout=self._timeout)

    @as_read_error()
    def chains(self, table: str) -> set[str]:
        """Return the names of a table's chains, avoiding a slow rule dump where possible."""
        names = self.tool.chains(self.family, [table], self._runner)
        if not names and self.tool.backend is Backend.LEGACY:
            # The table may exist after all, because only root can list the legacy tables.
            return declared_chains(self.save(table))
        return names

    @as_read_error()
    def is_dormant(self, table: str) -> bool:
        """Return whether the nftables ``dormant`` flag disables a table. Always False on legacy."""
        return self.tool.backend is Backend.NFT and nftables_netlink.is_dormant(self.family, table)

    @as_read_error()
    def wake(self, table: str) -> None:
        """Clear a table's ``dormant`` flag so that its rules apply again, or raise ReadError."""
        nftables_netlink.activate_table(self.family, table)

    @as_read_error()
    def chain(self, table: str, chain: str) -> list[str] | None:
        """Return the chain's rules as ``-A CHAIN ...`` lines, or None if it doesn't exist.

        If iptables can't print a rule, such as a native nftables rule or one whose extension isn't
        installed, the chain is approximated. So is a built-in chain that fails to list for another
        reason, because we only need to know whether it has our jumps.
        """
        try:
            return self.list_chain(table, chain)
        except ReadError as error:
            if chain not in HOOKS or (self.tool.backend is Backend.LEGACY and is_transient(error)):
                raise
        return self._approximate(table, chain)

    @as_read_error()
    def list_chain(self, table: str, chain: str) -> list[str] | None:
        """Like ``chain``, but raise ReadError if iptables fails for a reason other than a rule."""
        argv = [*self.tool.command(self.family), *self._wait_args, "-t", table, "-S", chain]
        result = self._runner.run(argv, timeout=self._dump_timeout)
        if result.status == 0:
            # The output starts with a comment if the built-in chain was created by the nft command
            # with a nonstandard priority.
            try:
                lines = [line for _, line in logical_lines(result.out) if not line.startswith("#")]
            except ParseError as error:
                raise ReadError(f"cannot parse chain {chain} of table {table}: {error}") from error
            head, *rules = lines or [""]
            if head.split()[:2] not in (["-P", chain], ["-N", chain]):
                raise ReadError(
                    f"unexpected output when listing chain {chain} of table {table}: {head[:80]!r}"
                )
            return [line for line in rules if line.startswith("-A ")]

        if _NO_CHAIN in result.err:
            return None
        may_be_missing = self.tool.backend is Backend.NFT and _ERRNO_ZERO_MESSAGE in result.err
        if is_incompatible(result) or may_be_missing or _NO_LIBRARY in result.err:
            return self._approximate(table, chain)
        raise ReadError(self._failure_message(f"listing chain {chain} of table {table}", result))

    def _approximate(self, table: str, chain: str) -> list[str] | None:
        """Return a placeholder and those of our jumps that a chain has, without listing it."""
        if self.tool.backend is Backend.NFT:
            return read_incompatible_chain(self.family, table, chain)

        # ``-C`` doesn't decode the other rules. It can't show the order, so assume the right one.
        rules = [UNREADABLE]
        for jump in reversed(JUMPS + KUBELET_JUMPS):
            if (jump.table, jump.source) == (table, chain):
                text = TableUpdate(table, lines=[f"-C {chain} {jump.rule.text()}"]).text()
                try:
                    self._restore_or_raise(text, action=f"checking chain {chain} of table {table}")
                except RestoreError as error:
                    if (error.kind, error.line) != (RestoreErrorKind.INPUT, 2):
                        raise ReadError(str(error)) from error
                else:
                    rules.append(jump.rule.text())
        return [f"-A {chain} {rule}" for rule in rules]

    def _can_write(self, table: str) -> bool:
        """Return whether the kernel accepts a no-op update of the table.

        Legacy doesn't say why the kernel rejected a table. If even a no-op fails, the cause isn't
        our rules but something else, such as a memory shortage.
        """
        unchanged = f"*{table}\n:{PROBE_CHAIN} - [0:0]\n-X {PROBE_CHAIN}\nCOMMIT\n"
        return self._run_restore(unchanged).status == 0

    def _run_restore(self, text: str, *options: str) -> ToolResult:
        argv = [
            *self.tool.command(self.family, "-restore"),
            "--noflush",
            "--counters",
            *options,
            *self._wait_args,
        ]
        with as_restore_error():
            return self._runner.run(argv, stdin=text, timeout=self._timeout)

    def _failure_message(self, action: str, result: ToolResult) -> str:
        name = f"{self.tool.command(self.family)[1]} ({self.tool.backend.value})"
        reason = " ".join(stderr_excerpt(restore_errors.deduplicate_errors(result.err)).split())
        reason = reason or "no error message"
        advice = restore_errors.advice(result.status, result.err)
        remedy = f"; {advice}" if advice else ""
        return f"{action} with {name} failed with exit status {result.status}: {reason}{remedy}"


def probe(tool: Tool, *, runner: Runner, counters: Iterable[str] = ()) -> IptablesFeatures:
    """Detect which IP families work, and which nfacct ``counters`` their rules can reference.

    The counters must already exist.

    Raises:
        HostError: Neither family works, for example because a privilege is missing.
        ReadError: A transient error prevented the check.
    """
    missing: dict[Family, str] = {}
    errors: dict[tuple[Family, str], RestoreError | None] = {}
    names = tuple(counters)
    for family in Family:
        iptables = Iptables(tool, family, runner=runner)
        try:
            iptables.list_chain("nat", "POSTROUTING")
        except ReadError as error:
            if is_transient(error):
                raise
            missing[family] = str(error)
            continue
        failure = _rule_error(iptables, _LOAD_BALANCING_RULE)
        if failure and failure.kind is RestoreErrorKind.INPUT:
            missing[family] = f"the kernel rejected '{_LOAD_BALANCING_RULE}': {failure}"
            continue
        for name in names:
            rule = f"-m nfacct --nfacct-name {name} -j RETURN"
            errors[family, name] = _rule_error(iptables, rule)

    if len(missing) == len(Family):
        raise HostError(
            f"the {tool.backend.value} backend does not work for IPv4 or IPv6: "
            + "; ".join(missing.values())
            + ". If the kernel does not support it, set iptables.backend to"
            f" {tool.backend.other.value}"
        )
    return IptablesFeatures(
        families=tuple(family for family in Family if family not in missing),
        missing=missing,
        counters=frozenset(counter for counter, error in errors.items() if not error),
        uncounted={counter: str(error) for counter, error in errors.items() if error},
    )


def _rule_error(iptables: Iptables, rule: str) -> RestoreError | None:
    """Return the error from adding a rule, or None if that works.

    This briefly adds the rule, because ``iptables-restore --test`` doesn't consult the kernel.
    It uses the filter table, since rewriting a large legacy nat table can take several seconds.
    """
    try:
        iptables.restore(_probe_input("filter", [rule]))
    except RestoreError as error:
        if is_transient(error):
            raise ReadError(str(error)) from error
        return error
    return None


def _probe_input(table: str, rules: Sequence[str]) -> str:
    """Return the input that adds ``rules`` to a chain that sees no packets, and then deletes it."""
    cleanup = TableUpdate(table)
    cleanup.delete(PROBE_CHAIN)
    return TableUpdate(table, {PROBE_CHAIN: rules}).text() + cleanup.text()
