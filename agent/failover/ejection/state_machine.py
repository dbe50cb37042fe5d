"""The state machine that decides when to eject another node and when to restore it.

Each agent decides by itself, so two agents can disagree about a node.

An unresponsive pod doesn't justify an ejection, since the cause could be a NetworkPolicy or the
workload. It only makes its node a suspect, which triggers probes of the node itself. Each probe
result, together with whether the node's pods have replied to clients, yields an ``_Event`` that
moves the node between these states:

- UNANSWERED: Has never replied to a probe, or a firewall now drops them. It can't be ejected.
- ANSWERING: Healthy.
- EJECTED: Considered dead.
- ON_TRIAL: Still considered dead, but gets traffic again in case the ejection was wrong.
- PROBATION: Alive again and getting traffic, but may have rebooted and lost its pods.
- SUSPENDED: Briefly ejected again, because none of its pods responded during probation.

In a large cluster, a failed probe counts only if a witness (any other node) replied while the
probe was in flight. If none did, this node assumes that it is isolated. Without
witnesses, a brief failure of its own link would eject and then restore every node, rewriting every
Service's rules twice.

While any Service is at the level ``full``, an ejected node is confirmed dead, and loses that
Service's connections, once it has failed every probe for five seconds. In a cluster of any size,
each of those probes needs a witness.
"""

import enum
import math
import random
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass

from agent.backoff import backoff_delay
from agent.failover.ejection.peers import NodePeers
from agent.failover.ejection.probe_limit import ProbeLimit
from agent.proxy.state.ejection import NodeState

#: Minimum time between probes of a suspect. Hardened hosts often accept only one ping per second,
#: so probing more often could make a healthy node stop replying.
_SUSPECT_INTERVAL_SECONDS = 1.0
_EJECTED_INTERVAL_SECONDS = 1.5
#: With more dead nodes than this, that interval grows in proportion, and their probes are routine.
#: All dead nodes then share 27 probes a second.
_MANY_DEAD_NODES = 40
_MAX_UNANSWERED_INTERVAL_SECONDS = 60.0
#: An ejected node gets no traffic that could prove the ejection wrong, so ejections expire.
_MAX_EJECTION_SECONDS = 120.0
_CONFIRMATION_SECONDS = 5.0
#: How long PROBATION can last. By then, either the kubelet is back and reporting on its pods, or
#: Kubernetes has marked the node NotReady (``node-monitor-grace-period`` defaults to 50 s).
_PROBATION_SECONDS = 60.0
#: How long a node stays SUSPENDED. Our nftables rules remember an unresponsive endpoint for five
#: seconds. Waiting longer ensures that old failures have expired when the node gets traffic again.
_SUSPENSION_SECONDS = 6.0
#: If this many probes fail in a row while the node's pods keep responding, assume that a firewall
#: is dropping the probes.
_FIREWALL_THRESHOLD = 3
#: This many dead nodes suggest a rack or zone outage, so every healthy node is probed once.
#: Otherwise each remaining dead node would go unnoticed until a client ran into it.
_ZONE_OUTAGE_THRESHOLD = 10
#: No witness is required if there are at most this many other nodes, because so few nodes really
#: can all fail at once.
_SMALL_CLUSTER_PEERS = 10
#: A witness must reply within this many calls to ``tick`` (0.1 s apart) after a suspect's probe
#: starts. A probe sends its last packet after 0.5 s, so such a reply shows that our own link was up
#: in time. A later reply could mean that the link came back after all the packets were lost.
_WITNESS_TICKS = 4
#: Number of nodes sampled at random each time witnesses are needed.
_WITNESS_SAMPLE_SIZE = 3
#: How long failed probes are ignored after this node was isolated. Once the link is back, Linux
#: retries neighbor resolution once a second, so some nodes become reachable later than others.
_RECONNECT_SECONDS = 1.5
#: How long a probe can go unanswered before we ask the API server whether the node's IP has
#: changed. This is shorter than the probe's timeout, so a new IP can arrive before the probe fails.
_OVERDUE_SECONDS = 0.5
#: Initial backoff between API lookups of one Node's address, and the maximum number of lookups per
#: outage.
_LOOKUP_BACKOFF_SECONDS = 10.0
_MAX_LOOKUPS = 4


