"""Send probes, and sort the trace events that follow into one trace for each packet."""

import time
from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from agent.diagnostics.probe import packets
from agent.diagnostics.probe.model import RUN_MASK, Origin, Probe
from agent.diagnostics.probe.send import ANSWER_SECONDS, Send, pod_answers
from agent.diagnostics.probe.trace import DROP, Event, TraceSocket
from agent.failover.packets import ACK, SYN
from agent.proxy.state.model import TRACE_TABLE

#: How long to wait for replies.
_REPLY_SECONDS = 1.5
_POLL_SECONDS = 0.05
#: Limits on what is kept of the trace. Anyone who guesses a run's number can add to it.
_MAX_TRACED_PACKETS = 2000
_MAX_EVENTS = 500
_LOOPBACK = 1  # its interface index


class Packet(NamedTuple):
    """A probe with the source address that it is sent from, and the function that sends it."""

    probe: Probe
    ip: str
    port: int
    send: Send
    size: int = 0  # the number of bytes to pad it to

    def transmit(self, flags: int = SYN, offset: int = 0) -> None:
        """Send the probe, or another TCP packet whose sequence number is ``offset`` higher."""
        target = self.probe.path.destination
        addresses = (self.ip, self.port), (target.address, target.port)
        sequence, size = self.probe.sequence + offset, self.size if flags == SYN else 0
        self.send(packets.build(*addresses, target.protocol, sequence, flags, size=size))

    def challenge(self) -> bool:
        """Return whether the client pod answers a SYN-ACK or a ping from the probe's destination.

        A stateful firewall in the pod may drop the first, and a pod may ignore the second.
        """
        target, sequence = self.probe.path.destination, self.probe.sequence
        addresses = (target.address, target.port), (self.ip, self.port)
        both = (packets.build(*addresses, kind, sequence, SYN | ACK) for kind in ("tcp", "icmp"))
        return pod_answers(self.ip, both, sequence)


class PacketTraces:
    """A run's trace events, grouped by packet."""

    def __init__(self, run: int) -> None:
        self._run = run
        self.requests: dict[int, list[Event]] = defaultdict(list)
        self.replies: dict[int, list[Event]] = defaultdict(list)
        self.tunnels: dict[packets.Headers, list[Event]] = defaultdict(list)
        #: The sequence numbers of the probes that nothing more can happen to, and of the RSTs with
        #: which clients have answered SYN-ACKs. An RST's number is one higher than its probe's.
        self.finished: set[int | None] = set()

    def add(self, event: Event) -> None:
        """Append an event to its packet's trace, unless it belongs to another run."""
        headers = event.headers
        if len(self.requests) + len(self.replies) + len(self.tunnels) > _MAX_TRACED_PACKETS:
            return
        if headers.flags == packets.RST:
            self.finished.add(headers.sequence)
            return
        if headers.sequence is None:
            trace = self.tunnels[headers]
        elif headers.sequence & RUN_MASK == self._run:
            trace = (self.replies if headers.is_reply else self.requests)[headers.sequence]
        else:
            return
        # Bridge and egress chains come after the last checkpoint, and only matter if they drop.
        is_late_drop = event.family in {"bridge", "netdev"} and event.verdict == DROP
        if is_late_drop or not (trace and _is_final(trace[-1])):
            trace.append(event)
            del trace[:-_MAX_EVENTS]

        expects_reply = headers.flags and not headers.is_reply
        if event.verdict == DROP or (_is_final(event) and not expects_reply):
            self.finished.add(headers.sequence)

    def collect(self, channel: TraceSocket, seconds: float, until: set[int] | None = None) -> None:
        """Add events for ``seconds``, or only until the probes in ``until`` have finished."""
        deadline = time.monotonic() + seconds
        while True:
            for event in channel.read(max(0, min(_POLL_SECONDS, deadline - time.monotonic()))):
                self.add(event)
            if time.monotonic() >= deadline or (until is not None and until <= self.finished):
                return

    def exchange(self, channel: TraceSocket, prepared: Sequence[Packet]) -> None:
        """Send the probes, and trace them until all have had a reply or been dropped."""
        for packet in prepared:
            packet.transmit()
            self.collect(channel, 0)  # keep the socket's buffer from overflowing
        sequences = {packet.probe.sequence for packet in prepared}
        self.collect(channel, _REPLY_SECONDS, until=sequences)

        # A real client resets an unexpected SYN-ACK. Do the same for forged ones, so that the
        # server doesn't keep a half-open connection.
        resets = set()
        for packet in prepared:
            reply = self.replies[packet.probe.sequence]
            is_half_open = reply and reply[0].headers.flags & SYN
            if is_half_open and packet.probe.path.source.origin is Origin.OUTSIDE:
                packet.transmit(packets.RST, offset=1)
            elif is_half_open and packet.probe.path.needs_pod_route:
                resets.add(packet.probe.sequence + 1)
        self.collect(channel, ANSWER_SECONDS, until=resets)


def _is_final(event: Event) -> bool:
    """Return whether a packet's trace ends here. Later events belong to another packet."""
    has_left = event.chain == "input" or (event.chain == "postrouting" and event.oif != _LOOPBACK)
    return event.verdict == DROP or (event.table == TRACE_TABLE and has_left)
