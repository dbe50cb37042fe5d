"""Send a run's probes from this node, listen for those of other nodes, and report their fates."""

import contextlib
import functools
import math
import secrets
import time
from collections.abc import Collection, Iterable

from msgspec.structs import replace

from agent.addresses import EXAMPLE_EXTERNAL_IPS, Family, is_loopback, split_endpoint
from agent.diagnostics.probe.exchange import Packet, PacketTraces
from agent.diagnostics.probe.fate import FateReader
from agent.diagnostics.probe.model import Batch, Fate, Origin, Outcome, Probe, ProbeReport
from agent.diagnostics.probe.send import Send, find_ingress, injector, local_sender, smallest_mtu
from agent.diagnostics.probe.table import (
    Aim,
    Forgery,
    aim_script,
    challenge_script,
    trace_script,
    undeclared_script,
)
from agent.diagnostics.probe.trace import TraceSocket
from agent.diagnostics.target import Destination
from agent.errors import KernelError, RestoreError
from agent.linux.nft.runner import NftRunner
from agent.linux.pod_links import pod_interfaces
from agent.linux.routes import egress_interfaces, source_ip_for
from agent.linux.subprocess_runner import Runner
from agent.migration.probe_leftovers import list_temporary_veths
from agent.proxy.config.settings import Config
from agent.proxy.node_addresses import list_node_addresses
from agent.proxy.state.model import TRACE_TABLE
from agent.text import unique

#: How long to keep listening after other nodes are due to send, in case they start late.
_LISTEN_SECONDS = 3.5
#: How long the first round's probes wait, if other nodes are about to listen for them.
_HEAD_START_SECONDS = 0.5
#: Allows for a probe's travel time, and for the difference between two nodes' clocks.
_MARGIN_SECONDS = 0.5
#: Tracing stays on for this much longer than planned, in case this process is slow.
_SLACK_SECONDS = 20
#: Source ports above Linux's ephemeral range don't collide with the client's own connections.
_SOURCE_PORTS = range(61000, 65536)


def send_probes(runner: Runner, config: Config, batch: Batch, delay: float | None) -> ProbeReport:
    """Send probes and trace them. Whatever the kernel can't do is listed in ``skipped``.

    Args:
        runner: Runs nft and iptables.
        config: The agent's settings, which say how the Service rules masquerade.
        batch: The probes, each with a destination IP, and what to listen for.
        delay: None in the first round. In the second, how long to wait before sending, in seconds.
            Only the second round traces iptables-legacy, because that has a side effect.
    """
    try:
        list_temporary_veths().remove()
        with contextlib.ExitStack() as stack:
            return _Prober(runner, config, batch, stack).probe(delay)
    except (KernelError, OSError) as error:
        return ProbeReport(skipped=(f"No probes were traced: {error}.",))


