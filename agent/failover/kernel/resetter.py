"""The thread that resets established TCP connections to dead endpoints.

An endpoint has *departed* when Kubernetes removes it from a Service port. With ``failover`` set to
``full``, an endpoint also departs when the agent finds its node unreachable and stops using it. A
departed endpoint becomes a *candidate* if a conntrack scan shows that it still has connections.

Candidates are checked in one-second *rounds*. The first round *probes* the endpoint with pings and
new TCP connections. Later rounds inject SYNs into a sample of its existing connections, to which a
live kernel replies with a challenge ACK. Other nodes are probed as *witnesses*, to rule out a
failure of this node's own link. A candidate that fails every round is dead. See
``agent.failover.reset_policy`` for details.

A client only accepts an RST with the right sequence number, which conntrack doesn't expose. So the
thread forges a SYN-ACK from the endpoint to the client, and then deletes the conntrack entry. The
client replies with a challenge ACK, which carries that number. A rule in the failover table
(``onenth-failover`` in nftables) rejects the ACK, which makes the kernel send a valid RST.
"""

from __future__ import annotations

import secrets
import threading
import time
from collections import defaultdict
from typing import TYPE_CHECKING

from agent.errors import KernelError
from agent.failover.eject_rules import RESET_TRIGGER_SEQUENCE, UNTRACKED_SEQUENCE
from agent.failover.kernel.prober import Prober, ProbeTarget, is_unroutable
from agent.failover.kernel.raw_sender import RawSender
from agent.failover.kernel.table import FailoverTable, ReplyReader
from agent.failover.packets import ACK, SYN
from agent.failover.probes import ProbeResult, choose_witnesses
from agent.failover.reset_policy import (
    MAX_NEW_CHECKS,
    ResetCandidate,
    due_candidates,
    scan_interval,
)
from agent.failover.sets import LAST_REPLY, overflow_counter
from agent.kernel import conntrack
from agent.kernel.netlink import NetlinkSocket
from agent.kernel.worker import Worker
from agent.state.destinations import Destinations
from agent.sync.events import ConnectionsReset

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable

    from agent.cluster.objects import Key
    from agent.failover.reset_policy import DepartureReason, ResetPolicy
    from agent.state.model import Family
    from agent.state.node_peers import NodePeers
    from agent.sync.events import DestinationsChanged, ReportEvent

_ROUND_SECONDS = 1.0
_POLL_SECONDS = 0.1
#: Number of a candidate's connections that are used to check it.
_SAMPLE_SIZE = 3
#: Number of a witness's addresses that are probed, in case the first is unreachable from here.
_WITNESS_ADDRESSES = 2
#: Maximum number of connections to one endpoint that are reset at once. The rest follow later.
_MAX_RESETS = 20_000
_DELETE_BATCH_SIZE = 128

#: A Service, the name of one of its ports, and an endpoint IP.
_CandidateKey = tuple["Key", str, str]


