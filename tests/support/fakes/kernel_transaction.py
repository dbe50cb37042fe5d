"""Apply one table's section of ``iptables-restore`` input for the in-memory ``FakeKernel``.

A section runs from a header such as ``*nat`` to ``COMMIT``. The two iptables backends, legacy and
nft, can report different line numbers for the same bad input, so both are imitated.
"""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING

from tests.support.fakes import kernel_rule
from tests.support.fakes.kernel_rule import TARGET_HOOKS, KernelRule, RuleError, words

if TYPE_CHECKING:
    import re
    from collections.abc import Callable, Container, Sequence

Chains = dict[str, list[KernelRule]]

BUILT_IN = {
    "raw": ("PREROUTING", "OUTPUT"),
    "mangle": ("PREROUTING", "INPUT", "FORWARD", "OUTPUT", "POSTROUTING"),
    "nat": ("PREROUTING", "INPUT", "OUTPUT", "POSTROUTING"),
    "filter": ("INPUT", "FORWARD", "OUTPUT"),
}
MAX_NAME = 28
TARGET_TABLES = {"DNAT": "nat", "MASQUERADE": "nat", "REJECT": "filter"}


@dataclasses.dataclass(frozen=True)
class Fault:
    """An injected failure that makes the fake kernel reject otherwise valid input.

    Attributes:
        pattern: Matches the lines to reject.
        names: The line number that the error reports: ``own`` for the matching line, ``commit`` for
            the table's ``COMMIT`` line, or ``none`` for no line number.
    """

    pattern: re.Pattern[str]
    names: str = "own"


class RejectedInputError(Exception):
    """The restore failed. ``line`` is the line number that the error reports, if any."""

    def __init__(self, message: str, line: int | None) -> None:
        super().__init__(message)
        self.line = line


