"""Turn a diff of actual and desired iptables rules into findings for ``onenth verify``.

A *finding* describes one problem to the user. A problem such as a missing endpoint often affects
many rules, so those differences are combined into a single finding where possible.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.diagnostics.checks.changes import Change, ChangeType, RuleText
from agent.diagnostics.iptables.diff import without
from agent.diagnostics.iptables.rule_index import infer_algorithm, is_balancing_chain
from agent.diagnostics.iptables.tables import find_match, target_name
from agent.modes.iptables.rules import chain_names
from agent.modes.iptables.rules.dispatch import port_name
from agent.modes.iptables.syntax.rule import (
    Comment,
    Destination,
    DestinationPort,
    Dnat,
    Nth,
    Protocol,
    Recent,
    Source,
    Statistic,
    UnknownMatch,
)
from agent.modes.iptables.syntax.rule_parser import canonical, parse_rule
from agent.text import group_by, pluralize

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from agent.diagnostics.iptables.rule_index import RuleIndex
    from agent.modes.iptables.rules.ruleset import RuleSet
    from agent.modes.iptables.syntax.rule import Rule


from agent.node.findings import Finding, FindingKind

_MATCH_NAMES = {
    Comment: "comment",
    Destination: "destination address",
    DestinationPort: "destination port",
    Nth: "round robin",
    Protocol: "protocol",
    Recent: "session affinity",
    Source: "source address",
    Statistic: "probability",
}


def findings_of(index: RuleIndex, rules: RuleSet, changes: Iterable[Change]) -> list[Finding]:
    """Describe the problems behind ``changes``, sorted by Service port.

    ``changes`` is the diff between the actual rules in ``index`` and the desired ``rules``.
    Problems in the rules that all Services share come first.
    """
    by_service = group_by(changes, lambda change: change.service)
    explainer = _ChangeExplainer(index, rules)
    return [
        finding
        for service, service_changes in sorted(by_service.items())
        for finding in explainer.explain(service, service_changes)
    ]


class _ChangeExplainer:
    def __init__(self, index: RuleIndex, rules: RuleSet) -> None:
        self._index = index
        self._desired = {
            port_name(owner): dict(compiled.chains)
            for ports in rules.services.values()
            for owner, compiled in ports.items()
        }

    def explain(self, service: str, changes: Sequence[Change]) -> Iterator[Finding]:
        """Yield findings for one Service port, or for the shared rules if ``service`` is empty."""
        if not service:
            for change in changes:
                # KUBE-FIREWALL is shared with the kubelet, so extra rules there are fine.
                is_kubelet_chain = change.chain == chain_names.KUBELET_FIREWALL
                yield from self._explain_chain(
                    change, () if is_kubelet_chain else change.removed, change.added
                )
        elif service not in self._desired:
            yield self._unexpected_service(changes)
        elif self._has_no_rules(service, changes):
            yield self._missing_service(changes)
        else:
            reported: set[str] = set()
            for change in sorted(changes, key=lambda c: not is_balancing_chain(c.chain)):
                if is_balancing_chain(change.chain):
                    yield from self._explain_balancing_chain(change, reported)
                elif change.type is ChangeType.CHANGE or change.chain not in reported:
                    yield from self._explain_chain(change, change.removed, change.added)

    def _has_no_rules(self, service: str, changes: Sequence[Change]) -> bool:
        """Return whether a Service port is absent from the actual rules.

        That means none of its desired chains exist, and ``changes`` has no rules to remove for it.
        """
        if any(change.type is not ChangeType.CREATE and change.removed for change in changes):
            return False
        return not any(self._index.tables.chain("nat", chain) for chain in self._desired[service])

    def _finding(
        self,
        kind: FindingKind,
        change: Change,
        text: str,
        actual: RuleText | None = None,
        desired: RuleText | None = None,
    ) -> Finding:
        return Finding(
            kind=kind,
            family=self._index.tables.family,
            table=change.table,
            chain=change.chain,
            text=text,
            service=change.service,
            rule=actual.text if actual else "",
            number=actual.number if actual else 0,
            expected=desired.text if desired else "",
        )

    def _unexpected_service(self, changes: Sequence[Change]) -> Finding:
        chains = sum(change.type is ChangeType.DELETE for change in changes)
        rules = sum(len(change.removed) for change in changes)
        text = (
            f"this Service port does not exist, but has {pluralize(chains, 'chain')} and"
            f" {pluralize(rules, 'rule')}"
        )
        first = next((change for change in changes if change.removed), changes[0])
        return self._finding(FindingKind.SERVICE_UNEXPECTED, first, text, *first.removed[:1])

    def _missing_service(self, changes: Sequence[Change]) -> Finding:
        first = next(
            (c for c in changes if c.chain == chain_names.SERVICES and c.added), changes[0]
        )
        endpoints = sum(change.chain.startswith(chain_names.SEP) for change in changes)
        text = (
            f"no rules for this Service port, which should use {pluralize(endpoints, 'endpoint')}"
        )
        return self._finding(
            kind=FindingKind.SERVICE_MISSING,
            change=first,
            text=text,
            desired=next(iter(first.added), None),
        )

    def _explain_balancing_chain(self, change: Change, reported: set[str]) -> Iterator[Finding]:
        """Explain the changes to a KUBE-SVC or KUBE-SVL chain, such as stale or missing endpoints.

        The KUBE-SEP chains of those endpoints are added to ``reported``, so that the caller doesn't
        report them again.
        """
        entries = self._index.tables.entries(change.table, change.chain)
        actual = {target_name(entry.rule.target) for entry in entries}
        texts = self._desired[change.service].get(change.chain, ())
        desired = {target_name(parse_rule(text).target) for text in texts}
        stale = {
            _target(rule): rule
            for rule in change.removed
            if _jumps_to_endpoint_not_in(rule, desired)
        }
        missing = {
            _target(rule): rule for rule in change.added if _jumps_to_endpoint_not_in(rule, actual)
        }

        for chain, rule in stale.items():
            text = (
                f"{self._address(change.service, chain)} gets connections, but is not an endpoint"
            )
            yield self._finding(
                kind=FindingKind.ENDPOINT_STALE, change=change, text=text, actual=rule
            )
        for chain, rule in missing.items():
            text = f"the endpoint {self._address(change.service, chain)} gets no connections"
            yield self._finding(
                kind=FindingKind.ENDPOINT_MISSING,
                change=change,
                text=text,
                desired=rule,
            )
        reported |= stale.keys() | missing.keys()

        removed = [rule for rule in change.removed if _target(rule) not in stale]
        added = [rule for rule in change.added if _target(rule) not in missing]
        wrong_algorithm = self._wrong_algorithm(change, texts)
        yield from wrong_algorithm

        # A stale or missing endpoint, or the wrong algorithm, also throws off the probabilities in
        # the chain's other rules. Don't report those as separate problems.
        if stale or missing or wrong_algorithm:
            same = set(map(_without_probability, removed)) & set(map(_without_probability, added))
            removed = [rule for rule in removed if _without_probability(rule) not in same]
            added = [rule for rule in added if _without_probability(rule) not in same]
        yield from self._explain_chain(change, removed, added)

    def _wrong_algorithm(self, change: Change, texts: Sequence[str]) -> list[Finding]:
        """Return one finding if the chain uses the wrong load-balancing algorithm.

        ``texts`` holds the chain's desired rules.
        """
        desired = infer_algorithm(texts)
        for rule in change.removed:
            actual = infer_algorithm([rule.text])
            if actual and desired and actual is not desired:
                text = f"algorithm {actual} instead of {desired}"
                expected = next((r for r in change.added if _target(r) == _target(rule)), None)
                return [self._finding(FindingKind.RULE_DIFFERS, change, text, rule, expected)]
        return []

    def _address(self, service: str, chain: str) -> str:
        """Return the ``ip:port`` that a KUBE-SEP chain is for, falling back to the chain's name."""
        for text in self._desired.get(service, {}).get(chain, ()):
            target = parse_rule(text).target
            if isinstance(target, Dnat):
                return target.destination
        return self._index.endpoint_of(chain) or chain

    def _explain_chain(
        self, change: Change, removed: Sequence[RuleText], added: Sequence[RuleText]
    ) -> Iterator[Finding]:
        """Report a missing or unexpected chain as a whole, and any other change rule by rule."""
        chain = f"the chain {change.chain}"
        if change.chain.startswith(chain_names.SEP):
            chain = f"the chain for endpoint {self._address(change.service, change.chain)}"
        if change.type is ChangeType.CREATE:
            text = f"{chain} is missing"
            yield self._finding(FindingKind.CHAIN_MISSING, change, text, None, *added[-1:])
            return
        if change.type is ChangeType.DELETE:
            text = f"no rule jumps to {chain}"
            yield self._finding(FindingKind.CHAIN_UNEXPECTED, change, text, *removed[:1])
            return
        yield from self._explain_rules(change, removed, added)

    def _explain_rules(
        self, change: Change, removed: Sequence[RuleText], added: Sequence[RuleText]
    ) -> Iterator[Finding]:
        """Report the unexpected, missing, modified and misordered rules in an existing chain.

        A removed rule and an added rule are treated as one modified rule if they have the same
        target, or if no other rule was removed or added.
        """
        missing = list(added)
        for actual in removed:
            desired = next((rule for rule in missing if _target(rule) == _target(actual)), None)
            if desired is None and len(removed) == len(added) == 1:
                desired = missing[0]
            if desired is not None:
                missing.remove(desired)
                text = _differing_parts(_canonical_rule(actual), _canonical_rule(desired))
                yield self._finding(
                    kind=FindingKind.RULE_DIFFERS,
                    change=change,
                    text=text,
                    actual=actual,
                    desired=desired,
                )
            else:
                is_foreign = any(
                    isinstance(match, UnknownMatch) for match in _canonical_rule(actual).matches
                )
                text = "a rule added by another program" if is_foreign else "an unexpected rule"
                yield self._finding(
                    kind=FindingKind.RULE_UNEXPECTED, change=change, text=text, actual=actual
                )

        for desired in missing:
            text = "a rule is missing"
            yield self._finding(
                kind=FindingKind.RULE_MISSING,
                change=change,
                text=text,
                desired=desired,
            )
        if change.moved:
            text = "the rules are in the wrong order"
            yield self._finding(FindingKind.RULE_ORDER, change, text)