class Resetter(Worker):
    """Checks the candidates of one IP family, and resets the connections of the dead ones.

    Args:
        family: The IP family.
        policy: Decides which endpoints are candidates.
        peers: Provides the witnesses.
        report: Called with a ``ConnectionsReset`` event for each dead endpoint.
        count_probe: Called with the target IP of each probe.
        can_reset: Returns whether the failover table is in place and supports resets.
    """

    cpu_share = 1 / 6

    def __init__(
        self,
        family: Family,
        policy: ResetPolicy,
        peers: NodePeers,
        *,
        report: ReportEvent,
        count_probe: Callable[[str], None],
        can_reset: Callable[[], bool],
    ) -> None:
        super().__init__("resets", "cannot reset connections to dead endpoints, retrying")
        self._family = family
        self._policy = policy
        self._peers = peers
        self._report = report
        self._can_reset = can_reset
        self._prober = Prober(2 * MAX_NEW_CHECKS, count_probe)
        self._destinations = Destinations()
        self._lock = threading.Lock()
        #: Endpoint IPs to look for in the next scan, with their node names. Guarded by the lock.
        self._departed: dict[str, frozenset[str]] = {}
        self._needs_full_scan = True  # endpoints may have been removed while no agent was running
        self._scan_at = 0.0
        self._candidates: dict[_CandidateKey, ResetCandidate] = {}
        self._samples: dict[ResetCandidate, list[conntrack.ConntrackEntry]] = {}
        self._last_witness: str | None = None

    def update(self, event: DestinationsChanged, *, is_first: bool) -> None:
        """Queue the endpoints that departed in a sync for the next conntrack scan.

        Called from the sync thread. ``is_first`` marks the first sync since startup, which wakes
        this thread for its initial full scan.
        """
        self._destinations = event.destinations
        departed = {
            endpoint.ip: frozenset(filter(None, [endpoint.node]))
            for change in event.changes
            for endpoint in self._policy.departed_endpoints(change)
        }
        with self._lock:
            self._departed |= departed
        if is_first or departed:
            self.wake()

    def stop(self) -> None:
        """Stop the thread and close its sockets."""
        super().stop()
        self._prober.close()

    def step(self) -> float | None:
        """Look for new candidates if a scan is due, then run one round of checks.

        Returns the number of seconds until the next step, or None to sleep until woken.
        """
        # The failover table's rules record endpoints' replies. Without them, a live endpoint could
        # look dead, so discard the checks in progress.
        if not self._can_reset():
            self._start_over()
            return _ROUND_SECONDS

        try:
            if (self._needs_full_scan or self._departed) and time.monotonic() >= self._scan_at:
                self._scan()
            if due := self._take_due_candidates():
                self._run_round(due)
                return 0.0
        except KernelError:
            self._start_over()
            raise
        has_work = self._candidates or self._departed or self._needs_full_scan
        return _ROUND_SECONDS if has_work else None

    # Finding candidates ------------------------------------------------------------------

    def _start_over(self) -> None:
        self._needs_full_scan = True
        self._candidates.clear()
        self._samples.clear()
        with self._lock:
            self._departed.clear()

    def _scan(self) -> None:
        """Turn the departed endpoints that have connections into candidates."""
        with self._lock:
            departed, self._departed = self._departed, {}
        started = self.cpu_time()
        ips = None if self._needs_full_scan else departed
        found = self._find_connections(ips, states={"established"}, limit=_SAMPLE_SIZE)
        self._needs_full_scan = False
        self._scan_at = time.monotonic() + scan_interval(self.cpu_time() - started)

        for key, sample in found.items():
            service, _, ip = key
            nodes = departed.get(ip) or frozenset(self._peers.nodes_of([ip]))
            candidate = self._candidates.setdefault(key, ResetCandidate(service, ip, nodes))
            self._samples[candidate] = sample

    def _find_connections(
        self, ips: Collection[str] | None, *, states: Collection[str], limit: int
    ) -> dict[_CandidateKey, list[conntrack.ConntrackEntry]]:
        """Return up to ``limit`` connections per departed endpoint in ``ips`` (None for all)."""
        keys: dict[tuple[conntrack.Address, conntrack.Address], _CandidateKey | None] = {}
        found: dict[_CandidateKey, list[conntrack.ConntrackEntry]] = defaultdict(list)
        for entry in conntrack.tcp_dnat(self._family, ips):
            pair = entry.destination, entry.endpoint
            if pair not in keys:
                keys[pair] = self._key_if_departed(entry)
            key = keys[pair]
            if not key or len(found.get(key, ())) >= limit:
                continue
            # Skip other conntrack zones, such as Open vSwitch's. We can't check those connections,
            # because the SYNs that we inject wouldn't match their conntrack entries.
            if conntrack.tcp_state(entry) in states and conntrack.is_in_default_zone(entry):
                found[key].append(entry)
        return found

    def _key_if_departed(self, entry: conntrack.ConntrackEntry) -> _CandidateKey | None:
        ip, _ = entry.endpoint
        destination = self._destinations.at("tcp", entry.destination)
        if destination and self._policy.departure(destination, ip):
            return destination.port.service, destination.port.port_name, ip
        return None

    def _take_due_candidates(self) -> dict[ResetCandidate, DepartureReason]:
        """Return the candidates to check in this round, and drop those that no longer qualify."""
        now = time.monotonic()
        keys = {candidate: key for key, candidate in self._candidates.items()}
        due = {}
        for candidate in due_candidates(keys, now):
            # Drop closed connections from the sample. A SYN injected into a closed connection would
            # start a new handshake.
            sample = conntrack.still_established(self._family, self._samples[candidate])
            self._samples[candidate] = sample
            if not sample or self._key_if_departed(sample[0]) != keys[candidate]:
                self._rescan_later(keys[candidate])
            elif departure := self._reason_to_reset(candidate):
                due[candidate] = departure
            else:
                candidate.end_check(now)
        return due

    def _rescan_later(self, key: _CandidateKey) -> None:
        """Drop a candidate. The next scan brings it back if it has other connections."""
        candidate = self._candidates.pop(key)
        del self._samples[candidate]
        with self._lock:
            self._departed[candidate.ip] = candidate.nodes

    def _reason_to_reset(self, candidate: ResetCandidate) -> DepartureReason | None:
        destination = self._destinations.at("tcp", self._samples[candidate][0].destination)
        return self._policy.reason_to_reset(destination, candidate) if destination else None

    # Checking candidates -----------------------------------------------------------------

    def _run_round(self, due: dict[ResetCandidate, DepartureReason]) -> None:
        # A pod that replied to a client in the last second is clearly alive, so don't probe it.
        since = time.monotonic() - _ROUND_SECONDS
        unrecorded_before = self._count_unrecorded_replies()
        quiet = _without_traffic(due, since)
        pods = {c: self._probe_target(c) for c in quiet if not c.failed_rounds}
        witnesses = self._witnesses() if any(c.needs_witness for c in quiet) else {}

        with RawSender(self._family) as sender:
            challenged = [c for c in quiet if c.failed_rounds and self._send_syns(sender, c)]
        results = self._probe_for_one_round([*witnesses, *pods.values()])
        if self.is_stopping or not self._can_reset():
            return

        # Work out which witnesses and candidates replied during the round.
        replied = {name for t, name in witnesses.items() if results.get(t) is ProbeResult.REPLIED}
        self._last_witness = min(replied, default=self._last_witness)
        other_nodes = self._peers.other_node_names()
        failed_probe = [c for c in pods if results.get(pods[c]) is ProbeResult.NO_REPLY]
        unresponsive = _without_traffic([*failed_probe, *challenged], since)
        if unrecorded_before is None or self._count_unrecorded_replies() != unrecorded_before:
            # The failover table is missing, or failed to record a reply. Any candidate could have
            # replied unnoticed, so none of them counts as unresponsive in this round.
            unresponsive.clear()

        for candidate, departure in due.items():
            is_conclusive = not candidate.needs_witness or candidate.is_witnessed(
                departure, other_nodes, replied
            )
            if candidate in unresponsive and is_conclusive:
                candidate.failed_rounds += 1
            else:
                candidate.end_check(time.monotonic())
        self._reset_dead_endpoints()

    def _count_unrecorded_replies(self) -> float | None:
        """Return how many TCP replies from endpoints the failover table has failed to record.

        The table records replies in the ``last-reply`` set, and can miss them if that set is full.
        The count is cumulative. Returns None if the counter can't be read.
        """
        return FailoverTable(self._family).counter(overflow_counter(LAST_REPLY.name))

    def _probe_target(self, candidate: ResetCandidate) -> ProbeTarget:
        return ProbeTarget(*self._samples[candidate][0].endpoint, refusal_is_reply=False)

    def _witnesses(self) -> dict[ProbeTarget, str]:
        """Choose the witnesses for a round, and map each of their probe targets to a node name."""
        nodes = self._peers.other_nodes
        names = choose_witnesses(nodes.keys() - self._policy.dead_nodes, self._last_witness)
        return {ProbeTarget(ip): name for name in names for ip in nodes[name][:_WITNESS_ADDRESSES]}

    def _send_syns(self, sender: RawSender, candidate: ResetCandidate) -> bool:
        """Inject a SYN into each of the candidate's sampled connections.

        Returns whether a missing reply should count against the endpoint: True if any SYN was sent
        or the route to the endpoint is gone, and False if sending failed for another reason.
        """
        sent = False
        for entry in self._samples[candidate]:
            sent |= self._send_syn(sender, entry)
        return sent or is_unroutable(self._probe_target(candidate))

    def _send_syn(self, sender: RawSender, entry: conntrack.ConntrackEntry) -> bool:
        source = conntrack.translated_client_of(self._family, entry)
        if source == conntrack.client_of(self._family, entry):
            return sender.send(
                source,
                entry.destination,
                flags=SYN,
                sequence=secrets.randbits(32),
                route_to=entry.endpoint[0],
            )

        # This connection is masqueraded, so the kernel deletes its conntrack entry if a packet
        # leaves through a different interface than before (nf_nat_oif_changed). That could happen
        # to our SYN with multipath routing or after a route change, so the SYN must bypass
        # conntrack. The failover table has a notrack rule for SYNs with the magic sequence number
        # UNTRACKED_SEQUENCE. The endpoint's reply still matches the conntrack entry.
        return sender.send(source, entry.endpoint, flags=SYN, sequence=UNTRACKED_SEQUENCE)

    def _probe_for_one_round(
        self, targets: Iterable[ProbeTarget]
    ) -> dict[ProbeTarget, ProbeResult]:
        """Probe the targets, then wait out the round so replies to injected SYNs can arrive."""
        end = time.monotonic() + _ROUND_SECONDS
        for target in targets:
            self._prober.start(target)
        results: dict[ProbeTarget, ProbeResult] = {}
        while len(self._prober) and self.sleep_unless_stopped(_POLL_SECONDS):
            results |= self._prober.poll()
        self.sleep_unless_stopped(end - time.monotonic())
        return results

    # Resetting connections ---------------------------------------------------------------

    def _reset_dead_endpoints(self) -> None:
        dead = {
            key: candidate
            for key, candidate in self._candidates.items()
            if candidate.is_dead and self._reason_to_reset(candidate)
        }
        if not dead:
            return

        # Include the entries of clients that gave up and closed their connections. Such an entry
        # would send a new connection from the same source port to the dead endpoint. Its state is
        # FIN_WAIT at first, and LAST_ACK once the client has retransmitted its FIN.
        states = {"established", "fin_wait", "last_ack"}
        ips = {candidate.ip for candidate in dead.values()}
        found = self._find_connections(ips, states=states, limit=_MAX_RESETS)
        for key, candidate in dead.items():
            if entries := found.get(key):
                self._reset(entries)
                count = len(entries)
                self._report(ConnectionsReset(self._family, candidate.service, candidate.ip, count))
            self._rescan_later(key)

    def _reset(self, entries: list[conntrack.ConntrackEntry]) -> None:
        with RawSender(self._family) as sender:
            for first in range(0, len(entries), _DELETE_BATCH_SIZE):
                batch = entries[first : first + _DELETE_BATCH_SIZE]
                # Send before deleting. The SYN-ACK needs the conntrack entry to pass the client's
                # NetworkPolicy, and to have its source translated to the Service's address.
                for entry in batch:
                    sender.send(
                        entry.endpoint,
                        conntrack.translated_client_of(self._family, entry),
                        flags=SYN | ACK,
                        sequence=RESET_TRIGGER_SEQUENCE,
                        route_to=conntrack.client_of(self._family, entry)[0],
                    )
                conntrack.delete(self._family, batch)


def _without_traffic(candidates: Iterable[ResetCandidate], since: float) -> set[ResetCandidate]:
    """Return the candidates that have sent nothing to any client since a monotonic time."""
    with NetlinkSocket() as sock:
        replies = ReplyReader(sock)
        return {
            candidate for candidate in candidates if not replies.has_replied([candidate.ip], since)
        }
