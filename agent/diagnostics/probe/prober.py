"""Send a run's probes from this node, listen for those of other nodes, and report their fates."""

from __future__ import annotations

import contextlib
import ipaddress
import math
import secrets
import socket
import time
from collections import defaultdict
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from agent.diagnostics.probe import packets
from agent.diagnostics.probe.model import RUN_MASK, Fate, Origin, Outcome, Probe, ProbeReport
from agent.diagnostics.probe.send import find_ingress, injector, local_sender
from agent.diagnostics.probe.table import Forgery, trace_script
from agent.diagnostics.probe.trace import DROP, TraceSocket
from agent.diagnostics.probe.verdict import Judge
from agent.errors import KernelError, LeftoverError, RestoreError
from agent.failover.packets import SYN
from agent.kernel.interface_addresses import list_node_addresses, pod_interfaces
from agent.kernel.routes import egress_interfaces, source_ip_for
from agent.nft.runner import NftRunner
from agent.node.probe_leftovers import list_scratch_interfaces
from agent.state.addresses import EXAMPLE_EXTERNAL_IPS, is_loopback
from agent.state.model import TRACE_TABLE, Family
from agent.text import unique

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from agent.diagnostics.probe.send import Send
    from agent.diagnostics.probe.trace import Event
    from agent.diagnostics.target import Destination
    from agent.kernel.subprocess_runner import Runner

#: How long to wait for replies.
_REPLY_SECONDS = 1.5
_POLL_SECONDS = 0.05
#: How long to keep listening after other nodes are due to send, in case they start late.
_LISTEN_SECONDS = 3.5
#: Tracing stays on for this much longer than planned, in case this process is slow.
_SLACK_SECONDS = 20
#: Source ports above Linux's ephemeral range don't collide with the client's own connections.
_SOURCE_PORTS = range(61000, 65536)
#: Limits on what is kept of the trace. Anyone who guesses a run's number can add to it.
_MAX_JOURNEYS = 2000
_MAX_EVENTS = 500
_LOOPBACK = 1  # its interface index


class _Packet(NamedTuple):
    """A probe with the source address that it is sent from, and the function that sends it."""

    probe: Probe
    ip: str
    port: int
    send: Send

    def transmit(self, flags: int = SYN, offset: int = 0) -> None:
        target = self.probe.destination
        addresses = (self.ip, self.port), (target.address, target.port)
        self.send(packets.build(*addresses, target.protocol, self.probe.sequence + offset, flags))


class _Journeys:
    """A run's trace events, grouped by packet."""

    def __init__(self, run: int) -> None:
        self._run = run
        self.requests: dict[int, list[Event]] = defaultdict(list)
        self.replies: dict[int, list[Event]] = defaultdict(list)
        self.tunnels: dict[packets.Headers, list[Event]] = defaultdict(list)
        #: The sequence numbers of the probes that nothing more can happen to.
        self.finished: set[int | None] = set()

    def add(self, event: Event) -> None:
        headers = event.headers
        if len(self.requests) + len(self.replies) + len(self.tunnels) > _MAX_JOURNEYS:
            return
        if headers.sequence is None:
            journey = self.tunnels[headers]
        elif headers.sequence & RUN_MASK == self._run:
            journey = (self.replies if headers.is_reply else self.requests)[headers.sequence]
        else:
            return
        # Bridge and egress chains come after the last checkpoint, and only matter if they drop.
        is_late_drop = event.family in {"bridge", "netdev"} and event.verdict == DROP
        if is_late_drop or not (journey and _is_final(journey[-1])):
            journey.append(event)
            del journey[:-_MAX_EVENTS]

        expects_reply = headers.flags and not headers.is_reply
        if event.verdict == DROP or (_is_final(event) and not expects_reply):
            self.finished.add(headers.sequence)

    def collect(self, trace: TraceSocket, seconds: float, until: set[int] | None = None) -> None:
        """Add events for ``seconds``, or only until the probes in ``until`` have finished."""
        deadline = time.monotonic() + seconds
        while True:
            for event in trace.read(max(0, min(_POLL_SECONDS, deadline - time.monotonic()))):
                self.add(event)
            if time.monotonic() >= deadline or (until is not None and until <= self.finished):
                return


