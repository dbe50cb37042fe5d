"""Evaluate iptables rules for the packet tracer behind ``onenth explain``.

A *path* is one way that a simulated packet can traverse a table. It forks at rules that match at
random, and at *conditions*: matches that can't be evaluated, such as a session affinity lookup.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

import msgspec

from agent.diagnostics.iptables.match_evaluator import as_fraction, evaluate_rule
from agent.diagnostics.iptables.tables import Tables, target_name
from agent.diagnostics.iptables.target_effects import NO_OP_TARGETS, apply_target
from agent.diagnostics.trace.claims import Claim, claim_for
from agent.diagnostics.trace.path import BaseChain, Move, Path
from agent.diagnostics.trace.result import (
    INCOMING_INTERFACE,
    OUTGOING_INTERFACE,
    Condition,
    RuleLocation,
)
from agent.errors import ParseError
from agent.modes.iptables.syntax.rule import Recent
from agent.text import probability_text

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from agent.diagnostics.iptables.match_evaluator import MatchResult
    from agent.diagnostics.trace.actions import Action
    from agent.diagnostics.trace.packet import PacketState
    from agent.modes.iptables.syntax.save_parser import Chain, Entry

#: The priority of each table's chain at each hook (``linux/netfilter_ipv4.h``).
_PRIORITIES = {
    "PREROUTING": {"raw": -300, "mangle": -150, "nat": -100},
    "INPUT": {"mangle": -150, "filter": 0, "security": 50, "nat": 100},
    "FORWARD": {"mangle": -150, "filter": 0, "security": 50},
    "OUTPUT": {"raw": -300, "mangle": -150, "nat": -100, "filter": 0, "security": 50},
    "POSTROUTING": {"mangle": -150, "nat": 100},
}
#: The parts of a rule to omit from its summary: boilerplate options and the target.
_NOISE = re.compile(r"-m (comment|tcp|udp|sctp) |--comment |-m statistic --mode random |-[jg] .*")
_PROBABILITY = re.compile(r"--probability ([0-9.]+)")
_SOURCE_SET_MATCH = re.compile(r"-m set .*--match-set \S+ src")
#: Matches a single, possibly negated option that gives the same result if it is tested again.
_REPEATABLE = re.compile(r"-m (?:set|physdev|addrtype|owner) (! )?(--\S+(?: [^-! ]\S*){0,2})")
_NTH = re.compile(r"-m statistic --mode nth --every (\d+)(?: --packet \d+)?")


def base_chains(
    tables: Tables, numbers: Mapping[str, int] | None = None, *, prefix: str = ""
) -> list[BaseChain]:
    """Return the built-in chains with their hooks and priorities, as entry points for a trace.

    Args:
        tables: The rules of one IP family.
        numbers: With iptables-nft, each table's kernel handle, keyed by name. Newer tables have
            higher handles, and their chains run first when priorities are equal.
        prefix: Prepended to the table names shown in the trace.
    """
    chains = []
    for hook, priorities in _PRIORITIES.items():
        for name, priority in priorities.items():
            chain = tables.chain(name, hook)
            if chain is None:
                continue
            base_chain = BaseChain(
                table=IptablesTable(prefix + name, tables.tables[name]),
                name=hook,
                hook=hook,
                priority=priority,
                table_number=numbers.get(name, 0) if numbers else 0,
                policy=chain.policy,
                is_nat=name == "nat",
            )
            chains.append(base_chain)
    return chains


class IptablesTable:
    """Adapts an iptables table to the tracer's ``RuleTable`` protocol."""

    def __init__(self, name: str, chains: Mapping[str, Chain]) -> None:
        self.name = name
        self._chains = chains

    def rules(self, chain: str) -> list[Entry]:
        """Return a chain's rules in order, or an empty list if the chain doesn't exist."""
        return self._chains[chain].entries if chain in self._chains else []

    def apply_rule(self, chain: str, rule: Entry, path: Path) -> list[Move]:
        """Evaluate a rule against the packet on ``path``, and return each possible result.

        If the rule may or may not match, the path forks, with the matching case first. Rules that
        can't affect the outcome, such as LOG rules, never cause a fork.

        Raises:
            ParseError: The rule contains an invalid value.
        """
        location = RuleLocation(self.name, chain, rule.number)
        try:
            result = evaluate_rule(rule.rule, path.packet)
        except ParseError as error:
            raise ParseError(f"{location}: {error}") from error
        if result is None:
            return [Move(path)]

        condition = _condition(result)
        if condition is None and result.probability == 1:
            return [self._apply_target(location, rule, path)]
        if (target_name(rule.rule.target) or "LOG") in NO_OP_TARGETS:
            return [Move(path)]
        if condition is not None:
            matching, other = path.fork(condition, list(_claims(result, path.packet.state)))
            moves = [self._apply_target(location, rule, branch) for branch in matching]
            return moves + [Move(branch) for branch in other]
        taken = self._apply_target(location, rule, path.times(result.probability))
        return [taken, Move(path.times(1 - result.probability))]

    def _apply_target(self, location: RuleLocation, entry: Entry, path: Path) -> Move:
        """Apply a matching rule's target, and record its effect on the path."""
        state = path.packet.state
        family = path.packet.packet.family
        action = apply_target(
            target=entry.rule.target, state=state, family=family, chains=self._chains
        )
        described = msgspec.structs.replace(action, detail=_detail(entry, action))
        path = path.after(described, location, text=entry.text, summary=_summary(entry.text))
        return Move(path, action.next, action.detail)


