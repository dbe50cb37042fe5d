"""Simulate a packet's traversal of nftables rules, one statement at a time.

The tracer (``agent.diagnostics.trace``) walks the chains and calls this module for each rule. A
``Path`` is one possible history of the packet. A ``Move`` is one outcome of a rule: a path and
where it goes next.

If a statement is unsupported or depends on an unknown value, the path forks. One branch assumes a
match and records that assumption as a ``Condition``; the other skips to the next rule.
"""

from __future__ import annotations

import ipaddress
from fractions import Fraction
from typing import TYPE_CHECKING

from agent.diagnostics.nftables.elements import Sets
from agent.diagnostics.nftables.expression import (
    Evaluation,
    MissingFieldError,
    compare,
    describe,
    random_numbers,
    random_size,
    source_hash,
    values,
)
from agent.diagnostics.nftables.rule import (
    ANONYMOUS_CHAIN,
    Comparison,
    ConntrackKey,
    Mangle,
    MetaKey,
    NamedStatement,
    Nat,
    Payload,
    Prefix,
    RandomNumber,
    SetReference,
    SetUpdate,
    Verdict,
    VerdictMap,
)
from agent.diagnostics.trace import actions
from agent.diagnostics.trace.actions import LOOPBACK, WHOLE_MARK, Action, NextStep
from agent.diagnostics.trace.claims import Claim, claim_for
from agent.diagnostics.trace.path import HOOKS, BaseChain, Move, Path
from agent.diagnostics.trace.result import (
    INCOMING_INTERFACE,
    OUTGOING_INTERFACE,
    Condition,
    Effect,
    RuleLocation,
)
from agent.diagnostics.trace.tracer import limit_paths
from agent.state.addresses import bracketed
from agent.state.model import Family

if TYPE_CHECKING:
    from collections.abc import Callable

    from agent.diagnostics.nftables.rule import Expression, ListedRule, ListedTable, Statement
    from agent.diagnostics.trace.packet import PacketState

#: Statements that affect neither later rules nor the packet's fate.
_NO_OP_STATEMENTS = {
    *("counter", "log", "set", "map", "last", "dup", "flow", "secmark"),
    *("ct helper", "ct timeout", "ct expectation"),
}
#: Maps each verdict to the tracer's next step and the effect to show in the trace, if any.
_VERDICTS = {
    "accept": (NextStep.ACCEPT, Effect.ACCEPT),
    "drop": (NextStep.DROP, Effect.DROP),
    "reject": (NextStep.REJECT, Effect.REJECT),
    "return": (NextStep.RETURN, None),
    "continue": (NextStep.NEXT, None),
    "jump": (NextStep.JUMP, Effect.JUMP),
    "goto": (NextStep.GOTO, Effect.JUMP),
}
_INTERFACES = {
    **dict.fromkeys(("meta iif", "meta iifname"), INCOMING_INTERFACE),
    **dict.fromkeys(("meta oif", "meta oifname"), OUTGOING_INTERFACE),
}
#: The iptables equivalents of the fields that a path can make claims about.
_CLAIM_OPTIONS = {
    **dict.fromkeys(("meta iif", "meta iifname"), "-i"),
    **dict.fromkeys(("meta oif", "meta oifname"), "-o"),
    **dict.fromkeys(("ip saddr", "ip6 saddr"), "-s"),
}
_NAMED_ACTIONS: dict[str, Callable[[PacketState], Action]] = {
    "notrack": actions.disable_tracking,
    "masquerade": actions.masquerade,
    "queue": actions.queue,
    ANONYMOUS_CHAIN: lambda state: actions.unknown(
        state, "the result depends on an anonymous chain"
    ),
}


def base_chains(listed: ListedTable) -> list[BaseChain]:
    """Return a table's base chains for the tracer, omitting non-IP hooks such as ``ingress``."""
    table = NftablesTable(listed)
    return [
        BaseChain(
            table=table,
            name=name,
            hook=hook.name.upper(),
            priority=hook.priority,
            table_number=listed.handle,
            policy=hook.policy.upper(),
            is_nat=hook.is_nat,
        )
        for name, hook in listed.hooks.items()
        if hook.name.upper() in HOOKS
    ]


class NftablesTable:
    """Adapts a parsed nftables table to the tracer's ``RuleTable`` protocol."""

    def __init__(self, listed: ListedTable) -> None:
        self.name = listed.full_name
        self._chains = listed.chains
        self._sets = Sets(listed)

    def rules(self, chain: str) -> list[ListedRule]:
        """Return a chain's rules in order, or an empty list if the chain doesn't exist."""
        return self._chains.get(chain, [])

    def apply_rule(self, chain: str, rule: ListedRule, path: Path) -> list[Move]:
        """Evaluate a rule against the packet on ``path``, and return every possible outcome."""
        location = RuleLocation(self.name, chain, rule.number)
        return _RuleEvaluator(self._sets, location, rule).run(path)


