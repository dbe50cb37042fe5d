"""Read and write one IP family's tables by running the chosen iptables backend (legacy or nft).

All rules are written with ``iptables-restore --noflush``, which atomically replaces the chains
declared in its input and leaves the others alone, so no packet sees a half-applied change.

On legacy, all writers share the lock ``/run/xtables.lock``, which a container must mount from the
host. nft needs no lock, because the kernel detects conflicting writes and iptables retries.
"""

import dataclasses
import math
import re
import time
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence

from agent.addresses import Family
from agent.errors import (
    HostError,
    KernelError,
    ParseError,
    PrivilegeError,
    ReadError,
    RestoreError,
    RestoreErrorKind,
)
from agent.linux import nftables_netlink
from agent.linux.nftables_netlink import HOOKS
from agent.linux.ruleset import RulesetPoller
from agent.linux.subprocess_runner import Runner, ToolResult, run_transaction, stderr_excerpt
from agent.linux.tool_failures import is_transient_failure
from agent.proxy.iptables.kernel import restore_errors
from agent.proxy.iptables.kernel.backend_choice import Backend, Tool, declared_chains
from agent.proxy.iptables.kernel.legacy_size import read_size
from agent.proxy.iptables.kernel.save_by_chain import (
    UNREADABLE,
    is_incompatible,
    listing_as_dump,
    listing_input,
    read_incompatible_chain,
    save_chains,
)
from agent.proxy.iptables.kernel.xtables_lock import WITHOUT_LOCK, xtables_lock
from agent.proxy.iptables.rules.base_chains import JUMPS, KUBELET_JUMPS
from agent.proxy.iptables.rules.chain_names import DRY_RUN_CHAIN
from agent.proxy.iptables.sync.kernel_interface import TableUpdate
from agent.proxy.iptables.syntax.save_parser import logical_lines, parse_save
from agent.text import truncate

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
BATCH_CHARS = 1_000_000
#: iptables-nft also starts over whenever another program commits, so for this many seconds after
#: that, transactions are short enough to fit between two commits.
_BUSY_SECONDS = 1.0
_BUSY_BATCH_CHARS = 250_000
#: Without this match, most Services would be quarantined on a node that looks healthy.
_LOAD_BALANCING_RULE = "-m statistic --mode random --probability 0.5 -j RETURN"
_COLLISION_ADVICE = (
    "another program changed the table at the same time: make sure that it shares /run/xtables.lock"
)
#: How much of a rejected line to quote in an error message.
_MAX_QUOTED_CHARS = 300
#: What iptables-legacy prints for a rule whose extension isn't installed, such as geoip.
_NO_LIBRARY = "Can't find library for"
_NO_CHAIN = "No chain/target/match by that name"
#: What iptables prints when it fails with errno 0. The message can be misleading: iptables-nft
#: 1.8.10 sometimes prints it when the requested chain simply doesn't exist.
_ERRNO_ZERO_MESSAGE = "Incompatible with this kernel"
#: Captures a chain's name in a dump, once for each of its rules and once for each jump to it.
_CHAIN_USE = re.compile(r"(?:\n-A| -j) (KUBE-\S+)")


class _CollisionError(RestoreError):
    """A write to a legacy table failed for no stated reason, and the table has changed."""


@dataclasses.dataclass(frozen=True)
class IptablesFeatures:
    """What iptables supports on this node, as detected at startup."""

    missing: dict[Family, str]  # the IP families that don't work, each with the reason
    #: The nfacct counters that rules can reference, as (IP family, counter name).
    counters: frozenset[tuple[Family, str]]
    uncounted: dict[tuple[Family, str], str]  # why each remaining counter can't be referenced