def _summary(text: str) -> str:
    """Abbreviate a rule's matches for display, showing probabilities as fractions."""

    def as_fraction_text(match: re.Match[str]) -> str:
        return f"--probability {probability_text(as_fraction(match[1]))}"

    text = _NTH.sub(r"round robin: 1 of \1", text)
    return _PROBABILITY.sub(as_fraction_text, _NOISE.sub("", text))


def _condition(result: MatchResult) -> Condition | None:
    """Describe a rule's matches that couldn't be evaluated, or return None if there are none.

    A random match alone isn't a condition, because its probability is known.
    """
    parts = [f"{text} holds" for text in result.unknown]
    seconds = 0
    if (recent := result.affinity) is not None:
        seconds = 0 if result.unknown else recent.seconds
        parts.append(f"the client is in affinity list {recent.name} (for {recent.seconds} s)")
    if result.unknown and result.probability != 1:
        parts.append(f"random selection with probability {result.probability}")
    subjects = tuple(map(_subject, result.unknown))
    uses_client_set = any(map(_SOURCE_SET_MATCH.match, result.unknown))
    return Condition(" and ".join(parts), seconds, subjects, uses_client_set) if parts else None


def _claims(result: MatchResult, state: PacketState) -> Iterator[Claim | None]:
    for match in result.unknown:
        if parts := _REPEATABLE.fullmatch(match):
            after_nat = state.endpoint, state.masqueraded, state.source
            yield Claim(f"{parts[2]} {after_nat}", prefix="", holds=not parts[1])
            continue
        option, _, value = match.removeprefix("! ").partition(" ")
        yield claim_for(option, value, state, holds=not match.startswith("! "))
    if result.affinity or result.probability != 1:
        yield None


def _subject(match: str) -> str:
    """Name what a match depends on, for display: ``-i eth0`` gives "the incoming interface"."""
    option, _, rest = match.removeprefix("! ").partition(" ")
    if _SOURCE_SET_MATCH.match(match):
        return "the clients in an IP set"
    if option == "-m":
        return f"the {rest.partition(' ')[0]} match"
    return {"-i": INCOMING_INTERFACE, "-o": OUTGOING_INTERFACE}.get(option, f"the {option} match")


def _detail(entry: Entry, action: Action) -> str:
    for match in entry.rule.matches:
        if isinstance(match, Recent) and not match.seconds:
            return f"{action.detail}, the client is added to affinity list {match.name}"
    return action.detail
