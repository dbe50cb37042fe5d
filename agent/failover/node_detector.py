"""Decide which nodes are dead, and when they return.

Policies, tenants and clients decide whether a pod answers. So a silent endpoint proves nothing, and
only starts a probe of its node, to which no NetworkPolicy applies.

1. Each node that has endpoints gets one probe. Only a node that has answered can be ejected, so a
   firewall between nodes turns ejection off.
2. While an endpoint owes a client an answer, its node gets further probes. Their pause never grows,
   so false alarms cannot postpone the probe that finds a failure.
3. The node is ejected if a probe fails, and none of its endpoints has answered a client meanwhile.
4. Any answer returns the node. If its endpoints answer during three failed probes in a row, a
   firewall is new, and the node is back at step 1.
5. An ejected node gets no new clients that it could answer. So they try it after two minutes.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING

from agent.backoff import backoff_delay
from agent.state.ejection import NodeState
from agent.sync.rate_limit import RateLimit

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping

    from agent.state.node_peers import NodePeers

#: All times are in seconds. These are the pauses between the starts of two probes of a node. A new
#: silence takes up to 0.3 s to start a probe, so a longer pause would let false alarms delay it.
SUSPECT_PAUSE = 0.3
DEAD_PAUSE = 1.5
_LONGEST_UNANSWERED_PAUSE = 60.0
LONGEST_EJECTION = 120.0
#: So many failed probes of a node whose endpoints answer show a new firewall.
_MOST_CONTRADICTIONS = 3
#: So many dead nodes suggest that a rack or a zone has failed, so each node then gets a probe.
#: Otherwise each further dead node would stay in the rules until it has failed a client.
_MANY_DEAD = 10
#: Probes per second of nodes that have not answered yet. Each can add an entry to the kernel's
#: table of neighbors, which by default has room for 1,024 in five seconds.
_FIRST_PROBE_RATE = 100
#: A probe without an answer for so long may have gone to an old address. The lookup can then end
#: before the probe does.
_OVERDUE = 0.5
#: The first pause between two lookups of a node's address, which doubles, and their number. The
#: directory's periodic list finds a later change.
_LOOKUP_PAUSE = 10.0
_MOST_LOOKUPS = 4


@dataclass(slots=True)
class _Node:
    """The probes of a node. An answered probe resets the numbers."""

    name: str
    ip: str
    state: NodeState = NodeState.UNANSWERED
    is_probed: bool = False  # a probe is running
    probed_at: float = -math.inf
    ejected_at: float = -math.inf
    look_up_at: float = -math.inf
    failures: int = 0  # probes that failed in the state UNANSWERED
    contradictions: int = 0  # probes in a row that failed while an endpoint answered
    lookups: int = 0

    @property
    def pause(self) -> float:
        """The least seconds between the starts of two probes."""
        if self.state is NodeState.UNANSWERED:
            return backoff_delay(self.failures, first=1.0, longest=_LONGEST_UNANSWERED_PAUSE)
        return DEAD_PAUSE if self.state.is_dead else SUSPECT_PAUSE


class NodeDetector:
    """The states of the other nodes, for both IP families. One thread uses it.

    Args:
        peers: the nodes with their endpoints.
        start_probe: begins a probe of an address; returns False if that must wait.
        has_answered: returns whether any of some addresses has answered a client since a time;
            None if that is unknown.
        clock: returns the time in seconds.

    Attributes:
        is_busy: a probe is running or waits for its turn, or a node is under suspicion.
    """

    def __init__(
        self,
        peers: NodePeers,
        *,
        start_probe: Callable[[str], bool],
        has_answered: Callable[[Collection[str], float], bool | None],
        clock: Callable[[], float],
    ) -> None:
        self.is_busy = False
        self._peers = peers
        self._start_probe = start_probe
        self._has_answered = has_answered
        self._clock = clock
        self._first_probes = RateLimit(_FIRST_PROBE_RATE, _FIRST_PROBE_RATE, clock)
        self._nodes: dict[str, _Node] = {}
        #: The nodes that need work although no endpoint is silent. A step visits no others.
        self._unsettled: set[str] = set()
        #: The nodes that wait for a probe because many others are dead.
        self._unchecked: set[str] = set()
        self._dead_nodes = 0

    def states(self) -> dict[str, NodeState]:
        """Return the state of each node that has endpoints, by its name."""
        unknown = dict.fromkeys(self._peers.unknown_names, NodeState.UNANSWERED)
        return unknown | {name: node.state for name, node in self._nodes.items()}

    def step(self, answers: Mapping[str, bool | None], silent: Collection[str] | None) -> bool:
        """Decide, and begin the probes that are due. Return whether ``states`` may have changed.

        Args:
            answers: the results of the probes that have ended, by address. None means that this
                node could not send the probe.
            silent: the endpoints that owe a client an answer; None if any endpoint may.
        """
        has_changed = self._peers.refresh()
        if has_changed:
            self._follow_peers()
        suspects = set(self._nodes) if silent is None else self._peers.nodes_of(silent)
        due = []
        self.is_busy = bool(suspects)
        wanted = suspects | self._unchecked
        for name in self._unsettled | wanted:
            node = self._nodes[name]
            before = node.state
            if node.is_probed and node.ip in answers:
                self._record(node, answered=answers[node.ip], is_suspect=name in suspects)
            has_changed |= node.state is not before
            if node.is_probed:
                self.is_busy = True
                self._check_address(node)
            elif node.state is NodeState.ANSWERING and name not in wanted:
                self._unsettled.discard(name)
            elif self._clock() >= node.probed_at + node.pause:
                self.is_busy = True
                due.append(node)
        self._probe(due)
        if has_changed:
            self._count_dead()
        return has_changed

    def _count_dead(self) -> None:
        """Check each answering node once, when the dead nodes become many."""
        dead_nodes = sum(node.state.is_dead for node in self._nodes.values())
        if self._dead_nodes < _MANY_DEAD <= dead_nodes:
            nodes = self._nodes.values()
            self._unchecked = {node.name for node in nodes if node.state is NodeState.ANSWERING}
        self._dead_nodes = dead_nodes

    def _follow_peers(self) -> None:
        """Add and remove nodes. One with a new address keeps its state, because it may be dead."""
        nodes = {}
        for name, (ip, *_) in self._peers.addresses.items():
            node = nodes[name] = self._nodes.get(name) or _Node(name, "")
            if node.ip != ip:
                node.ip = ip
                node.is_probed = False
                node.probed_at = -math.inf
                self._unsettled.add(name)
        self._nodes = nodes
        self._unsettled.intersection_update(nodes)
        self._unchecked.intersection_update(nodes)

    def _record(self, node: _Node, *, answered: bool | None, is_suspect: bool) -> None:
        """Take the result of a probe."""
        node.is_probed = False
        if answered:
            node.state = NodeState.ANSWERING
            node.failures = node.contradictions = node.lookups = 0
            node.look_up_at = min(node.look_up_at, self._clock() + _LOOKUP_PAUSE)
        elif node.state is NodeState.UNANSWERED:
            node.failures += 1
        elif answered is False:
            self._judge(node, is_suspect=is_suspect)
        if node.state is NodeState.EJECTED and self._clock() - node.ejected_at > LONGEST_EJECTION:
            node.state = NodeState.ON_TRIAL

    def _judge(self, node: _Node, *, is_suspect: bool) -> None:
        """Decide about a node that has answered before, and whose probe has failed."""
        since = node.ejected_at if node.state.is_dead else node.probed_at
        has_answered = self._has_answered(self._peers.ips_on(node.name), since)
        is_accused = node.state is NodeState.ANSWERING or (
            node.state is NodeState.ON_TRIAL and is_suspect
        )
        if has_answered:
            node.contradictions += 1
            has_firewall = node.contradictions >= _MOST_CONTRADICTIONS
            node.state = NodeState.UNANSWERED if has_firewall else NodeState.ANSWERING
        elif has_answered is False and is_accused:
            node.state = NodeState.EJECTED
            node.ejected_at = self._clock()
            node.contradictions = 0

    def _check_address(self, node: _Node) -> None:
        """Look up the address of a node whose probe is overdue."""
        now = self._clock()
        is_due = now >= node.look_up_at and node.lookups < _MOST_LOOKUPS
        if is_due and now - node.probed_at >= _OVERDUE:
            self._peers.directory.look_up(node.name)
            node.look_up_at = now + _LOOKUP_PAUSE * 2**node.lookups
            node.lookups += 1

    def _probe(self, due: list[_Node]) -> None:
        """Begin probes. Nodes that can be ejected come first, in the order of their last probes."""
        due.sort(key=lambda node: (node.state is NodeState.UNANSWERED, node.probed_at))
        for node in due:
            if node.state is NodeState.UNANSWERED and not self._first_probes.take():
                return
            if not self._start_probe(node.ip):
                return
            node.is_probed = True
            node.probed_at = self._clock()
            self._unsettled.add(node.name)
            self._unchecked.discard(node.name)