class _Prober:
    """One run on this node. ``stack`` holds its sockets and temporary veths."""

    def __init__(
        self, runner: Runner, config: Config, batch: Batch, stack: contextlib.ExitStack
    ) -> None:
        self._runner = runner
        self._config = config
        self._batch = batch
        self._stack = stack
        self._own_ips = {address.ip for address in list_node_addresses()}
        self._traces = PacketTraces(batch.run)
        self._senders: dict[tuple[Origin, str], Send | None] = {}
        self._fates: dict[int, Fate] = {}
        #: Whether a pod answered the challenge from a cluster IP, by their two IPs.
        self._answers: dict[tuple[str, str], bool] = {}
        self._skipped: list[str] = []

    def probe(self, delay: float | None) -> ProbeReport:
        batch, traces = self._batch, self._traces
        self._drop_undeclared()
        wait = delay or (_HEAD_START_SECONDS if batch.has_listeners else 0)
        send_time = time.monotonic() + wait
        ports = secrets.SystemRandom().sample(_SOURCE_PORTS, len(batch.probes))
        prepared = list(filter(None, map(self._prepare, batch.probes, ports, strict=True)))
        # A tunnel's outer packets are usually IPv4, whatever it carries.
        probed = (probe.path.destination.family for probe in batch.probes)
        families = {Family.V4, *(Family if batch.listen else probed)}
        prepared = self._write_table(families, prepared, math.ceil(delay or 0) + _SLACK_SECONDS)
        channel = self._stack.enter_context(TraceSocket())
        channel.open()
        legacy_problem = "" if delay is None else channel.add_legacy(families)
        if legacy_problem:
            self._skipped.append(f"iptables-legacy was not traced: {legacy_problem}.")

        opened_at = time.time()
        traces.collect(channel, send_time - time.monotonic())
        sent_at = time.time()
        traces.exchange(channel, prepared)
        listened = None
        if batch.listen:
            seconds = send_time + _LISTEN_SECONDS - time.monotonic()
            traces.collect(channel, seconds, until=set(batch.awaited) or None)
            listened = opened_at + _MARGIN_SECONDS, time.time() - _MARGIN_SECONDS

        reader = FateReader(self._runner, legacy_problem, self._config.iptables.masquerade_bit)
        for packet in prepared:
            self._fates[packet.probe.sequence] = self._read_fate(reader, packet)
        try:
            self._repeat_at_full_size(channel, reader, prepared)
        except KernelError as error:  # the client pod may have been deleted in the meantime
            self._skipped.append(f"The MTU was not tested: {error}.")
        arrivals = {
            sequence: reader.fate(request, traces.replies[sequence], None)
            for sequence, request in traces.requests.items()
            if batch.listen and sequence not in self._fates
        }
        failures = filter(None, map(reader.failure, traces.tunnels.values()))
        tunnel = next((replace(f, text=f"VXLAN packets are {f.text}") for f in failures), None)
        skipped = tuple(unique(self._skipped))
        return ProbeReport(self._fates, arrivals, tunnel, skipped, sent_at, listened)

    def _read_fate(self, reader: FateReader, packet: Packet) -> Fate:
        traces, sequence, path = self._traces, packet.probe.sequence, packet.probe.path
        untranslated = path.destination if self._needs_dnat(path.destination) else None
        fate = reader.fate(traces.requests[sequence], traces.replies[sequence], untranslated)
        may_pass = not (fate.has_failed or fate.outcome is Outcome.UNSEEN)
        if may_pass and path.needs_pod_route and not self._has_pod_route(packet):
            return reader.without_answer(fate, traces.requests[sequence])
        return fate

    def _has_pod_route(self, packet: Packet) -> bool:
        """Return whether a packet of the pod's own reached this node, bound for the cluster IP."""
        if not packet.probe.path.needs_challenge:
            return packet.probe.sequence + 1 in self._traces.finished
        key = packet.ip, packet.probe.path.destination.address
        if key not in self._answers:
            self._answers[key] = False
            try:
                self._answers[key] = packet.challenge()
            except KernelError as error:  # the pod may have been deleted in the meantime
                self._skipped.append(f"The routes of {packet.ip} were not tested: {error}.")
        return self._answers[key]

    def _repeat_at_full_size(
        self, channel: TraceSocket, reader: FateReader, sent: Iterable[Packet]
    ) -> None:
        """Repeat one accepted probe per remote endpoint at the MTU, and record those that fail."""
        padded: dict[str, Packet] = {}
        mtu = functools.cache(smallest_mtu)
        # The Service's rules may pick another endpoint for a repeat, so prefer an aimed probe.
        for packet in sorted(sent, key=lambda each: not each.probe.path.aim):
            sequence = packet.probe.sequence
            fate, request = self._fates[sequence], self._traces.requests[sequence]
            if fate.outcome is Outcome.ACCEPTED and reader.leaves_node(request[-1]):
                size, port = mtu(request[0].iif, request[-1].oif), secrets.choice(_SOURCE_PORTS)
                padded.setdefault(fate.endpoint, packet._replace(port=port, size=size))

        traces = PacketTraces(self._batch.run)
        traces.exchange(channel, list(padded.values()))
        for endpoint, packet in padded.items():
            sequence = packet.probe.sequence
            fate = reader.fate(traces.requests[sequence], traces.replies[sequence], None)
            # If it is lost on this node, a route has a lower MTU, which the client is told about.
            if fate.endpoint == endpoint and fate.outcome in {Outcome.NO_REPLY, Outcome.STOPPED}:
                text = f"{packet.size}-byte packets are lost"
                self._fates[sequence] = replace(fate, outcome=Outcome.TOO_LARGE, text=text)

    def _needs_dnat(self, destination: Destination) -> bool:
        """Return whether this node should translate a destination. Another's node port is not."""
        is_own = destination.address in self._own_ips or is_loopback(destination.address)
        return destination.has_rules and (is_own or not destination.is_on_node)

    def _prepare(self, probe: Probe, port: int) -> Packet | None:
        """Choose a probe's source IP and how to send it, or return None if it can't be sent."""
        path, origin = probe.path, probe.path.source.origin
        destination = path.destination.address
        ip = path.source.ip or EXAMPLE_EXTERNAL_IPS[path.destination.family]
        if origin is Origin.NODE:
            # The route to an aimed probe's endpoint gives the source that masquerading would.
            destination = split_endpoint(path.aim)[0] if path.aim else destination
            ip = source_ip_for(destination) or ""
        if not ip:
            text = f"lost, because there is no route to {destination}"
            self._fates[probe.sequence] = Fate(Outcome.LOST, text, path.aim)
            return None

        key = origin, destination if origin is Origin.NODE else ip
        if key not in self._senders:
            self._senders[key] = self._open_sender(origin, ip, destination)
        send = self._senders[key]
        return Packet(probe, ip, port, send) if send else None

    def _open_sender(self, origin: Origin, ip: str, destination: str) -> Send | None:
        if origin is Origin.NODE:
            return self._stack.enter_context(local_sender(destination))
        try:
            ingress = find_ingress(origin, ip, fallback=destination)
            return self._stack.enter_context(injector(Family.of(ip), ingress))
        except KernelError as error:
            self._skipped.append(f"No probes were sent as {ip}: {error}.")
            return None

    def _drop_undeclared(self) -> None:
        """Clean up after other versions, even in an IP family that this run doesn't probe."""
        for family in Family:
            if script := undeclared_script(family):
                with contextlib.suppress(RestoreError):  # a concurrent run may have been first
                    NftRunner(self._runner).write(script, table=TRACE_TABLE)

    def _write_table(
        self, families: Collection[Family], prepared: list[Packet], seconds: int
    ) -> list[Packet]:
        """Turn on tracing and aiming, and return the packets that can then be sent."""
        settings = self._config.iptables  # these two also apply in nftables mode
        tracing = aiming = ""
        for family in families:
            forgeries, aims, challenges = [], [], ""
            for probe, ip, port, *_ in (each for each in prepared if Family.of(each.ip) is family):
                path = probe.path
                if path.source.origin is Origin.OUTSIDE:
                    forgeries.append(Forgery(ip, port, path.destination.protocol, probe.sequence))
                if path.needs_challenge:
                    cluster_ip = path.destination.address
                    challenges += challenge_script(family, seconds, cluster_ip, probe.sequence)
                if path.aim:
                    is_masqueraded = path.is_masqueraded or settings.masquerade_all
                    aims.append(Aim(ip, probe.sequence, path.aim, is_masqueraded))
            inside = _inside(family, {forgery.ip for forgery in forgeries}) if forgeries else ()
            tracing += (
                trace_script(family, self._batch.run, seconds, forgeries, inside) + challenges
            )
            aiming += aim_script(family, seconds, aims, settings.masquerade_bit) if aims else ""

        nft = NftRunner(self._runner)
        try:
            nft.write(tracing + aiming, table=TRACE_TABLE)
        except RestoreError as error:  # the kernel may only be missing nft_nat
            nft.write(tracing, table=TRACE_TABLE)
            self._skipped.append(f"No probes were aimed at endpoints: {error}.")
            return [packet for packet in prepared if not packet.probe.path.aim]
        return prepared


def _inside(family: Family, outside_ips: Iterable[str]) -> set[str]:
    """Return the names of the interfaces that lead only to this node and its pods."""
    return {"lo", *pod_interfaces(family)} - set(egress_interfaces(outside_ips).values())
