"""Simulate a packet's traversal of a node's netfilter tables, hook by hook.

The first packet of a connection traverses these hooks:

- From another machine or a pod: PREROUTING, then either INPUT, or FORWARD and POSTROUTING.
- From the node itself: OUTPUT and POSTROUTING. If the destination is local, the packet then loops
  back through ``lo`` to PREROUTING and INPUT. It skips their nat chains, because NAT is only
  decided once per connection.

At each hook, the base chains of all iptables and nftables tables run in priority order
(``linux/netfilter_ipv4.h``). The exception is nat chains: the kernel runs them as a group at the
priority of the iptables nat table (``nf_nat_register_fn``), and stops at the first that applies
NAT.

The packet's path forks at rules that match at random, and at *conditions*: matches that can't be
evaluated, such as a session affinity lookup. One packet can therefore leave a base chain in several
states, with different destinations or marks. Equal states are merged, so the next base chain is
evaluated only once per distinct state.
"""

from __future__ import annotations

from fractions import Fraction
from typing import TYPE_CHECKING

import msgspec

from agent.diagnostics.trace.actions import NextStep
from agent.diagnostics.trace.packet import Host, Packet, PacketAtHook, PacketState
from agent.diagnostics.trace.path import HOOKS, BaseChain, Path, merge
from agent.diagnostics.trace.result import (
    Condition,
    Effect,
    Outcome,
    PathEnd,
    RuleLocation,
    Step,
    Steps,
    TableTrace,
    Trace,
)

if TYPE_CHECKING:
    from collections.abc import Iterable

    from agent.diagnostics.trace.claims import Claim
    from agent.diagnostics.trace.path import Move, RuleTable

#: The priority at which the kernel calls all nat chains of a hook.
_NAT_PRIORITIES = {"PREROUTING": -100, "INPUT": 100, "OUTPUT": -100, "POSTROUTING": 100}
#: The hook priority of conntrack. Chains that run earlier see no connection state.
_CONNTRACK_PRIORITY = -200
#: Default limit on the number of rule evaluations in one trace, summed over all paths.
BUDGET = 1_000_000
#: Maximum nesting depth of jumps and gotos.
_MAX_DEPTH = 100
#: Maximum number of paths at a time. The largest Service has two for each of 10,000 endpoints.
_MAX_PATHS = 50_000
#: A long path takes more time and memory to extend, so this many steps count as an evaluation.
_STEPS_PER_EVALUATION = 32
#: Arbitrary probabilities don't cancel out as 1/n does, so their product can grow without bound.
_MAX_DENOMINATOR = 2**4096
_ENDS = {
    NextStep.DROP: PathEnd.DROPPED,
    NextStep.REJECT: PathEnd.REJECTED,
    NextStep.UNKNOWN: PathEnd.UNKNOWN,
}


class TraceLimitError(Exception):
    """The trace was abandoned because the rules have too many paths, nest too deeply or loop."""


def limit_paths(count: int) -> None:
    """Raise TraceLimitError if ``count`` paths are too many to keep in memory."""
    if count > _MAX_PATHS:
        raise TraceLimitError("the rules have too many paths to trace")


def trace(
    chains: Iterable[BaseChain], packet: Packet, host: Host, *, budget: int = BUDGET
) -> Trace:
    """Return all possible paths of a packet through the rules of its IP family.

    Args:
        chains: The base chains of all tables, in any order.
        packet: The packet as it was sent.
        host: The node's addresses and routes.
        budget: The maximum number of rule evaluations.

    Raises:
        ParseError: A rule contains an invalid value.
        TraceLimitError: The budget is exhausted, or jumps are nested too deeply.
    """
    by_hook: dict[str, list[BaseChain]] = {hook: [] for hook in HOOKS}
    for chain in sorted(chains, key=_chain_order):
        by_hook[chain.hook].append(chain)
    return _Tracer(by_hook, packet, host, budget=budget).run()


def _chain_order(chain: BaseChain) -> tuple[int, int, int]:
    """Return a sort key for the order in which chains run: by priority, then newest table first."""
    called_at = chain.priority
    if chain.is_nat:
        called_at = _NAT_PRIORITIES.get(chain.hook, chain.priority)
    return called_at, chain.priority, -chain.table_number


#: Maps each possible packet state to its probability. A state that can only be reached under a
#: condition has unknown odds, which are recorded as 0.
_Packets = dict[PacketState, Fraction]
_Conditions = tuple[Condition, ...]


