"""Compare a node's actual iptables rules with the desired rules, chain by chain.

Rules are compared in canonical form, so different spellings of a rule are equal. Other programs'
chains are ignored, and in the built-in chains only the jumps to the proxy's chains are compared.

*Dispatch chains*, such as KUBE-SERVICES, match a packet to its Service port. The order of Services
in them is ignored, as kube-proxy writes them in arbitrary order. onenth can split a long dispatch
chain into a *dispatch tree* of shorter chains.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

import msgspec

from agent.diagnostics.checks.changes import Change, ChangeType, RuleText
from agent.diagnostics.iptables.rule_index import DISPATCH_CHAINS, name_hash, service_from_comment
from agent.diagnostics.iptables.tables import comment_of, target_name
from agent.modes.iptables.rules import chain_names
from agent.modes.iptables.rules.base_chains import (
    BASE_CHAINS,
    CANARY_TABLES,
    KUBELET_JUMPS,
    base_jumps,
    misplaced_jumps,
)
from agent.modes.iptables.rules.dispatch import port_name
from agent.modes.iptables.syntax.rule import Comment, Destination, Nfacct
from agent.modes.iptables.syntax.rule_parser import canonical, equal, parse_rule
from agent.text import group_by

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from agent.diagnostics.iptables.rule_index import RuleIndex
    from agent.modes.iptables.rules.base_chains import BaseJump
    from agent.modes.iptables.rules.dispatch import ChainId, OwnedRules
    from agent.modes.iptables.rules.ruleset import RuleSet
    from agent.modes.iptables.syntax.rule import Match, Rule
    from agent.modes.iptables.syntax.save_parser import Entry

_LOOPBACK = Destination("127.0.0.0/8")


def diff(index: RuleIndex, rules: RuleSet) -> list[Change]:
    """Return the changes that would turn the actual rules in ``index`` into ``rules``.

    If the actual rules come from a dump, any tables that the dump omits are skipped.
    """
    changes = _Comparison(index).run(rules)
    tables = index.tables
    return [change for change in changes if change.table in tables.tables or not tables.is_partial]


class _Comparison:
    def __init__(self, index: RuleIndex) -> None:
        self._index = index
        self._tables = index.tables

    def run(self, rules: RuleSet) -> Iterator[Change]:
        shared = {chain: rules.shared(chain) for chain in rules.shared_ids()}
        required = [(table, chain_names.CANARY) for table in CANARY_TABLES]
        required += [(table, chain) for table, chains in BASE_CHAINS.items() for chain in chains]
        for chain in required:
            if chain not in shared and self._tables.chain(*chain) is None:
                yield Change(ChangeType.CREATE, *chain)

        yield from self._compare_jumps(base_jumps(rules.node))

        for chain, desired in shared.items():
            if chain[1] in DISPATCH_CHAINS.get(chain[0], ()) or chain_names.is_tree_chain(chain[1]):
                yield from self._compare_dispatch_chain(chain, desired)
            else:
                yield from self._compare_chain(chain, "", [text for _, text in desired])

        owners: dict[str, str] = {}
        for ports in rules.services.values():
            for owner, compiled in ports.items():
                service = port_name(owner)
                for name, texts in compiled.chains:
                    owners[name] = service
                    yield from self._compare_chain(("nat", name), service, texts)
        yield from self._unused_chains(shared, owners)

    # Rules that all Services share -------------------------------------------------------

    def _compare_jumps(self, jumps: Iterable[BaseJump]) -> Iterator[Change]:
        """Check that the built-in chains contain each of the proxy's jumps once, and in order.

        The jumps to KUBE-FIREWALL may be duplicated, since the kubelet also adds them.
        """
        by_chain = group_by(jumps, lambda jump: (jump.table, jump.source))
        for chain, desired in by_chain.items():
            targets = {target_name(j.rule.target) for j in desired if j not in KUBELET_JUMPS}
            entries = self._tables.entries(*chain)
            actual = [canonical(entry.rule) for entry in entries]
            present = [jump for jump in desired if canonical(jump.rule) in actual]
            missing = [j for j in desired if j not in present and not _has_kubelet_jump(j, entries)]

            left = Counter(canonical(jump.rule) for jump in desired)
            extra: list[RuleText] = []
            for entry, rule in zip(entries, actual, strict=True):
                left[rule] -= 1
                if left[rule] < 0 and target_name(rule.target) in targets:
                    extra.append(RuleText(entry.text, entry.number))

            if missing or extra:
                added = tuple(RuleText(jump.rule.text()) for jump in missing)
                yield Change(ChangeType.CHANGE, *chain, removed=tuple(extra), added=added)
            if misplaced_jumps(present, actual):
                yield Change(ChangeType.CHANGE, *chain, moved=True)

    def _compare_dispatch_chain(self, chain: ChainId, desired: OwnedRules) -> Iterator[Change]:
        """Compare a dispatch chain, treating each Service port's rules separately.

        For a dispatch tree chain, an empty ``desired`` means that the chain should be deleted.
        """
        exists = self._tables.chain(*chain) is not None
        change_type = ChangeType.CHANGE if exists else ChangeType.CREATE
        if not desired and chain_names.is_tree_chain(chain[1]):
            change_type = ChangeType.DELETE
        entries = self._tables.entries(*chain)

        # Pair up the desired and actual rules of each Service port.
        by_service: dict[str, tuple[list[str], list[Entry]]] = {}
        for owner, text in desired:
            by_service.setdefault(port_name(owner) if owner else "", ([], []))[0].append(text)
        for entry in entries:
            service = service_from_comment(comment_of(entry.rule))
            by_service.setdefault(service, ([], []))[1].append(entry)

        # Ignore the order of a port's rules, with one exception. The nfacct rule that counts
        # localhost connections must precede the regular node port rule, or no packet reaches it.
        changes: list[Change] = []
        for service, (texts, actual) in sorted(by_service.items()):
            template = Change(type=change_type, table=chain[0], chain=chain[1], service=service)
            differences = self._compare_rules(template, texts, actual)
            changes += (
                item
                for item in differences
                if not item.moved or _is_localhost_counter_shadowed(actual)
            )
        yield from changes

        if not changes and not exists:
            yield Change(ChangeType.CREATE, *chain)
        elif not changes and _has_rules_after_node_ports(entries):
            yield Change(ChangeType.CHANGE, *chain, moved=True)

    # Chains of one Service ---------------------------------------------------------------

    def _unused_chains(self, shared: Iterable[ChainId], owners: dict[str, str]) -> Iterator[Change]:
        """Yield deletions for the per-Service and dispatch tree chains that shouldn't exist.

        ``owners`` maps each desired per-Service chain to the name of its Service port.
        """
        services = {name_hash(chain): service for chain, service in owners.items()}
        for table, chains in self._tables.tables.items():
            for name, chain in chains.items():
                if (table, name) in shared or (table == "nat" and name in owners):
                    continue
                if chain_names.is_tree_chain(name):
                    yield from self._compare_dispatch_chain((table, name), [])
                elif table == "nat" and chain_names.is_service_chain(name):
                    comments = (service_from_comment(comment_of(e.rule)) for e in chain.entries)
                    service = self._index.service_of(name) or services.get(name_hash(name), "")
                    service = service or next(filter(None, comments), "")
                    removed = tuple(RuleText(entry.text, entry.number) for entry in chain.entries)
                    yield Change(
                        type=ChangeType.DELETE,
                        table=table,
                        chain=name,
                        service=service,
                        removed=removed,
                    )

    def _compare_chain(
        self, chain: ChainId, service: str, texts: Sequence[str]
    ) -> Iterator[Change]:
        actual = self._tables.chain(*chain)
        if actual is None:
            added = tuple(map(RuleText, texts))
            yield Change(ChangeType.CREATE, *chain, service, added=added)
        elif not equal(texts, [entry.text for entry in actual.entries]):
            change = Change(ChangeType.CHANGE, *chain, service)
            yield from self._compare_rules(change, texts, actual.entries)

    def _compare_rules(
        self, change: Change, texts: Sequence[str], entries: Sequence[Entry]
    ) -> Iterator[Change]:
        """Compare the desired ``texts`` with the actual ``entries``.

        If they differ, yield a copy of ``change`` with the differences filled in.
        """
        desired = [canonical(parse_rule(text)) for text in texts]
        actual = [canonical(entry.rule) for entry in entries]
        if desired == actual:
            return
        added = _surplus(desired, actual, [RuleText(text) for text in texts])
        lines = [RuleText(entry.text, entry.number) for entry in entries]
        removed = _surplus(actual, desired, lines)
        moved = not (added or removed)
        yield msgspec.structs.replace(change, removed=removed, added=added, moved=moved)


def _surplus(
    rules: Sequence[Rule], other_rules: Sequence[Rule], texts: Sequence[RuleText]
) -> tuple[RuleText, ...]:
    """Subtract ``other_rules`` from ``rules`` as multisets, and return the texts of what is left.

    ``texts[i]`` is the text of ``rules[i]``. Among duplicates, the last ones count as surplus.
    """
    left = Counter(rules)
    left.subtract(other_rules)
    surplus: list[RuleText] = []
    for rule, text in zip(reversed(rules), reversed(texts), strict=True):
        if left[rule] > 0:
            left[rule] -= 1
            surplus.append(text)
    return tuple(reversed(surplus))


def _has_kubelet_jump(jump: BaseJump, entries: Sequence[Entry]) -> bool:
    """Return whether ``jump`` goes to KUBE-FIREWALL and is already present, ignoring comments.

    The kubelet adds the same jump, and its version may have a comment.
    """
    return jump in KUBELET_JUMPS and any(
        target_name(entry.rule.target) == target_name(jump.rule.target)
        and all(type(match) is Comment for match in entry.rule.matches)
        for entry in entries
    )


def _has_rules_after_node_ports(entries: Sequence[Entry]) -> bool:
    """Return whether rules follow the jump to KUBE-NODEPORTS, which must be the last rule."""
    is_node_port_jump = [
        target_name(entry.rule.target) == chain_names.NODEPORTS for entry in entries
    ]
    return is_node_port_jump != sorted(is_node_port_jump)


def _is_localhost_counter_shadowed(entries: Sequence[Entry]) -> bool:
    """Return whether the rule that counts localhost connections to a node port is unreachable.

    That happens if this nfacct rule comes after the regular rule for the node port, which also
    matches packets to 127.0.0.0/8.
    """
    seen: set[Rule] = set()
    for entry in entries:
        matches = tuple(m for m in entry.rule.matches if type(m) is not Nfacct and m != _LOOPBACK)
        rule = canonical(msgspec.structs.replace(entry.rule, matches=matches))
        if len(matches) == len(entry.rule.matches):
            seen.add(rule)
        elif rule in seen:
            return True
    return False


def only_comments_differ(change: Change) -> bool:
    """Return whether the old and new rules are the same, except that one side has no comments."""
    removed = [canonical(parse_rule(rule.text)) for rule in change.removed]
    added = [canonical(parse_rule(rule.text)) for rule in change.added]
    if not removed or removed == added:
        return False
    bare = [without(Comment, rule) for rule in removed]
    if bare != [without(Comment, rule) for rule in added]:
        return False
    return bare in (removed, added)


def without(kind: type[Match], rule: Rule) -> Rule:
    """Return the canonical form of ``rule`` with all matches of type ``kind`` removed."""
    matches = tuple(match for match in rule.matches if type(match) is not kind)
    return canonical(msgspec.structs.replace(rule, matches=matches))
