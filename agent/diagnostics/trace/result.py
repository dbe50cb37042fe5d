"""The result of simulating a packet: its paths through each table, and their outcomes.

A packet can have several paths. They fork at rules that match at random, and at *conditions*:
matches that the tracer can't evaluate, such as a session affinity lookup. A probability of 0
doesn't mean impossible; it marks a path or outcome that is only reached under a condition.
"""

from __future__ import annotations

import enum
from fractions import Fraction

import msgspec

from agent.text import unique

#: Phrases that tell the user what the tracer would need to know in order to evaluate a condition.
#: They go in ``Condition.subjects``.
INCOMING_INTERFACE = "the incoming interface"
OUTGOING_INTERFACE = "the outgoing interface"


class PathEnd(enum.Enum):
    """The final verdict on a packet. ``PASSED`` means that no rule blocked it."""

    PASSED = "passed"
    DROPPED = "dropped"
    REJECTED = "rejected"
    #: The verdict can't be determined from the rules alone.
    UNKNOWN = "unknown"


class Effect(enum.Enum):
    """What a rule did. Each enum value is printed before ``Step.detail``: ``jump to CHAIN``."""

    JUMP = "jump to"
    MARK = "mark becomes"
    TRANSLATE = "destination becomes"
    MASQUERADE = "masquerade"
    ACCEPT = "accept"
    DROP = "drop"
    REJECT = "reject"
    POLICY = "policy"
    QUEUE = "queue to userspace"
    NOTRACK = "not tracked"
    OTHER = ""


class RuleLocation(msgspec.Struct, frozen=True):
    """Identifies a rule. ``number`` is its 1-based position, or 0 for the chain's policy."""

    table: str
    chain: str
    number: int

    @property
    def in_table(self) -> str:
        """The location without the table name, such as ``FORWARD rule 3`` or ``INPUT policy``."""
        if not self.number:
            return f"{self.chain} policy"
        return f"{self.chain} rule {self.number}"

    def __str__(self) -> str:
        return f"{self.table} {self.in_table}"


class Step(msgspec.Struct, frozen=True, tag="step"):
    """A rule that matched the packet and had an effect.

    Attributes:
        detail: The effect's argument, such as a chain name, endpoint or mark.
        text: The rule as printed by iptables-save or nft.
        summary: The part of ``text`` to show in a trace.
        mark: The packet mark after this rule. Not set for a chain policy.
    """

    rule: RuleLocation
    effect: Effect
    detail: str
    text: str = ""
    summary: str = ""
    mark: int = 0


class Condition(msgspec.Struct, frozen=True, tag="condition"):
    """A match that the tracer can't evaluate, and that the rest of the path assumes to hold.

    Attributes:
        text: A description of the match, which is printed after "if".
        affinity_seconds: The affinity timeout if this is a session affinity lookup, otherwise 0.
        subjects: Phrases that name the missing information, such as ``INCOMING_INTERFACE``.
        uses_client_set: Whether the source IP is looked up in an IP set, as for a NetworkPolicy.
    """

    text: str
    affinity_seconds: int = 0
    subjects: tuple[str, ...] = ()
    uses_client_set: bool = False


Steps = tuple[Step | Condition, ...]


class TableTrace(msgspec.Struct, frozen=True):
    """A packet's paths through one table at one hook, as ``(steps, probability)`` pairs."""

    table: str
    hook: str
    paths: list[tuple[Steps, Fraction]]

    def steps(self) -> list[Step | Condition]:
        """Return the steps of all paths, concatenated. Shared steps aren't deduplicated."""
        return [step for steps, _ in self.paths for step in steps]


class Outcome(msgspec.Struct, frozen=True):
    """One possible final result for the packet.

    Attributes:
        endpoint: The DNAT target as ``ip:port``, or empty if the packet wasn't DNATed.
        local: Whether the packet's final destination is this node.
        by: The rule or chain policy that ended the path, or None if the packet passed.
        why: What couldn't be determined, if ``end`` is ``PathEnd.UNKNOWN``.
        source: The SNAT address or a description of it, or empty if the packet wasn't SNATed.
            For a masqueraded packet, this is the source IP of its route, or empty if unknown.
        probability: The fraction of packets with this outcome, or 0 if it depends on a condition.
        conditions: The conditions along one example path to this outcome. There may be other paths.
    """

    end: PathEnd
    endpoint: str = ""
    masqueraded: bool = False
    local: bool = False
    by: RuleLocation | None = None
    why: str = ""
    source: str = ""
    probability: Fraction = Fraction()
    conditions: tuple[Condition, ...] = ()


class Trace(msgspec.Struct, frozen=True):
    """All possible outcomes for a packet, and the tables that affected it, in traversal order."""

    tables: list[TableTrace]
    outcomes: list[Outcome]

    @property
    def default_outcomes(self) -> list[Outcome]:
        """The outcomes that occur if every match that the tracer can't evaluate is false."""
        return [outcome for outcome in self.outcomes if outcome.probability]

    @property
    def conditional_outcomes(self) -> list[Outcome]:
        """The outcomes that can only occur if some condition holds."""
        return [outcome for outcome in self.outcomes if not outcome.probability]

    @property
    def queues(self) -> list[RuleLocation]:
        """The rules that queue the packet to a userspace program, which is assumed to accept it."""
        return self.rules_with(Effect.QUEUE)

    @property
    def endpoints(self) -> set[str]:
        """The endpoints (``ip:port``) that the rules can select."""
        return {outcome.endpoint for outcome in self.outcomes if outcome.endpoint}

    @property
    def unknowns(self) -> list[str]:
        """The missing information that the conditional outcomes depend on, deduplicated."""
        conditions = (
            condition for outcome in self.conditional_outcomes for condition in outcome.conditions
        )
        return list(
            dict.fromkeys(subject for condition in conditions for subject in condition.subjects)
        )

    @property
    def depends_on_client_set(self) -> bool:
        """Whether an outcome depends on looking up the source IP in an IP set."""
        outcomes = self.conditional_outcomes
        return any(c.uses_client_set for outcome in outcomes for c in outcome.conditions)

    def rules_with(self, effect: Effect) -> list[RuleLocation]:
        """Return the distinct rules that have this effect on any path."""
        steps = (step for table in self.tables for step in table.steps() if isinstance(step, Step))
        return unique(step.rule for step in steps if step.effect is effect)