def _canonical_rule(rule: RuleText) -> Rule:
    return canonical(parse_rule(rule.text))


def _target(rule: RuleText) -> str:
    return target_name(parse_rule(rule.text).target)


def _without_probability(rule: RuleText) -> Rule:
    return without(Nth, without(Statistic, parse_rule(rule.text)))


def _jumps_to_endpoint_not_in(rule: RuleText, other_targets: set[str]) -> bool:
    target = _target(rule)
    return target.startswith(chain_names.SEP) and target not in other_targets


def _differing_parts(actual: Rule, desired: Rule) -> str:
    """Describe how a rule differs from the desired one, such as "wrong protocol, target"."""
    kinds = {type(match) for match in {*actual.matches} ^ {*desired.matches}}
    if kinds == {Statistic} and actual.target == desired.target:
        return f"probability {_probability(actual)} instead of {_probability(desired)}"
    if kinds == {Nth} and actual.target == desired.target:
        return (
            f"round robin rule matches {_round_robin_share(actual)}"
            f" instead of {_round_robin_share(desired)}"
        )
    parts = sorted({_MATCH_NAMES.get(kind, "condition") for kind in kinds})
    if actual.target != desired.target:
        parts.append("target")
    return f"wrong {', '.join(parts)}"


def _round_robin_share(rule: Rule) -> str:
    match = find_match(rule, Nth)
    return f"1 in {match.one_in} connections" if match else "all connections"


def _probability(rule: Rule) -> str:
    match = find_match(rule, Statistic)
    return f"1/{match.one_in}" if match else "1"