class ProbeResult(enum.Enum):
    """The outcome of probing one IP address."""

    #: The target sent an echo reply, a SYN-ACK or an RST.
    REPLIED = enum.auto()
    #: The probe timed out, or the network reported the target as unreachable.
    NO_REPLY = enum.auto()
    #: A local error, such as running out of file descriptors. This says nothing about the target.
    NOT_SENT = enum.auto()


class _Event(enum.Enum):
    """What a finished probe or an expired timer says about a node."""

    #: The node replied to a probe.
    NODE_UP = enum.auto()
    #: Neither the node nor any of its endpoints responded during a probe.
    NODE_DOWN = enum.auto()
    #: A probe failed, but an endpoint on the node responded to a client.
    PROBE_LOST = enum.auto()
    #: ``_FIREWALL_THRESHOLD`` probes in a row failed while the node's endpoints kept responding.
    FIREWALLED = enum.auto()
    #: A recovering (PROBATION or SUSPENDED) node replied, and one of its pods has responded too.
    PODS_UP = enum.auto()
    #: A recovering node replied, but clients have tried its pods and none has responded.
    PODS_DOWN = enum.auto()
    #: The time limit for the node's current state has expired.
    TIMEOUT = enum.auto()


#: The next state, by current state and event. Any other event leaves the state unchanged.
_TRANSITIONS: dict[NodeState, dict[_Event, NodeState]] = {
    NodeState.UNANSWERED: {
        _Event.NODE_UP: NodeState.ANSWERING,
    },
    NodeState.ANSWERING: {
        _Event.NODE_DOWN: NodeState.EJECTED,
        _Event.FIREWALLED: NodeState.UNANSWERED,
    },
    NodeState.EJECTED: {
        _Event.NODE_UP: NodeState.PROBATION,
        _Event.PROBE_LOST: NodeState.PROBATION,
        _Event.TIMEOUT: NodeState.ON_TRIAL,
    },
    NodeState.ON_TRIAL: {
        _Event.NODE_UP: NodeState.PROBATION,
        _Event.PROBE_LOST: NodeState.PROBATION,
        _Event.NODE_DOWN: NodeState.EJECTED,
    },
    NodeState.PROBATION: {
        _Event.PODS_UP: NodeState.ANSWERING,
        _Event.PODS_DOWN: NodeState.SUSPENDED,
        _Event.NODE_DOWN: NodeState.EJECTED,
        _Event.FIREWALLED: NodeState.UNANSWERED,
        _Event.TIMEOUT: NodeState.ANSWERING,
    },
    NodeState.SUSPENDED: {
        _Event.PODS_UP: NodeState.ANSWERING,
        _Event.NODE_DOWN: NodeState.EJECTED,
        _Event.PROBE_LOST: NodeState.PROBATION,
        _Event.TIMEOUT: NodeState.PROBATION,
    },
}
#: Nodes in these states are probed only on demand, as suspects or witnesses or after a zone outage.
#: Nodes in any other state are probed periodically.
_IN_SERVICE = frozenset({NodeState.ANSWERING, NodeState.PROBATION})
_RECOVERING = frozenset({NodeState.PROBATION, NodeState.SUSPENDED})


@dataclass(slots=True)
class _Probe:
    """A probe in flight."""

    #: Whether a failure of this probe can move the node to EJECTED. True for suspects that are
    #: ANSWERING, ON_TRIAL or in PROBATION. Also true for SUSPENDED nodes, where a failure turns the
    #: brief suspension into a full ejection.
    is_decisive: bool
    is_witnessed: bool = False
    ticks: int = 0