class Iptables:
    """Reads and writes the rules of one backend and IP family.

    Implements the ``Kernel`` protocol from ``agent.proxy.iptables.sync.kernel_interface``. Methods
    that query the kernel raise KernelError on failure.
    """

    def __init__(
        self,
        tool: Tool,
        family: Family,
        *,
        runner: Runner,
        lock_wait: int = 5,  # seconds to wait for the xtables lock (legacy only)
        timeout: float = TIMEOUT,
        ruleset: RulesetPoller | None = None,  # only needed to notice other programs' commits
    ) -> None:
        self.tool = tool
        self.family = family
        self._runner = runner
        self._lock_wait = lock_wait
        self._wait_args = ("-w", str(lock_wait))
        self._timeout = timeout
        self._dump_timeout = min(timeout, _DUMP_TIMEOUTS[tool.backend])
        self._ruleset = None if self.is_legacy else ruleset
        #: On nft, each table's last ``version``, and how many commits others had made by then.
        self._versions: dict[str, tuple[int | None, object]] = {}
        self._own_writes = Counter[str]()
        self._commits_by_others: int | None = None
        self._busy_until = -math.inf
        #: On legacy, by how many bytes our own writes have grown each table.
        self._own_bytes = Counter[str]()

    @property
    def is_legacy(self) -> bool:
        """Whether this is iptables-legacy, which can only read and replace whole tables."""
        return self.tool.backend is Backend.LEGACY

    def batch_characters(self) -> float:
        """Return the length of input above which several transactions are now faster than one."""
        if self.is_legacy:
            return math.inf
        commits = self._ruleset.by_others() if self._ruleset else None
        if commits is None or commits != self._commits_by_others:
            self._commits_by_others = commits
            self._busy_until = time.monotonic() + _BUSY_SECONDS
        return _BUSY_BATCH_CHARS if time.monotonic() < self._busy_until else BATCH_CHARS

    # Writing -----------------------------------------------------------------------------

    def restore(self, text: str) -> None:
        """Apply ``iptables-restore --noflush`` input for one table, or raise RestoreError."""
        try:
            self._restore(text)
        except _CollisionError:
            # A table that has changed only proves a collision if we held the lock all the while.
            with xtables_lock(self._lock_wait):
                self._restore(text, WITHOUT_LOCK)

    def _restore(self, text: str, prefix: Sequence[str] = ()) -> None:
        table = text[1 : text.index("\n")]
        before = read_size(self.family, table) if self.is_legacy else None
        generation = self.generation()
        argv = [*prefix, *self._restore_command()]
        result = run_transaction(self._runner, argv, text, self._timeout)
        if result.status != 0:
            rule = restore_errors.rejected_line(result.err, text)
            line = truncate(rule, _MAX_QUOTED_CHARS)
            action = f"writing '{line}' to table {table}" if line else f"writing table {table}"
            kind = restore_errors.classify(result.status, result.err)
            message = self._failure_message(action, result)
            is_transient = is_transient_failure(result.status, result.err)
            error = RestoreError(message, kind, is_transient=is_transient)

            # Legacy reports a collision with another writer just like a rejected rule.
            is_unexplained = kind is RestoreErrorKind.INPUT and not rule
            if is_unexplained and before and read_size(self.family, table) != before:
                message += f"; {_COLLISION_ADVICE}"
                error = _CollisionError(message, RestoreErrorKind.BUSY, is_transient=True)
            error.table, error.rule = table, rule
            error.is_too_deep = restore_errors.TOO_DEEP in result.err
            raise error

        self._own_writes[table] += 1
        if self._ruleset:
            self._ruleset.record_own_commit(generation)
        elif before and (after := read_size(self.family, table)):
            self._own_bytes[table] += after.size - before.size

    def check_rules(self, table: str, rules: Sequence[str]) -> None:
        """Raise RestoreError unless the table would accept a chain with these rules.

        ``iptables-restore --test`` doesn't consult the kernel, so this briefly adds the rules to a
        chain that sees no packets.
        """
        self.restore(TableUpdate(table, {DRY_RUN_CHAIN: rules}).text())
        self.restore(TableUpdate(table, {DRY_RUN_CHAIN: ()}, [f"-X {DRY_RUN_CHAIN}"]).text())

    # Noticing changes --------------------------------------------------------------------

    def version(self, table: str, chains: Collection[str]) -> object:
        """Return a value that changes if another program adds or removes rules in ``chains``.

        On legacy, that is the size of the table and of its built-in chains. On nft, it is the
        outline of the chains, which is only read again once another program has committed.

        On legacy, a change that coincides with one of our own writes is counted as ours, and so can
        go unnoticed until the next audit.
        """
        if self._ruleset is None:
            size = read_size(self.family, table) if self.is_legacy else None
            return size and (size.size - self._own_bytes[table], size.chains)

        commits = self._ruleset.by_others()
        read_at, version = self._versions.get(table, (None, None))
        if commits is None or commits != read_at:
            # An outline from before one of our writes must not equal a later one, or a flush that
            # undoes exactly that write would go unnoticed.
            version = self._own_writes[table], self._ruleset.outline(self.family, table, chains)
            self._versions[table] = commits, version
        return version

    def revision(self, table: str) -> object:
        """Return a value that changes if another program adds or removes rules in any chain."""
        if self._ruleset:
            return self._ruleset.by_others()
        # Our own writes count too, as another one can slip in while they wait for the lock.
        size = read_size(self.family, table) if self.is_legacy else None
        return size and (size, self._own_writes[table])

    def generation(self) -> int | None:
        """Return the nftables generation ID, or None on legacy, which has nothing like it."""
        return self._ruleset.total() if self._ruleset else None

    # Reading -----------------------------------------------------------------------------

    def read_chains(self, table: str, names: Collection[str]) -> dict[str, list[str]]:
        """Map each of the named chains that exists to its rules, without ``-A CHAIN``.

        Legacy dumps the whole table, which needs no lock. On nft, the chains are listed in batches.
        iptables-nft-save starts over whenever another program commits a change, so on a busy node
        it may never finish. A batch only needs a fraction of a second between two commits.
        """
        try:
            dump = self._dump(table) if self.is_legacy else self._list(table, names)
            return _parse_chains(dump, table, names)
        except KernelError:
            # Another program's rule may be in the way, such as one whose extension we don't have.
            # Approximate the built-in chains if need be, and list ours without the rest.
            ours = [name for name in names if name not in HOOKS]
            chains = _parse_chains(self._list(table, ours), table, ours) if ours else {}
            built_in = {name: self.chain(table, name) for name in names if name in HOOKS}
            return chains | {name: rules for name, rules in built_in.items() if rules is not None}

    def _dump(self, table: str) -> str:
        return self.tool.save(self.family, self._runner, table=table, timeout=self._dump_timeout)

    def _try_dump(self, table: str) -> str | None:
        """Dump a table, or return None if listing its chains may still work."""
        try:
            return self._dump(table)
        except PrivilegeError:
            raise
        except KernelError:
            return None

    def _list(self, table: str, chains: Collection[str]) -> str:
        """List only those of ``chains`` that exist, in ``iptables-save`` format."""
        if not self.is_legacy:
            restore = self.tool.command(self.family, "-restore")
            timeout = self._dump_timeout
            return save_chains(
                restore, self.family, self._runner, table=table, names=chains, timeout=timeout
            )

        result = self._run_listing(table, chains)
        if result.status != 0:  # the listing stops at a missing chain
            result = self._run_listing(table, self.chains(table).intersection(chains))
        if result.status != 0:
            raise self._read_error(f"listing chains of table {table}", result)
        return listing_as_dump(table, result.out)

    def save_all(self) -> str:
        """Return the ``iptables-save`` output for all existing tables."""
        return self.tool.save(self.family, self._runner, timeout=self._timeout)

    def chains(self, table: str) -> set[str]:
        """Return the names of a table's chains. On legacy, this creates a missing table."""
        # A dump is quicker than starting python-iptables, but fails on an unknown extension.
        if self.is_legacy and (dump := self._try_dump(table)) is not None:
            return declared_chains(dump)
        return self.tool.chains(self.family, [table], self._runner)

    def use_counts(self, table: str, names: Sequence[str]) -> Mapping[str, int]:
        """Count the rules in, and jumps to, each of ``names``, or on legacy each of our chains."""
        if not self.is_legacy:
            return nftables_netlink.use_counts_of(self.family, table, names)
        dump = self._try_dump(table)
        if dump is None:  # as in ``read_chains``
            dump = self._list(table, [name for name in self.chains(table) if "KUBE-" in name])
        return Counter(match[1] for match in _CHAIN_USE.finditer(dump))

    def is_dormant(self, table: str) -> bool:
        """Return whether the nftables ``dormant`` flag disables a table. Always False on legacy."""
        return self.tool.backend is Backend.NFT and nftables_netlink.is_dormant(self.family, table)

    def has_sets(self, table: str) -> bool:
        """Return whether another program has added nftables sets to a table."""
        if self.is_legacy:
            return False
        return bool(nftables_netlink.set_names(self.family, table, anonymous=True))

    def wake(self, table: str) -> None:
        """Clear a table's ``dormant`` flag so that its rules apply again."""
        nftables_netlink.activate_table(self.family, table)

    def chain(self, table: str, chain: str) -> list[str] | None:
        """Return the chain's rules without ``-A CHAIN``, or None if it doesn't exist.

        If iptables can't print a rule, such as a native nftables rule or one whose extension isn't
        installed, the chain is approximated. So is a built-in chain that fails to list for another
        reason, because we only need to know whether it has our jumps.
        """
        try:
            return self.list_chain(table, chain)
        except KernelError as error:
            if chain not in HOOKS or (self.tool.backend is Backend.LEGACY and error.is_transient):
                raise
        return self._approximate(table, chain)

    def list_chain(self, table: str, chain: str) -> list[str] | None:
        """Like ``chain``, but raise an error if iptables fails for a reason other than a rule."""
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
            prefix = f"-A {chain}"
            return [line.removeprefix(prefix).strip() for line in rules if line.startswith("-A ")]

        if _NO_CHAIN in result.err:
            return None
        may_be_missing = self.tool.backend is Backend.NFT and _ERRNO_ZERO_MESSAGE in result.err
        if is_incompatible(result) or may_be_missing or _NO_LIBRARY in result.err:
            return self._approximate(table, chain)
        raise self._read_error(f"listing chain {chain} of table {table}", result)

    def _approximate(self, table: str, chain: str) -> list[str] | None:
        """Return a placeholder and those of our jumps that a chain has, without listing it."""
        if self.tool.backend is Backend.NFT:
            return read_incompatible_chain(self.family, table, chain)

        # ``-C`` doesn't decode the other rules.
        rules = [UNREADABLE]
        for jump in reversed(JUMPS + KUBELET_JUMPS):
            if (jump.table, jump.source) == (table, chain):
                text = TableUpdate(table, lines=[f"-C {chain} {jump.rule}"]).text()
                try:
                    self.restore(text)
                except RestoreError as error:
                    if error.kind is not RestoreErrorKind.INPUT:
                        raise
                else:
                    rules.append(jump.rule)
        return rules

    def _restore_command(self) -> list[str]:
        restore = self.tool.command(self.family, "-restore")
        return [*restore, "--noflush", "--counters", *self._wait_args]

    def _run_listing(self, table: str, chains: Collection[str]) -> ToolResult:
        text = listing_input(table, chains)
        return self._runner.run(self._restore_command(), stdin=text, timeout=self._dump_timeout)

    def _read_error(self, action: str, result: ToolResult) -> ReadError:
        is_transient = is_transient_failure(result.status, result.err)
        return ReadError(self._failure_message(action, result), is_transient=is_transient)

    def _failure_message(self, action: str, result: ToolResult) -> str:
        name = f"{self.tool.command(self.family)[1]} ({self.tool.backend.value})"
        reason = " ".join(stderr_excerpt(restore_errors.deduplicate_errors(result.err)).split())
        reason = reason or "no error message"
        advice = restore_errors.advice(result.status, result.err)
        remedy = f"; {advice}" if advice else ""
        return f"{action} with {name} failed with exit status {result.status}: {reason}{remedy}"