class TableTransaction:
    """Applies one table's input to a copy of its chains, so that a failure changes nothing.

    Call ``read`` for each line and then ``finish``. Both raise RejectedInputError on bad input.

    The legacy backend applies each line as soon as it is parsed, while nft applies them all at
    COMMIT. For example, if line 2 refers to a missing chain and line 3 has a syntax error, legacy
    reports line 2 and nft reports line 3. With either backend, errors that only the kernel can
    detect, such as jump loops, are checked last.

    Attributes:
        chains: The modified copy of the table.
    """

    def __init__(
        self,
        table: str,
        chains: Chains,
        family: int,
        *,
        legacy: bool,
        faults: Sequence[Fault],
        counters: Container[str],
    ) -> None:
        self.table = table
        self.chains = {chain: list(rules) for chain, rules in chains.items()}
        self.family = family
        self.legacy = legacy
        self._faults = faults
        self._counters = counters
        self._pending: list[tuple[int, Callable[[], None]]] = []
        self._commit_errors: list[tuple[str, int, str]] = []
        self._lines: dict[tuple[str, KernelRule], int] = {}

    def read(self, line: str, number: int) -> None:
        """Parse the input line with the given number. The legacy backend also applies it."""
        for fault in self._faults:
            if fault.pattern.search(line):
                if fault.names == "own":
                    raise RejectedInputError(f"injected: {line}", number)
                self._commit_errors.append((f"injected: {line}", number, fault.names))
        try:
            apply = self._parse_line(line, number)
        except RuleError as error:
            raise RejectedInputError(
                f"{error}\nError occurred at line: {number}", number
            ) from error
        self._pending.append((number, apply))
        if self.legacy:
            self._apply()

    def _apply(self) -> None:
        for number, apply in self._pending:
            try:
                apply()
            except RuleError as error:
                raise RejectedInputError(f"line {number} failed: {error}", number) from error
        self._pending.clear()

    def _parse_line(self, line: str, number: int) -> Callable[[], None]:
        """Parse a line, and return a function that applies it."""
        if line.startswith(":"):
            return self._parse_declaration(line[1:].split())
        verb, *rest = words(line)
        if verb not in {"-A", "-I", "-D", "-F", "-X", "-N", "-E"}:
            raise RuleError(f"Bad argument `{verb}'")
        if not rest:
            raise RuleError(f'option "{verb}" requires an argument')
        chain, *rest = rest
        match verb:
            case "-N":
                return lambda: self._create(chain)
            case "-F":
                return lambda: self._chain(chain).clear()
            case "-X":
                return lambda: self._delete_chain(chain, number)
            case "-E":
                return lambda: self._rename(chain, rest[0])
        return self._parse_rule_change(verb, chain, rest, number)

    def _parse_declaration(self, parts: list[str]) -> Callable[[], None]:
        if len(parts) < 2:
            raise RuleError("policy invalid")
        name, policy = parts[:2]
        if name in BUILT_IN[self.table]:
            if policy not in {"-", "ACCEPT", "DROP"}:
                raise RuleError(f"Bad policy name `{policy}'")
            return lambda: None
        if len(name) > MAX_NAME or name.startswith(("-", "!")):
            raise RuleError(f"Invalid chain name `{name}' ({MAX_NAME} chars max)")
        return lambda: self._create_or_flush(name)

    def _parse_rule_change(
        self, verb: str, chain: str, rest: list[str], number: int
    ) -> Callable[[], None]:
        position = int(rest.pop(0)) if rest and rest[0].isdecimal() else None
        if verb == "-D" and position is not None:
            return lambda: self._delete_number(chain, position)
        rule = kernel_rule.parse(rest, self.family)
        if rule.target == "DROP" and self.table == "nat":
            raise RuleError('The "nat" table is not intended for filtering')
        if rule.interface and chain in {"OUTPUT", "POSTROUTING"}:
            raise RuleError(f"Can't use -i with {chain}")

        def apply() -> None:
            target = rule.target
            if target and not kernel_rule.is_target(target) and target not in self.chains:
                raise RuleError(f"Chain '{target}' does not exist")
            if verb == "-D":
                self._delete(chain, rule)
                return
            rules = self._chain(chain)
            index = len(rules) if verb == "-A" else (position or 1) - 1
            if not 0 <= index <= len(rules):
                raise RuleError("Index of insertion too big.")
            rules.insert(index, rule)
            self._lines[chain, rule] = number
            if self._counter_is_missing(rule) and not self.legacy:
                # nft looks up the nfacct counter when the rule is added, so a missing counter is an
                # error even if a later line flushes the chain.
                self._commit_errors.append(
                    (f"RULE_APPEND failed: rule in chain {chain}", number, "own")
                )

        return apply

    def _chain(self, name: str) -> list[KernelRule]:
        if name not in self.chains:
            raise RuleError("No chain/target/match by that name.")
        return self.chains[name]

    def _create_or_flush(self, name: str) -> None:
        self.chains[name] = []

    def _create(self, name: str) -> None:
        if name in self.chains:
            raise RuleError("Chain already exists.")
        self.chains[name] = []

    def _delete(self, chain: str, rule: KernelRule) -> None:
        if rule not in self.chains.get(chain, ()):
            raise RuleError("Bad rule (does a matching rule exist in that chain?).")
        self.chains[chain].remove(rule)

    def _delete_number(self, chain: str, position: int) -> None:
        rules = self._chain(chain)
        if not 0 < position <= len(rules):
            raise RuleError("Index of deletion too big.")
        del rules[position - 1]

    def _delete_chain(self, chain: str, number: int) -> None:
        rules = self._chain(chain)
        used = any(rule.target == chain for rules in self.chains.values() for rule in rules)
        if chain in BUILT_IN[self.table] or used or rules:
            message = f"CHAIN_DEL failed (Device or resource busy): chain {chain}"
            if self.legacy:
                raise RuleError(message)
            self._commit_errors.append((message, number, "own"))
        del self.chains[chain]

    def _rename(self, chain: str, name: str) -> None:
        if name in self.chains or chain in BUILT_IN[self.table]:
            raise RuleError("File exists.")
        self.chains[name] = self.chains.pop(chain)
        for rules in self.chains.values():
            rules[:] = [
                dataclasses.replace(rule, target=name) if rule.target == chain else rule
                for rule in rules
            ]

    def finish(self, commit: int) -> None:
        """Handle the COMMIT on line ``commit``: apply the pending lines and validate the table."""
        self._apply()
        for message, number, names in self._commit_errors:
            line = {"own": number, "commit": commit, "none": None}[names]
            raise RejectedInputError(message, line)
        for chain, rules in self.chains.items():
            for rule in rules:
                self._check_rule(chain, rule, commit)
        known: dict[str, set[str]] = {}
        for hook in BUILT_IN[self.table]:
            for target in self._reachable_targets(hook, (), commit, known):
                if hook not in TARGET_HOOKS.get(target, {hook}):
                    raise RejectedInputError(f"{target} cannot be reached from {hook}", commit)

    def _check_rule(self, chain: str, rule: KernelRule, commit: int) -> None:
        """Reject a rule that uses a target in the wrong table or hook, or an unknown counter.

        The legacy backend submits the table as a whole, so it reports the COMMIT line instead of
        the rule's line.
        """
        table = TARGET_TABLES.get(rule.target, self.table)
        hooks = TARGET_HOOKS.get(rule.target, {chain})
        why = ""
        if table != self.table or (chain in BUILT_IN[self.table] and chain not in hooks):
            why = "Invalid argument"
        elif self._counter_is_missing(rule):
            why = "No such file or directory"
        if why:
            line = commit if self.legacy else self._lines.get((chain, rule))
            raise RejectedInputError(f"RULE_APPEND failed ({why}): rule in chain {chain}", line)

    def _counter_is_missing(self, rule: KernelRule) -> bool:
        names = [match.get("--nfacct-name") for match in rule.matches]
        return any(name is not None and name not in self._counters for name in names)

    def _reachable_targets(
        self, chain: str, path: tuple[str, ...], commit: int, known: dict[str, set[str]]
    ) -> set[str]:
        """Return all targets that are reachable from ``chain``, and reject jump loops.

        ``path`` holds the chains that led here, and ``known`` caches the result for each chain.
        """
        if chain in known:
            return known[chain]
        if chain in path:
            raise RejectedInputError(
                f"RULE_APPEND failed (Too many links): loop in {chain}", commit
            )
        targets = {rule.target for rule in self.chains[chain]}
        for target in targets & self.chains.keys():
            targets |= self._reachable_targets(target, (*path, chain), commit, known)
        known[chain] = targets
        return targets