@dataclass(slots=True)
class _Node:
    """Another node and its probe history. Times are readings of the detector's clock."""

    name: str
    addresses: tuple[str, ...] = ()
    ip: str = ""  # the address being probed
    is_ip_confirmed: bool = False  # whether the node has replied at that address
    state: NodeState = NodeState.UNANSWERED
    entered_at: float = -math.inf  # when the current state began
    ejected_at: float = -math.inf
    returned_at: float = -math.inf
    probe: _Probe | None = None
    probed_at: float = -math.inf
    next_lookup_at: float = -math.inf
    down_since: float = math.inf  # when the current run of failed, witnessed probes began
    is_confirmed_dead: bool = False
    # A successful probe resets these three counters.
    failures: int = 0  # failed probes while UNANSWERED
    lost_probes: int = 0  # consecutive PROBE_LOST events
    lookups: int = 0

    def next_probe_at(self, dead_count: int) -> float:
        """Return the earliest time at which the next probe may start."""
        if self.state is NodeState.UNANSWERED:
            maximum = _MAX_UNANSWERED_INTERVAL_SECONDS
            return self.probed_at + backoff_delay(self.failures, initial=1.0, maximum=maximum)
        if self.state in _IN_SERVICE:
            return self.probed_at + _SUSPECT_INTERVAL_SECONDS
        return self.probed_at + _EJECTED_INTERVAL_SECONDS * max(1, dead_count / _MANY_DEAD_NODES)

    @property
    def timeout_at(self) -> float:
        """When the current state expires. Time spent SUSPENDED counts toward the probation."""
        probation_end = self.returned_at + _PROBATION_SECONDS
        match self.state:
            case NodeState.EJECTED:
                return self.entered_at + _MAX_EJECTION_SECONDS
            case NodeState.PROBATION:
                return probation_end
            case NodeState.SUSPENDED:
                return min(self.entered_at + _SUSPENSION_SECONDS, probation_end)
            case _:
                return math.inf

    def try_next_address(self) -> None:
        """Probe the node's next address from now on, wrapping around after the last."""
        self.ip = self.addresses[(self.addresses.index(self.ip) + 1) % len(self.addresses)]
        self.is_ip_confirmed = False

    def handle(self, event: _Event, now: float) -> None:
        """Apply ``_TRANSITIONS``, recording when the node is ejected or comes back to life."""
        state = _TRANSITIONS[self.state].get(event)
        if state is None:
            return
        if state is NodeState.EJECTED:
            self.ejected_at = now
            self.lost_probes = 0
        elif self.state.is_dead and not state.is_dead:
            self.returned_at = now
        self.state = state
        self.entered_at = now

    def update_confirmation(self, now: float, *, has_witnessed_failure: bool) -> None:
        """Track how long the node has provably been dead. Call this after each finished probe."""
        is_down = self.state.is_dead and has_witnessed_failure
        self.down_since = min(self.down_since, self.probed_at) if is_down else math.inf
        if now - self.down_since >= _CONFIRMATION_SECONDS:
            self.is_confirmed_dead = True
        elif not self.state.is_dead:
            self.is_confirmed_dead = False