def _is_final(event: Event) -> bool:
    """Return whether a packet's journey ends here. Later events belong to another packet."""
    has_left = event.chain == "input" or (event.chain == "postrouting" and event.oif != _LOOPBACK)
    return event.verdict == DROP or (event.table == TRACE_TABLE and has_left)


def send_probes(
    runner: Runner, run: int, probes: Sequence[Probe], *, delay: float | None, listen: bool
) -> ProbeReport:
    """Send probes and trace them. Whatever the kernel can't do is listed in ``skipped``.

    Args:
        runner: Runs nft and iptables.
        run: The number of the run that the probes belong to.
        probes: The probes, each with a destination IP.
        delay: None in the first round. In the second, how long to wait before sending, in seconds.
            Only the second round traces iptables-legacy, because that has a side effect.
        listen: Whether to also report on the probes that other nodes send after the same delay.
    """
    try:
        list_scratch_interfaces().remove()
        with contextlib.ExitStack() as stack:
            return _Prober(runner, run, stack).probe(probes, delay, listen=listen)
    except (KernelError, LeftoverError, OSError, RestoreError) as error:
        return ProbeReport(skipped=(f"No probes were traced: {error}.",))


class _Prober:
    """One run on this node. ``stack`` holds its sockets and scratch interfaces."""

    def __init__(self, runner: Runner, run: int, stack: contextlib.ExitStack) -> None:
        self._runner = runner
        self._run = run
        self._stack = stack
        self._subnets = {
            address.ip: ipaddress.ip_network(address.cidr, strict=False)
            for address in list_node_addresses()
        }
        self._journeys = _Journeys(run)
        self._senders: dict[tuple[Origin, str], Send | None] = {}
        self._fates: dict[int, Fate] = {}
        self._skipped: list[str] = []

    def probe(self, probes: Sequence[Probe], delay: float | None, *, listen: bool) -> ProbeReport:
        send_time = time.monotonic() + (delay or 0)
        ports = secrets.SystemRandom().sample(_SOURCE_PORTS, len(probes))
        prepared = list(filter(None, map(self._prepare, probes, ports)))
        # A tunnel's outer packets are usually IPv4, whatever it carries.
        families = {Family.V4, *(Family if listen else (p.destination.family for p in probes))}
        self._start_tracing(families, prepared, math.ceil(delay or 0) + _SLACK_SECONDS)
        trace = self._stack.enter_context(TraceSocket())
        trace.open()
        legacy_problem = "" if delay is None else trace.add_legacy(families)
        if legacy_problem:
            self._skipped.append(f"iptables-legacy was not traced: {legacy_problem}.")

        journeys = self._journeys
        journeys.collect(trace, send_time - time.monotonic())
        self._exchange(trace, prepared)
        if listen:
            journeys.collect(trace, send_time + _LISTEN_SECONDS - time.monotonic())

        judge = Judge(self._runner, legacy_problem)
        for packet in prepared:
            sequence, destination = packet.probe.sequence, packet.probe.destination
            request, reply = journeys.requests.pop(sequence, ()), journeys.replies[sequence]
            untranslated = destination if self._needs_dnat(destination) else None
            self._fates[sequence] = judge.fate(request, reply, untranslated)
        arrivals = {
            sequence: judge.fate(request, journeys.replies[sequence], None)
            for sequence, request in journeys.requests.items()
            if listen
        }
        failures = filter(None, map(judge.failure, journeys.tunnels.values()))
        tunnel = next((replace(f, text=f"VXLAN packets are {f.text}") for f in failures), None)
        return ProbeReport(self._fates, arrivals, tunnel, tuple(unique(self._skipped)))

    def _needs_dnat(self, destination: Destination) -> bool:
        """Return whether this node should translate a destination. Another's node port is not."""
        is_own = destination.address in self._subnets or is_loopback(destination.address)
        return destination.has_rules and (is_own or not destination.is_on_node)

    def _prepare(self, probe: Probe, port: int) -> _Packet | None:
        """Choose a probe's source IP and how to send it, or return None if it can't be sent."""
        origin, destination = probe.source.origin, probe.destination.address
        ip = self._source_ip(probe)
        if ip is None:
            if origin is Origin.NODE:
                text = f"lost, because there is no route to {destination}"
                self._fates[probe.sequence] = Fate(Outcome.LOST, text)
            return None

        key = origin, destination if origin is Origin.NODE else ip
        if key not in self._senders:
            self._senders[key] = self._open_sender(origin, ip, destination)
        send = self._senders[key]
        return _Packet(probe, ip, port, send) if send else None

    def _source_ip(self, probe: Probe) -> str | None:
        source, destination = probe.source, probe.destination
        if source.origin is Origin.NODE:
            return source_ip_for(destination.address)
        if not source.is_neighbor:
            return source.ip or EXAMPLE_EXTERNAL_IPS[destination.family]

        # Use the last host address in the node's subnet, which is unlikely to be taken.
        subnet = self._subnets.get(source_ip_for(destination.address) or "")
        if subnet is None or subnet.num_addresses <= 4 or str(subnet[-2]) in self._subnets:
            return None
        return str(subnet[-2])

    def _open_sender(self, origin: Origin, ip: str, destination: str) -> Send | None:
        if origin is Origin.NODE:
            return self._stack.enter_context(local_sender(destination))
        try:
            ingress = find_ingress(origin, ip, fallback=destination)
            return self._stack.enter_context(injector(Family.of(ip), ingress))
        except KernelError as error:
            self._skipped.append(f"No probes were sent as {ip}: {error}.")
            return None

    def _start_tracing(
        self, families: Iterable[Family], prepared: Sequence[_Packet], seconds: int
    ) -> None:
        script = ""
        for family in families:
            forgeries = [
                Forgery(ip, port, probe.destination.protocol, probe.sequence)
                for probe, ip, port, _ in prepared
                if probe.source.origin is Origin.OUTSIDE and probe.destination.family is family
            ]
            inside = _inside(family, {forgery.ip for forgery in forgeries}) if forgeries else ()
            script += trace_script(family, self._run, seconds, forgeries, inside)
        NftRunner(self._runner).write(script, table=TRACE_TABLE)

    def _exchange(self, trace: TraceSocket, prepared: Sequence[_Packet]) -> None:
        """Send the probes, and trace them until all have had a reply or been dropped."""
        journeys = self._journeys
        for packet in prepared:
            packet.transmit()
            journeys.collect(trace, 0)  # keep the socket's buffer from overflowing
        sequences = {packet.probe.sequence for packet in prepared}
        journeys.collect(trace, _REPLY_SECONDS, until=sequences)

        # A real client resets an unexpected SYN-ACK. Do the same for forged ones, so that the
        # server doesn't keep a half-open connection.
        for packet in prepared:
            reply = journeys.replies[packet.probe.sequence]
            is_half_open = reply and reply[0].headers.flags & SYN
            if is_half_open and packet.probe.source.origin is Origin.OUTSIDE:
                packet.transmit(packets.RST, offset=1)


def _inside(family: Family, outside_ips: Iterable[str]) -> list[int]:
    """Return the indexes of the interfaces that lead only to this node and its pods."""
    names = {"lo", *pod_interfaces(family)} - set(egress_interfaces(outside_ips).values())
    return [index for index, name in socket.if_nameindex() if name in names]