class _RuleEvaluator:
    """A single evaluation of one rule.

    The methods that evaluate a statement return the paths that continue to the next statement.
    Paths that leave the rule early, on a verdict or a failed match, are collected in ``_moves``.
    """

    def __init__(self, sets: Sets, location: RuleLocation, rule: ListedRule) -> None:
        self._sets = sets
        self._location = location
        self._rule = rule
        self._moves: list[Move] = []

    def run(self, start: Path) -> list[Move]:
        paths = [start]
        for statement in self._rule.statements:
            next_paths: list[Path] = []
            for path in paths:
                for selected, share in self._selections(statement, path):
                    part = path.times(share) if share else path
                    next_paths += self._evaluate_statement(statement, part, selected)
                    limit_paths(len(next_paths) + len(self._moves))
            paths = next_paths
        return self._moves + [Move(path) for path in paths]

    def _selections(self, statement: Statement, path: Path) -> list[tuple[int, Fraction | None]]:
        """List the values that a statement's ``numgen`` or hash can produce, with probabilities.

        Returns ``[(value, None)]`` if only one value is possible, as with the hash of a known
        client IP, and ``[(0, None)]`` if the statement has no ``numgen`` or hash.
        """
        match random_numbers(*_expressions(statement)):
            case [RandomNumber("jhash") as hashed]:
                if (number := source_hash(hashed, path.packet)) is not None:
                    return [(number, None)]
        return _random_selections(statement)

    def _evaluate_statement(self, statement: Statement, path: Path, selected: int) -> list[Path]:
        evaluation = Evaluation(path.packet, self._sets, selected)
        try:
            return self._apply(statement, path, evaluation)
        except MissingFieldError:
            self._moves.append(Move(path))
            return []

    def _apply(self, statement: Statement, path: Path, evaluation: Evaluation) -> list[Path]:
        next_paths: list[Path] = []
        match statement:
            case Comparison():
                next_paths = self._compare(statement, path, evaluation)
            case VerdictMap():
                self._look_up_verdict(statement, path, evaluation)
            case Verdict():
                self._apply_verdict(statement, path)
            case Mangle():
                next_paths = self._apply_action(_mangle(statement, evaluation), path)
            case Nat():
                next_paths = self._apply_action(_apply_nat(statement, evaluation), path)
            case SetUpdate():
                next_paths = [path]
            case NamedStatement(name):
                next_paths = self._apply_named(name, path)
        return next_paths

    def _apply_named(self, name: str, path: Path) -> list[Path]:
        if name in _NO_OP_STATEMENTS:
            return [path]
        if name in _NAMED_ACTIONS:
            return self._apply_action(_NAMED_ACTIONS[name](path.packet.state), path)
        return self._fork(_unknown_condition(name), path)

    def _fork(self, condition: Condition, path: Path, claim: Claim | None = None) -> list[Path]:
        """Fork the path, and return the branch on which ``condition`` holds.

        The other branch skips to the next rule.
        """
        matching, other = path.fork(condition, [claim])
        self._moves += map(Move, other)
        return matching

    def _compare(self, comparison: Comparison, path: Path, evaluation: Evaluation) -> list[Path]:
        name = comparison.right.name if isinstance(comparison.right, SetReference) else ""
        seconds = self._sets.affinity_timeouts.get(name)
        if seconds and self._sets.is_proxy_table:
            # This set holds the clients that session affinity pins to an endpoint. Its elements can
            # expire at any time, so fork even if the client is currently in the set.
            text = f"the client is in affinity set {name} (for {seconds} s)"
            return self._fork(Condition(text, seconds), path)

        result = compare(comparison, evaluation)
        if result:
            return [path]
        # Rules add to this set at run time, so a key that is absent now may match later.
        if seconds:
            return self._fork(_unknown_condition(f"@{name}"), path)
        if result is None:
            claim = _claim(comparison, path.packet.state)
            return self._fork(_unknown_comparison(comparison), path, claim)
        self._moves.append(Move(path))
        return []

    def _look_up_verdict(self, statement: VerdictMap, path: Path, evaluation: Evaluation) -> None:
        """Apply the verdict of each ``vmap`` element that may match.

        Unless one is certain to match, the packet can also fall through to the next rule.
        """
        lookup = statement.lookup
        elements = self._sets.elements(lookup.map)
        for element, is_certain in elements.find(values(lookup.key, evaluation)):
            if not isinstance(element.data, Verdict):
                continue
            if is_certain:
                self._apply_verdict(element.data, path)
                return
            claim = _claim(Comparison(lookup.key, "==", element.key), path.packet.state)
            matching, other = path.fork(_unknown_condition(describe(lookup.key)), [claim])
            for branch in matching:
                self._apply_verdict(element.data, branch)
            if not other:
                return
            (path,) = other
        self._moves.append(Move(path))

    def _apply_verdict(self, verdict: Verdict, path: Path) -> None:
        """Apply a verdict, which ends the rule."""
        next_step, effect = _VERDICTS[verdict.name]
        action = Action(next_step, path.packet.state, effect, detail=verdict.chain)
        self._moves.append(Move(self._record_action(action, path), next_step, verdict.chain))

    def _apply_action(self, action: Action, path: Path) -> list[Path]:
        path = self._record_action(action, path)
        if action.next is NextStep.NEXT:
            return [path]
        self._moves.append(Move(path, action.next, action.detail))
        return []

    def _record_action(self, action: Action, path: Path) -> Path:
        return path.after(action, self._location, text=self._rule.text, summary=self._rule.text)