class NodeDetector:
    """Tracks the state of every other node that has endpoints. Not thread-safe.

    Args:
        peers: The other nodes and their endpoints, in both IP families.
        confirms_deaths: Returns whether to confirm deaths, which takes extra probes of witnesses.
        limit: Decides whether a probe may start.
        start_probe: Starts probing an IP address.
        has_replied: Returns whether any of the given endpoint IPs has responded to a client since
            the given time, or None if that can't be determined.
        clock: Returns monotonic time in seconds.

    Attributes:
        is_busy: Whether a probe is in flight or waiting, or any node is a suspect. While this is
            true, ``tick`` should be called every 0.1 s.
    """

    def __init__(
        self,
        peers: NodePeers,
        *,
        confirms_deaths: Callable[[], bool],
        limit: ProbeLimit,
        start_probe: Callable[[str], None],
        has_replied: Callable[[Collection[str], float], bool | None],
        clock: Callable[[], float],
    ) -> None:
        self.is_busy = False
        self._peers = peers
        self._confirms_deaths = confirms_deaths
        self._start_probe = start_probe
        self._limit = limit
        self._has_replied = has_replied
        self._clock = clock
        self._nodes: dict[str, _Node] = {}
        #: Nodes that have a new IP, have a probe in flight, or aren't ANSWERING. ``tick`` visits
        #: only these and the suspects.
        self._active: set[str] = set()
        #: Nodes still waiting for a one-off probe, after a mass outage or a call to ``check``.
        self._to_probe_once: set[str] = set()
        self._dead_count = 0
        self._is_large_cluster = False
        self._last_replied: str | None = None
        self._isolated_until = -math.inf

    @property
    def is_isolated(self) -> bool:
        """Whether ejections are paused because this node could not reach any witness."""
        return self._clock() < self._isolated_until

    def states(self) -> dict[str, NodeState]:
        """Return the state of each node that has endpoints, keyed by node name."""
        unknown = dict.fromkeys(self._peers.unknown_names, NodeState.UNANSWERED)
        return unknown | {name: node.state for name, node in self._nodes.items()}

    def confirmed_dead(self) -> list[str]:
        """Return the names of the nodes that are confirmed dead."""
        return [name for name, node in self._nodes.items() if node.is_confirmed_dead]

    def check(self, ips: Collection[str]) -> None:
        """Treat the nodes of the given endpoint IPs as suspects for one probe."""
        self._to_probe_once |= self._peers.nodes_of(ips)

    def tick(
        self,
        results: Mapping[str, ProbeResult],
        unresponsive: Mapping[str, float] | None,
        sample: Collection[str] = (),
    ) -> bool:
        """Process finished probes and expired timers, and start the probes that are due.

        Args:
            results: The probes that have finished since the last tick, keyed by IP address.
            unresponsive: Maps endpoint IPs to how long they have been unresponsive, in
                seconds. None means that this is unknown, which makes every node a suspect.
            sample: If ``unresponsive`` is None, the unresponsive endpoint IPs that are known.

        Returns:
            Whether ``states`` or ``confirmed_dead`` may have changed.
        """
        has_changed = self._peers.refresh()
        if has_changed:
            self._sync_with_peers()
        urgent = self._peers.nodes_of(unresponsive or sample)
        suspects = set(self._nodes) if unresponsive is None else urgent | self._to_probe_once
        nodes = [self._nodes[name] for name in self._active | suspects]

        for node in nodes:
            before = node.state, node.is_confirmed_dead
            self._advance(node, results.get(node.ip), unresponsive or {}, suspects)
            has_changed |= (node.state, node.is_confirmed_dead) != before
        if has_changed:
            self._count_nodes()

        if self._is_large_cluster or self._confirms_deaths():
            self._seek_witnesses(nodes, suspects, has_reply=ProbeResult.REPLIED in results.values())
        self._schedule_probes(nodes, suspects, urgent)
        return has_changed

    def _sync_with_peers(self) -> None:
        """Add and remove nodes to match the current peers.

        A node whose IP has changed keeps its state, since it may still be dead.
        """
        nodes = {}
        for name, addresses in self._peers.addresses.items():
            node = nodes[name] = self._nodes.get(name) or _Node(name)
            node.addresses = addresses
            if node.ip not in addresses:
                node.ip = addresses[0]
                node.is_ip_confirmed = False
                node.probe = None
                node.probed_at = -math.inf
                self._active.add(name)
        self._nodes = nodes
        self._active.intersection_update(nodes)
        self._to_probe_once.intersection_update(nodes)

    def _count_nodes(self) -> None:
        """Decide whether witnesses are required, and probe all nodes once if many have died."""
        nodes = self._nodes.values()
        reachable = sum(node.state is not NodeState.UNANSWERED for node in nodes)
        self._is_large_cluster = reachable > _SMALL_CLUSTER_PEERS

        dead_count = sum(node.state.is_dead for node in nodes)
        if self._dead_count < _ZONE_OUTAGE_THRESHOLD <= dead_count:
            self._to_probe_once = {node.name for node in nodes if node.state in _IN_SERVICE}
        self._dead_count = dead_count

    # From probe results to events --------------------------------------------------------

    def _advance(
        self,
        node: _Node,
        result: ProbeResult | None,
        unresponsive: Mapping[str, float],
        suspects: set[str],
    ) -> None:
        """Update a node's state if that state has expired or the node's probe has finished."""
        now = self._clock()
        if now >= node.timeout_at:
            node.handle(_Event.TIMEOUT, now)
        if node.probe is None or result is None:
            return

        probe, node.probe = node.probe, None
        if result is ProbeResult.REPLIED:
            self._last_replied = node.name
            node.is_ip_confirmed = True
            node.failures = node.lost_probes = node.lookups = 0
            node.next_lookup_at = min(node.next_lookup_at, now + _LOOKUP_BACKOFF_SECONDS)
            node.handle(self._classify_reply(node, unresponsive), now)
        elif node.state is NodeState.UNANSWERED:
            # Some of the node's addresses might be unreachable from here, so try each in turn.
            node.failures += 1
            node.try_next_address()
        elif result is ProbeResult.NO_REPLY:
            event = self._judge_failure(node, probe, is_suspect=node.name in suspects)
            if event:
                node.handle(event, now)
            # After a change of address, we don't know yet which of the addresses is reachable.
            if not node.is_ip_confirmed:
                node.try_next_address()

        # Even if no Service is at ``full`` anymore, a reply must withdraw an earlier confirmation.
        has_failed = result is ProbeResult.NO_REPLY and probe.is_witnessed
        node.update_confirmation(now, has_witnessed_failure=has_failed and self._confirms_deaths())

    def _classify_reply(self, node: _Node, unresponsive: Mapping[str, float]) -> _Event:
        if node.state not in _RECOVERING:
            return _Event.NODE_UP

        # Ignore host-network endpoints. After a reboot, the node's kernel replies to their clients
        # with RSTs, which would look like a sign of life even though no pod is running.
        pods = self._peers.ips_on(node.name).difference(node.addresses)
        has_replied = self._has_replied(pods, node.ejected_at)
        if has_replied:
            return _Event.PODS_UP

        # A request that was lost before the node was put back in service doesn't count.
        seconds_in_state = self._clock() - node.entered_at
        was_tried = any(unresponsive[ip] < seconds_in_state for ip in unresponsive.keys() & pods)
        return _Event.PODS_DOWN if was_tried and has_replied is False else _Event.NODE_UP

    def _judge_failure(self, node: _Node, probe: _Probe, *, is_suspect: bool) -> _Event | None:
        """Record a failed probe and return its event, or None if it is inconclusive."""
        since = node.ejected_at if node.state.is_dead else node.probed_at
        has_replied = self._has_replied(self._peers.ips_on(node.name), since)
        if has_replied:
            node.lost_probes += 1
            is_firewalled = node.lost_probes >= _FIREWALL_THRESHOLD
            return _Event.FIREWALLED if is_firewalled else _Event.PROBE_LOST
        if has_replied is None or not (probe.is_decisive or is_suspect):
            return None

        if self._is_large_cluster and not probe.is_witnessed:
            # Witnesses are only sought for probes that decide on an ejection. For any other probe,
            # having no witness is normal and doesn't mean that this node is isolated.
            if probe.is_decisive:
                self._isolated_until = self._clock() + _RECONNECT_SECONDS
            return None

        # Ignore a probe that started while this node was isolated.
        return _Event.NODE_DOWN if node.probed_at >= self._isolated_until else None

    # Starting probes ---------------------------------------------------------------------

    def _seek_witnesses(self, nodes: list[_Node], suspects: set[str], *, has_reply: bool) -> None:
        """Look for evidence that this node's own link works while probes are in flight.

        A reply from any node (``has_reply``) is such evidence for all recently started probes.
        If a suspect's probe has been in flight for a whole tick and no node has replied, start
        probing witnesses. A healthy suspect replies sooner, so false alarms cause no extra probes.
        """
        waited = []
        for node in nodes:
            if not (probe := node.probe):
                continue
            probe.ticks += 1
            if probe.ticks <= _WITNESS_TICKS and has_reply:
                probe.is_witnessed = True
            is_unconfirmed = node.state.is_dead and not node.is_confirmed_dead
            needs_witness = probe.is_decisive or (is_unconfirmed and self._confirms_deaths())
            if needs_witness and probe.ticks < _WITNESS_TICKS and not probe.is_witnessed:
                waited.append(probe.ticks)
        if waited:
            # Suspects already get as many probes as is safe, so use them only as a last resort.
            self._probe_witnesses(suspects, may_use_suspects=max(waited) > 1)

    def _probe_witnesses(self, suspects: set[str], *, may_use_suspects: bool) -> None:
        candidates = {
            name: node.ip
            for name, node in self._nodes.items()
            if node.state in _IN_SERVICE and node.probe is None
            if may_use_suspects or name not in suspects
        }
        # A small cluster may have no other peer, but a node without endpoints is a witness too.
        if not self._is_large_cluster:
            others = self._peers.other_nodes
            candidates |= {name: others[name][0] for name in others.keys() - self._nodes.keys()}

        # When most of the cluster is down, a random sample could miss every live node, so add the
        # one that replied most recently.
        names = [
            name for name, ip in candidates.items() if self._limit.has_room(ip, is_urgent=True)
        ]
        sample = random.sample(names, min(_WITNESS_SAMPLE_SIZE, len(names)))
        for name in candidates.keys() & {*sample, self._last_replied}:
            if self._limit.take(candidates[name], is_urgent=True):
                self._start_probe(candidates[name])
                if name in self._nodes:
                    self._track_probe(self._nodes[name], is_suspect=name in suspects)

    def _schedule_probes(self, nodes: list[_Node], suspects: set[str], urgent: set[str]) -> None:
        now = self._clock()
        due = []
        for node in nodes:
            if node.probe:
                self._look_up_if_overdue(node)
            elif node.name in suspects or node.state not in _IN_SERVICE:
                if now >= node.next_probe_at(self._dead_count):
                    due.append(node)
            elif node.state is NodeState.ANSWERING:
                self._active.discard(node.name)
        self.is_busy = bool(suspects or due) or any(node.probe for node in nodes)

        # Start with the nodes that have waited longest. Once one has to wait, so do the others of
        # its urgency. Otherwise, recently probed addresses would keep their room forever.
        has_few_dead = self._dead_count <= _MANY_DEAD_NODES
        refused: set[bool] = set()
        for node in sorted(due, key=lambda node: node.probed_at):
            is_urgent = node.name in urgent or (node.state.is_ejected and has_few_dead)
            if is_urgent not in refused and self._limit.take(node.ip, is_urgent=is_urgent):
                self._start_probe(node.ip)
                self._track_probe(node, is_suspect=node.name in suspects)
            else:
                refused.add(is_urgent)

    def _track_probe(self, node: _Node, *, is_suspect: bool) -> None:
        # A suspended node gets no traffic that could make it a suspect, so always treat it as one.
        is_in_doubt = is_suspect or node.state is NodeState.SUSPENDED
        can_be_ejected = _Event.NODE_DOWN in _TRANSITIONS[node.state]
        node.probe = _Probe(is_decisive=is_in_doubt and can_be_ejected)
        node.probed_at = self._clock()
        self._active.add(node.name)
        if is_suspect:
            self._to_probe_once.discard(node.name)

    def _look_up_if_overdue(self, node: _Node) -> None:
        """Ask the API server whether a node that is slow to reply has changed its address."""
        now = self._clock()
        may_look_up = now >= node.next_lookup_at and node.lookups < _MAX_LOOKUPS
        if may_look_up and now - node.probed_at >= _OVERDUE_SECONDS:
            self._peers.directory.recheck(node.name)
            node.next_lookup_at = now + _LOOKUP_BACKOFF_SECONDS * 2**node.lookups
            node.lookups += 1