def _parse_chains(dump: str, table: str, names: Collection[str]) -> dict[str, list[str]]:
    """Pick the named chains out of a table's dump, without holding all other rules in memory."""
    wanted = set(names)
    try:
        saved = parse_save(dump, wanted)
    except ParseError as error:
        raise ReadError(f"cannot parse table {table}: {error}") from error
    if table not in saved:  # unexpected: iptables-save -t prints even nonexistent tables
        raise ReadError(f"iptables-save printed no table {table}")
    return {name: rules for name, rules in saved[table].items() if name in wanted}


def detect_features(
    tool: Tool, *, runner: Runner, counters: Iterable[str] = ()
) -> IptablesFeatures:
    """Detect which IP families work, and which nfacct ``counters`` their rules can reference.

    The counters must already exist.

    Raises:
        HostError: Neither family works, for example because a privilege is missing.
        KernelError: A transient error prevented the check.
    """
    missing: dict[Family, str] = {}
    errors: dict[tuple[Family, str], RestoreError | None] = {}
    counting = {name: f"-m nfacct --nfacct-name {name} -j RETURN" for name in counters}
    for family in Family:
        iptables = Iptables(tool, family, runner=runner)
        try:
            iptables.list_chain("nat", "POSTROUTING")
        except KernelError as error:
            if error.is_transient:
                raise
            missing[family] = str(error)
            continue
        if not _rule_error(iptables, _LOAD_BALANCING_RULE, *counting.values()):
            errors |= {(family, name): None for name in counting}
            continue

        failure = _rule_error(iptables, _LOAD_BALANCING_RULE)
        if failure and failure.kind is RestoreErrorKind.INPUT:
            missing[family] = f"the kernel rejected '{_LOAD_BALANCING_RULE}': {failure}"
            continue
        for name, rule in counting.items():
            errors[family, name] = _rule_error(iptables, rule)

    if len(missing) == len(Family):
        raise HostError(
            f"the {tool.backend.value} backend does not work for IPv4 or IPv6: "
            + "; ".join(missing.values())
            + ". If the kernel does not support it, set iptables.backend to"
            f" {tool.backend.other.value}"
        )
    return IptablesFeatures(
        missing=missing,
        counters=frozenset(counter for counter, error in errors.items() if not error),
        uncounted={counter: str(error) for counter, error in errors.items() if error},
    )


def _rule_error(iptables: Iptables, *rules: str) -> RestoreError | None:
    """Return the error from adding rules, or None if that works.

    This uses the filter table, since rewriting a large legacy nat table can take several seconds.
    """
    try:
        iptables.check_rules("filter", rules)
    except RestoreError as error:
        if error.is_transient:
            raise
        return error
    return None