def _unknown_condition(name: str, claim: str = "matches") -> Condition:
    """Build a condition such as "ct mark matches" for a match that can't be evaluated."""
    return Condition(f"{name} {claim}", subjects=(_INTERFACES.get(name, f"the {name} match"),))


def _unknown_comparison(comparison: Comparison) -> Condition:
    name = describe(comparison.left)
    if name not in _INTERFACES or not isinstance(comparison.right, str):
        return _unknown_condition(name)
    verb = "is not" if comparison.operator == "!=" else "is"
    return _unknown_condition(name, f"{verb} {comparison.right}")


def _claim(comparison: Comparison, state: PacketState) -> Claim | None:
    match comparison:
        case Comparison(left, "==" | "!=" as operator, str(value) | Prefix(value)):
            option = _CLAIM_OPTIONS.get(describe(left), "")
            return claim_for(option, value.replace("*", "+"), state, holds=operator == "==")
    return None


def _expressions(statement: Statement) -> tuple[Expression | None, ...]:
    """Return the expressions on which the effect of a statement depends."""
    match statement:
        case Comparison(left, _, right):
            return left, right
        case VerdictMap(expression) | Mangle(_, expression):
            return (expression,)
        case Nat(address=address, port=port):
            return address, port
    return ()


def _random_selections(statement: Statement) -> list[tuple[int, Fraction | None]]:
    """Return ``(value, probability)`` for a ``numgen`` or hash, treating values as equally likely.

    ``numgen random`` is uniform, and so is ``numgen inc`` over many connections. The hash of an
    unknown client IP is modeled as a new random draw in each rule. Although successive rules hash
    the same IP, they use different seeds, so their results are independent.
    """
    match statement:
        case Comparison(RandomNumber(modulus=modulus, offset=0), "==", 0) if modulus > 1:
            # The rule only tests for 0, so the value 1 can represent all nonzero values.
            return [(0, Fraction(1, modulus)), (1, Fraction(modulus - 1, modulus))]
    size = random_size(*_expressions(statement))
    limit_paths(size)
    if size == 1:
        return [(0, None)]
    return [(number, Fraction(1, size)) for number in range(size)]


# Statements that change a packet -------------------------------------------------------------


def _mangle(statement: Mangle, evaluation: Evaluation) -> Action:
    """Simulate a statement that sets a field, such as ``meta mark set 1``.

    Packet and conntrack marks are tracked. Rewriting an address or the destination port ends the
    trace with an unknown result. Other fields are ignored.
    """
    state = evaluation.packet.state
    match statement.key:
        case MetaKey("mark"):
            mark = values(statement.value, evaluation)[0]
            if not isinstance(mark, int):
                return actions.unknown(state, "the packet gets an unknown mark")
            return actions.change_mark(state, mark, WHOLE_MARK)
        case Payload(field="saddr" | "daddr" | "dport"):
            return actions.unknown(state, f"{describe(statement.key)} is rewritten without NAT")
        case ConntrackKey("mark"):
            return actions.mark_connection(state)
    return Action(NextStep.NEXT, state)


def _apply_nat(nat: Nat, evaluation: Evaluation) -> Action:
    """Simulate ``dnat``, ``snat`` or ``redirect``. ``dnat to :port`` keeps the destination IP."""
    state = evaluation.packet.state
    family = evaluation.packet.packet.family
    if nat.family not in {"", family.nft_name}:
        raise MissingFieldError
    address = state.destination if nat.address is None else nat.address
    if nat.name == "redirect":
        address = LOOPBACK[family]
    endpoint = _endpoint(address, nat.port, evaluation)
    if nat.name == "snat":
        return actions.translate_source(endpoint or "one of several addresses", state)
    if not endpoint:
        return actions.unknown(state, "the DNAT target cannot be determined")
    return actions.translate(endpoint, state)


def _endpoint(address: Expression, port: Expression | None, evaluation: Evaluation) -> str:
    """Evaluate a NAT target to ``ip:port`` or ``ip``, or to an empty string if it is unknown.

    If ``address`` is a map lookup, it can supply the port as well as the IP.
    """
    fields = values(address, evaluation)
    if port is not None:
        fields += values(port, evaluation)
    if None in fields:
        return ""
    is_v4 = evaluation.packet.packet.family is Family.V4
    try:
        ip = str(ipaddress.IPv4Address(fields[0]) if is_v4 else ipaddress.IPv6Address(fields[0]))
    except ValueError:  # the address belongs to the other IP family
        return ""
    return f"{bracketed(ip)}:{fields[1]}" if len(fields) > 1 else ip
