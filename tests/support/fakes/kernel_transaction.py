"""Apply one table's section of ``iptables-restore`` input for the in-memory ``FakeKernel``.

A section runs from a header such as ``*nat`` to ``COMMIT``.
"""

import dataclasses
import re
from collections.abc import Container, Sequence

from tests.support.fakes import kernel_rule
from tests.support.fakes.kernel_rule import TARGET_HOOKS, KernelRule, RuleError, words

Chains = dict[str, list[KernelRule]]

BUILT_IN = {
    "raw": ("PREROUTING", "OUTPUT"),
    "mangle": ("PREROUTING", "INPUT", "FORWARD", "OUTPUT", "POSTROUTING"),
    "nat": ("PREROUTING", "INPUT", "OUTPUT", "POSTROUTING"),
    "filter": ("INPUT", "FORWARD", "OUTPUT"),
}
MAX_NAME = 28
TARGET_TABLES = {"DNAT": "nat", "MASQUERADE": "nat", "REJECT": "filter"}


class RejectedInputError(Exception):
    """The restore failed."""


class TableTransaction:
    """Applies one table's input to a copy of its chains, so that a failure changes nothing.

    Call ``read`` for each line and then ``finish``. Both raise RejectedInputError on bad input.

    Attributes:
        chains: The modified copy of the table.
    """

    def __init__(
        self,
        table: str,
        chains: Chains,
        family: int,
        *,
        faults: Sequence[re.Pattern[str]],
        counters: Container[str],
    ) -> None:
        self.table = table
        self.chains = {chain: list(rules) for chain, rules in chains.items()}
        self.family = family
        self._faults = faults
        self._counters = counters

    def read(self, line: str) -> None:
        """Apply one line of input."""
        if any(fault.search(line) for fault in self._faults):
            raise RejectedInputError(f"injected: {line}")
        try:
            if line.startswith(":"):
                self._declare(line[1:].split())
            else:
                self._run(*words(line))
        except RuleError as error:
            raise RejectedInputError(f"{line}: {error}") from error

    def _run(self, verb: str, chain: str = "", *rest: str) -> None:
        match verb:
            case "-N" if chain:
                self._create(chain)
            case "-F":
                self._chain(chain).clear()
            case "-X":
                self._delete_chain(chain)
            case "-E":
                self._rename(chain, rest[0])
            case "-A" | "-I" | "-D":
                self._change_rule(verb, chain, list(rest))
            case _:
                raise RuleError(f"Bad argument `{verb}'")

    def _declare(self, parts: list[str]) -> None:
        if len(parts) < 2:
            raise RuleError("policy invalid")
        name, policy = parts[:2]
        if name in BUILT_IN[self.table]:
            if policy not in {"-", "ACCEPT", "DROP"}:
                raise RuleError(f"Bad policy name `{policy}'")
        elif len(name) > MAX_NAME or name.startswith(("-", "!")):
            raise RuleError(f"Invalid chain name `{name}' ({MAX_NAME} chars max)")
        else:
            self.chains[name] = []

    def _change_rule(self, verb: str, chain: str, rest: list[str]) -> None:
        position = int(rest.pop(0)) if rest and rest[0].isdecimal() else None
        if verb == "-D" and position is not None:
            self._delete_number(chain, position)
            return
        rule = kernel_rule.parse(rest, self.family)
        if rule.target == "DROP" and self.table == "nat":
            raise RuleError('The "nat" table is not intended for filtering')
        if rule.interface and chain in {"OUTPUT", "POSTROUTING"}:
            raise RuleError(f"Can't use -i with {chain}")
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
        if self._counter_is_missing(rule):
            raise RuleError("No such file or directory")
        rules.insert(index, rule)

    def _chain(self, name: str) -> list[KernelRule]:
        if name not in self.chains:
            raise RuleError("No chain/target/match by that name.")
        return self.chains[name]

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

    def _delete_chain(self, chain: str) -> None:
        rules = self._chain(chain)
        used = any(rule.target == chain for rules in self.chains.values() for rule in rules)
        if chain in BUILT_IN[self.table] or used or rules:
            raise RuleError("Device or resource busy")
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

    def finish(self) -> None:
        """Handle the COMMIT line by validating the table."""
        for chain, rules in self.chains.items():
            for rule in rules:
                self._check_rule(chain, rule)
        known: dict[str, set[str]] = {}
        for hook in BUILT_IN[self.table]:
            for target in self._reachable_targets(hook, (), known):
                if hook not in TARGET_HOOKS.get(target, {hook}):
                    raise RejectedInputError(f"{target} cannot be reached from {hook}")

    def _check_rule(self, chain: str, rule: KernelRule) -> None:
        """Reject a rule that uses a target in the wrong table or hook."""
        table = TARGET_TABLES.get(rule.target, self.table)
        hooks = TARGET_HOOKS.get(rule.target, {chain})
        if table != self.table or (chain in BUILT_IN[self.table] and chain not in hooks):
            raise RejectedInputError(f"Invalid argument: rule in chain {chain}")

    def _counter_is_missing(self, rule: KernelRule) -> bool:
        names = [match.get("--nfacct-name") for match in rule.matches]
        return any(name is not None and name not in self._counters for name in names)

    def _reachable_targets(
        self, chain: str, path: tuple[str, ...], known: dict[str, set[str]]
    ) -> set[str]:
        """Return all targets that are reachable from ``chain``, and reject jump loops.

        ``path`` holds the chains that led here, and ``known`` caches the result for each chain.
        """
        if chain in known:
            return known[chain]
        if chain in path:
            raise RejectedInputError(f"Too many links: loop in {chain}")
        targets = {rule.target for rule in self.chains[chain]}
        for target in targets & self.chains.keys():
            targets |= self._reachable_targets(target, (*path, chain), known)
        known[chain] = targets
        return targets
