"""The types shared by the packet tracer and the iptables and nftables rule evaluators.

A *path* is one way that a simulated packet can traverse a table. Paths fork at rules that match at
random, and at *conditions*: matches that the tracer can't evaluate, such as a session affinity
lookup. The odds that a condition holds are unknown, so a path that depends on one is marked with a
probability of 0.
"""

from __future__ import annotations

from fractions import Fraction
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

import msgspec

from agent.diagnostics.trace.actions import NextStep
from agent.diagnostics.trace.result import Condition, Effect, PathEnd, Step, Steps

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from agent.diagnostics.trace.actions import Action
    from agent.diagnostics.trace.claims import Claim
    from agent.diagnostics.trace.packet import PacketAtHook, PacketState
    from agent.diagnostics.trace.result import RuleLocation

#: The netfilter hooks for IP packets, spelled like the built-in iptables chains.
HOOKS = ("PREROUTING", "INPUT", "FORWARD", "OUTPUT", "POSTROUTING")
#: A path stops recording claims at this number, so that a long allowlist stays cheap to trace.
_MAX_CLAIMS = 32


class Path(NamedTuple):
    """A packet's progress through one table so far.

    Attributes:
        packet: The packet as modified by ``steps``.
        steps: The rules that had an effect. A rule that only matches under a condition is preceded
            by that ``Condition``.
        probability: The fraction of packets that take this path, or 0 if it depends on a condition.
        end: Why the packet goes no further, or None if it continues.
        claims: What the matches so far imply about the unknown fields of the packet.
    """

    packet: PacketAtHook
    steps: Steps = ()
    probability: Fraction = Fraction(1)
    end: PathEnd | None = None
    claims: frozenset[Claim] = frozenset()

    @property
    def conditions(self) -> tuple[Condition, ...]:
        """The conditions that must all hold for a packet to take this path."""
        return tuple(step for step in self.steps if isinstance(step, Condition))

    def then(self, step: Step | Condition) -> Path:
        """Return a copy with ``step`` appended. Appending a condition sets the probability to 0."""
        probability = self.probability if isinstance(step, Step) else Fraction()
        return self._replace(steps=(*self.steps, step), probability=probability)

    def fork(
        self, condition: Condition, claims: Sequence[Claim | None]
    ) -> tuple[list[Path], list[Path]]:
        """Return the branch on which a condition holds, and the one on which it doesn't.

        ``claims`` has an item for each match in the condition, which is None if the match makes no
        claim. Either list is empty if its branch would contradict this path.
        """
        undecided = []
        for claim in claims:
            result = claim.given(self.claims) if claim else None
            if result is False:
                return [], [self]
            if result is None:
                undecided.append(claim)
        if not undecided:
            return [self], []

        matching = self.then(condition)
        if len(self.claims) >= _MAX_CLAIMS:
            return [matching], [self]
        matching = matching._replace(claims=self.claims.union(filter(None, undecided)))

        # If a condition with several matches is false, we can't tell which match failed.
        only = undecided[0] if len(undecided) == 1 else None
        opposite = {only._replace(holds=not only.holds)} if only else set()
        return [matching], [self._replace(claims=self.claims | opposite)]

    def after(self, action: Action, rule: RuleLocation, *, text: str, summary: str) -> Path:
        """Return the path that results from applying a rule's action.

        ``text`` is the full text of the rule, and ``summary`` is the part to show in a trace.
        """
        path = self
        if action.effect is not None:
            step = Step(rule, action.effect, action.detail, text, summary, mark=action.state.mark)
            path = self.then(step)
        if action.state is self.packet.state:
            return path
        return path._replace(packet=msgspec.structs.replace(self.packet, state=action.state))

    def times(self, probability: Fraction) -> Path:
        """Return the branch of this path that the given fraction of its packets take."""
        return self._replace(probability=self.probability * probability)


class Move(NamedTuple):
    """One possible result of evaluating a rule: the updated path and the verdict.

    ``chain`` is the target of a jump or goto.
    """

    path: Path
    next: NextStep = NextStep.NEXT
    chain: str = ""


class RuleTable(Protocol):
    """The interface through which the tracer evaluates an iptables or nftables table."""

    @property
    def name(self) -> str:
        """The table's name as displayed in a trace."""

    def rules(self, chain: str) -> Sequence[Any]:
        """Return a chain's rules in order, or an empty sequence if the chain doesn't exist."""

    def apply_rule(self, chain: str, rule: Any, path: Path) -> list[Move]:
        """Evaluate a rule against the packet on ``path``, and return every possible result.

        Raises:
            ParseError: The rule contains an invalid value.
        """


class BaseChain(NamedTuple):
    """A chain that is attached to a netfilter hook.

    Attributes:
        hook: One of ``HOOKS``.
        table_number: Higher for newer tables. Breaks ties between chains of equal priority.
        policy: ``ACCEPT`` or ``DROP``.
        is_nat: Whether this is a nat chain, which only sees the first packet of a connection.
    """

    table: RuleTable
    name: str
    hook: str
    priority: int
    table_number: int
    policy: str
    is_nat: bool


def merge(paths: Iterable[Path], base: int) -> list[Path]:
    """Combine equivalent paths, so that their number doesn't grow exponentially with the rules.

    Paths with the same steps and packet state become one, with their total probability. Trailing
    jumps and conditions are ignored in this comparison: for example, jumping to a chain in which no
    rule matches is equivalent to not jumping at all.

    A path that depends on a condition is dropped if another path leaves the packet in the same
    state, because later rules treat both alike. If every path to a state depends on a condition,
    the shortest is kept as an example. Paths to the same state keep only the claims that they
    share, because each may stand for those that were dropped.

    Args:
        paths: Paths that have reached the same point in a chain.
        base: How many steps the paths had when they entered that chain. Only steps added since
            then can be ignored as trailing jumps or conditions.
    """
    merged: dict[tuple[PacketState, Steps], Path] = {}
    claims: dict[PacketState, frozenset[Claim]] = {}
    for path in sorted(paths, key=lambda path: 0 if path.probability else len(path.steps)):
        state = path.packet.state
        is_redundant = not path.probability and state in claims
        claims[state] = claims.get(state, path.claims) & path.claims
        if is_redundant:
            continue

        end = len(path.steps)
        while end > base and _is_jump_or_condition(path.steps[end - 1]):
            end -= 1
        key = state, path.steps[:end]
        if key in merged:
            merged[key] = merged[key]._replace(
                probability=merged[key].probability + path.probability
            )
        elif any(isinstance(step, Condition) for step in path.steps[end:]):
            merged[key] = path
        else:
            merged[key] = path._replace(steps=path.steps[:end])
    return [path._replace(claims=claims[state]) for (state, _), path in merged.items()]


def _is_jump_or_condition(step: Step | Condition) -> bool:
    return isinstance(step, Condition) or step.effect is Effect.JUMP