class _Tracer:
    def __init__(
        self, chains: dict[str, list[BaseChain]], packet: Packet, host: Host, *, budget: int
    ) -> None:
        self._chains = chains
        self._packet = packet
        self._host = host
        self._budget = budget
        self._traces: list[TableTrace] = []
        self._outcomes: dict[Outcome, Fraction] = {}
        #: For each packet state and each outcome, the conditions that must hold to reach it. If
        #: several paths lead there, the one with the fewest conditions is used.
        self._packet_conditions: dict[PacketState, _Conditions] = {}
        self._outcome_conditions: dict[Outcome, _Conditions] = {}
        #: For each packet state, the claims that all paths to it share.
        self._claims: dict[PacketState, frozenset[Claim]] = {}
        #: Whether a packet that the node sent to itself has looped back through ``lo``.
        self._has_looped_back = False
        #: Paths that got a terminal verdict, such as ACCEPT or DROP, under the current base chain.
        self._finished: list[Path] = []

    def run(self) -> Trace:
        packet = self._packet
        state = PacketState(packet.destination, packet.port, packet.mark)
        packets = {state: Fraction(1)}

        if packet.interface == "":
            local, leaving = self._split_local(
                self._traverse_hooks(packets, "OUTPUT", "POSTROUTING")
            )
            self._has_looped_back = True
            packets = leaving | self._traverse_hooks(local, "PREROUTING", "INPUT")
        else:
            local, forwarded = self._split_local(self._traverse_hooks(packets, "PREROUTING"))
            forwarded = self._traverse_hooks(forwarded, "FORWARD", "POSTROUTING")
            packets = self._traverse_hooks(local, "INPUT") | forwarded

        # The packets that remain got through every hook without being blocked.
        for state, probability in packets.items():
            conditions = self._packet_conditions.get(state, ())
            self._add_outcome(
                state, PathEnd.PASSED, last=None, probability=probability, conditions=conditions
            )
        return Trace(
            self._traces,
            [
                msgspec.structs.replace(
                    outcome, probability=probability, conditions=self._outcome_conditions[outcome]
                )
                for outcome, probability in self._outcomes.items()
            ],
        )

    def _is_local(self, state: PacketState) -> bool:
        return self._host.is_local(state.destination)

    def _split_local(self, packets: _Packets) -> tuple[_Packets, _Packets]:
        """Split the packets into those addressed to this node and the rest."""
        local = {state: packets[state] for state in packets if self._is_local(state)}
        return local, {state: packets[state] for state in packets if state not in local}

    def _traverse_hooks(self, packets: _Packets, *hooks: str) -> _Packets:
        """Run the packets through the given hooks in order, and return those that get through."""
        for hook in hooks:
            for chain in self._chains[hook]:
                packets = self._traverse_base_chain(chain, packets)
        return packets

    def _traverse_base_chain(self, chain: BaseChain, packets: _Packets) -> _Packets:
        """Run the packets through a base chain, and return those that get through.

        Also records the paths taken, and an outcome for each path that ends in this chain.
        """
        after: _Packets = {}
        paths: dict[Steps, Fraction] = {}
        conditions_after: dict[PacketState, _Conditions] = {}
        claims_after: dict[PacketState, frozenset[Claim]] = {}
        for state in packets:
            for path in self._paths_through(chain, state):
                probability = packets[state] * path.probability
                paths[path.steps] = paths.get(path.steps, Fraction()) + probability
                limit_paths(max(len(paths), len(after)))
                new = path.packet.state
                conditions = self._packet_conditions.get(state, ()) + path.conditions
                if path.end is None:
                    conditions_after[new] = min(
                        conditions_after.get(new, conditions), conditions, key=len
                    )
                    claims_after[new] = claims_after.get(new, path.claims) & path.claims
                    after[new] = after.get(new, Fraction()) + probability
                else:
                    self._add_outcome(
                        new,
                        path.end,
                        last=path.steps[-1],
                        probability=probability,
                        conditions=conditions,
                    )

        self._packet_conditions |= conditions_after
        self._claims |= claims_after
        if any(paths):
            self._traces.append(TableTrace(chain.table.name, chain.hook, list(paths.items())))
        return after

    def _paths_through(self, chain: BaseChain, state: PacketState) -> list[Path]:
        """Return one packet's paths through a base chain, with the chain's policy applied."""
        start = Path(self._at_hook(chain, state), claims=self._claims.get(state, frozenset()))
        self._charge(start, 1)
        if chain.is_nat and not self._needs_nat(chain.hook, state):
            return [start]

        self._finished = []
        paths = self._traverse_chain(chain.table, chain.name, start)
        if chain.policy not in {"", "ACCEPT"}:
            location = RuleLocation(chain.table.name, chain.name, 0)
            step = Step(location, Effect.POLICY, chain.policy)
            end = PathEnd.DROPPED if chain.policy == "DROP" else PathEnd.UNKNOWN
            paths = [path.then(step)._replace(end=end) for path in paths]
        return self._finished + paths

    def _needs_nat(self, hook: str, state: PacketState) -> bool:
        """Return whether a nat chain at this hook sees the packet.

        Only the first packet of a tracked connection enters nat chains. Even that packet skips:

        - The nat chains at PREROUTING and OUTPUT, once it has been DNATed.
        - The nat chains at INPUT and POSTROUTING, once it has been SNATed.
        - All nat chains, once it has looped back through ``lo``.
        """
        if hook in {"INPUT", "POSTROUTING"}:
            translated = bool(state.masqueraded or state.source)
        else:
            translated = bool(state.endpoint)
        return state.tracked and not self._has_looped_back and not translated

    def _at_hook(self, chain: BaseChain, state: PacketState) -> PacketAtHook:
        """Work out the packet's interfaces at a base chain, and whether conntrack has seen it."""
        hook = chain.hook
        incoming: str | None = ""
        outgoing: str | None = ""
        if hook in {"PREROUTING", "INPUT", "FORWARD"}:
            incoming = "lo" if self._has_looped_back else self._packet.interface
        elif hook == "POSTROUTING" and self._packet.interface != "":
            incoming = None  # only some kernel versions expose the input interface in POSTROUTING
        if hook in {"FORWARD", "OUTPUT", "POSTROUTING"}:
            outgoing = "lo" if self._is_local(state) else self._host.route(state.destination)

        is_before_conntrack = chain.priority < _CONNTRACK_PRIORITY and hook in {
            "PREROUTING",
            "OUTPUT",
        }
        has_connection = not is_before_conntrack or self._has_looped_back
        return PacketAtHook(
            packet=self._packet,
            host=self._host,
            state=state,
            incoming=incoming,
            outgoing=outgoing,
            has_connection=has_connection,
        )

    def _add_outcome(
        self,
        state: PacketState,
        end: PathEnd,
        *,
        last: Step | Condition | None,
        probability: Fraction,
        conditions: _Conditions,
    ) -> None:
        by, why = (last.rule, last.detail) if isinstance(last, Step) else (None, "")
        source = state.source
        if state.masqueraded and self._host.source:
            source = self._host.source(state.destination) or ""
        outcome = Outcome(
            end=end,
            endpoint=state.endpoint,
            masqueraded=state.masqueraded,
            local=self._is_local(state),
            by=by,
            why=why if end is PathEnd.UNKNOWN else "",
            source=source,
        )
        self._outcomes[outcome] = self._outcomes.get(outcome, Fraction()) + probability
        known = self._outcome_conditions.get(outcome, conditions)
        self._outcome_conditions[outcome] = min(known, conditions, key=len)

    # Chains and rules --------------------------------------------------------------------

    def _traverse_chain(
        self, table: RuleTable, name: str, start: Path, depth: int = 0
    ) -> list[Path]:
        """Return the paths that reach the end of a chain or return from it."""
        if depth > _MAX_DEPTH:
            raise TraceLimitError("jumps are nested too deeply or form a loop")

        returned: list[Path] = []
        paths = [start]
        for rule in table.rules(name):
            following: list[Path] = []
            for path in paths:
                moves = table.apply_rule(name, rule, path)
                self._charge(path, max(len(moves) - 1, 1))
                for move in moves:
                    following += self._follow_verdict(table, move, depth, returned)
                    limit_paths(len(following) + len(returned) + len(self._finished))
            if following != paths:
                paths = merge(following, len(start.steps))
        return merge(returned + paths, len(start.steps)) if returned else paths

    def _charge(self, path: Path, evaluations: int) -> None:
        self._budget -= evaluations * (1 + len(path.steps) // _STEPS_PER_EVALUATION)
        if self._budget < 0 or path.probability.denominator > _MAX_DENOMINATOR:
            raise TraceLimitError("the rules have too many paths to trace, or form a loop")

    def _follow_verdict(
        self, table: RuleTable, move: Move, depth: int, returned: list[Path]
    ) -> list[Path]:
        """Follow a rule's verdict, and return the paths that continue to the chain's next rule.

        Paths that return to the calling chain are appended to ``returned``, and those with a
        terminal verdict to ``self._finished``.
        """
        match move.next:
            case NextStep.NEXT:
                return [move.path]
            case NextStep.JUMP:
                return self._traverse_chain(table, move.chain, move.path, depth + 1)
            case NextStep.GOTO:
                returned += self._traverse_chain(table, move.chain, move.path, depth + 1)
            case NextStep.RETURN:
                returned.append(move.path)
            case _:
                self._finished.append(move.path._replace(end=_ENDS.get(move.next)))
        return []
