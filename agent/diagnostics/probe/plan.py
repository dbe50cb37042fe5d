"""Decide which probes to send, and which of their failures to believe.

Probing takes up to two rounds. Pods come and go all the time, so a failure is only reported if it
is seen again in the second round, which starts after a pause.
"""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING, NamedTuple, TypeVar

from msgspec.structs import replace

from agent.diagnostics.probe.model import (
    RUN_MASK,
    ConnectResult,
    Origin,
    Outcome,
    Probe,
    ProbeResult,
)
from agent.diagnostics.target import Destination
from agent.text import abbreviate_list, group_by, unique

if TYPE_CHECKING:
    from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping, Sequence

    from agent.diagnostics.probe.model import Connection, ProbeReport, Source
    from agent.diagnostics.target import ConnectTarget

T = TypeVar("T")

#: The pause before the second round, which gives the agents time to apply a change.
REPEAT_DELAY_SECONDS = 2.0
#: A longer ``minSyncPeriod`` isn't waited for, because the plugin's default timeout is 30 s.
_MAX_SYNC_PERIOD_SECONDS = 15.0
#: The most probes that are sent as a real client, in both rounds together. They count against its
#: rate limits, and a limit like ``ufw limit`` locks a client out after six.
MAX_CLIENT_PROBES = 4
#: Probes per destination in the first and second round, if no real client is impersonated.
_FIRST_PROBES = 4
_REPEATED_PROBES = 8
#: The most destinations that a node probes in one round.
MAX_DESTINATIONS = 24


def repeat_delay(min_sync_period: float) -> float:
    """Return the pause in seconds before the second round, given the agent's ``minSyncPeriod``."""
    return REPEAT_DELAY_SECONDS + min(max(min_sync_period, 0), _MAX_SYNC_PERIOD_SECONDS)


def sample_endpoints(groups: Iterable[Iterable[T]], limit: int) -> list[T]:
    """Return a limited number of distinct items, taking one from each group in turn.

    For example, ``[[a, b], [c, d]]`` with a limit of 3 gives ``[a, c, b]``.
    """
    rounds = itertools.zip_longest(*groups)
    return unique(item for items in rounds for item in items if item is not None)[:limit]


class Path(NamedTuple):
    """A client, and the destination that it connects to."""

    source: Source
    destination: Destination

    @property
    def stays_in_client(self) -> bool:
        """Whether a pod connects to its own IP, which doesn't involve the node."""
        return self.source.ip == self.destination.address != ""


class Run:
    """Plans one round of probes, and gives each a sequence number of its own.

    ``number`` should be a random 32-bit number, so that concurrent runs don't trace each other.
    """

    def __init__(self, number: int) -> None:
        self.number = number & RUN_MASK
        self._sequences = itertools.cycle(range(self.number, self.number + (1 << 16), 2))

    def first(self, paths: Sequence[Path]) -> list[Probe]:
        """Return one node's probes for the first round. SCTP can't be probed, and is left out.

        ``paths`` should have the most important first, because few probes can be sent as a real
        client, and at least one of those is saved for the second round.
        """
        as_client, others = _select(paths)
        if len(as_client) == 1:
            as_client *= 2
        return self._probes(as_client + others * _FIRST_PROBES)

    def second(
        self,
        first: Sequence[ProbeResult],
        repeats: Iterable[ProbeResult],
        suspects: Sequence[tuple[Source, ConnectTarget]],
        endpoints: Collection[str],
    ) -> list[Probe]:
        """Return one node's probes for the second round.

        The kernel picks a probe's endpoint at random, so besides repeating a failed probe, we send
        one straight to the endpoint that it failed at.

        Args:
            first: The node's results from the first round.
            repeats: Those of them to repeat.
            suspects: Other endpoints to probe directly, each with the client to send as.
            endpoints: The Service's endpoints as ``ip:port``. No others are probed directly.
        """
        budget = MAX_CLIENT_PROBES - sum(bool(result.probe.source.ip) for result in first)
        paths: list[Path] = []
        optional: list[Path] = []  # sent only if the suspects leave room
        for result in sorted(repeats, key=lambda each: not each.has_failed):
            source, destination = result.probe.source, result.probe.destination
            is_known = result.fate.endpoint in endpoints and source.origin is not Origin.OUTSIDE
            # A client's last probe takes the same path, unless the endpoint itself is suspect.
            is_suspect = any(target.endpoint == result.fate.endpoint for _, target in suspects)
            goes_direct = is_known and (budget > 1 or is_suspect or not source.ip)
            if goes_direct:
                direct = Destination.direct(result.fate.endpoint, destination.protocol)
                paths.append(Path(source, direct))
            is_optional = goes_direct and not result.has_failed
            (optional if is_optional else paths).append(Path(source, destination))
            if source.is_made_up and result.fate.outcome in {Outcome.STOPPED, Outcome.LOST}:
                # Find out whether the firewall stops all outside clients or only some.
                paths.append(Path(replace(source, is_neighbor=True), destination))
        paths += [Path(source, Destination.direct(*target)) for source, target in suspects]

        paths = [path for path in paths + optional if not path.stays_in_client]
        as_client = [path for path in unique(paths) if path.source.ip][:budget]
        others = [path for path in unique(paths) if not path.source.ip][:MAX_DESTINATIONS]
        balanced = [
            path for path in others if path.destination.has_rules and not path.source.is_neighbor
        ]
        return self._probes(as_client + others + balanced * (_REPEATED_PROBES - 1))

    def _probes(self, paths: Iterable[Path]) -> list[Probe]:
        return [Probe(source, destination, next(self._sequences)) for source, destination in paths]


def _select(paths: Iterable[Path]) -> tuple[list[Path], list[Path]]:
    """Return the paths that the first round covers: those of a real client, and the others."""
    usable = [p for p in paths if p.destination.protocol != "sctp" and not p.stays_in_client]
    as_client = [path for path in usable if path.source.ip]
    others = [path for path in usable if not path.source.ip]
    return as_client[: MAX_CLIENT_PROBES - 1], others[:MAX_DESTINATIONS]


def unprobed(paths: Sequence[Path]) -> list[str]:
    """Return a sentence that lists the destinations that ``Run.first`` leaves out, if any."""
    selected = list(itertools.chain(*_select(paths)))
    left_out = (path for path in paths if not (path in selected or path.stays_in_client))
    labels = unique(path.destination.label for path in left_out)
    if not labels:
        return []
    reason = "SCTP can't be probed, and the number of probes is limited"
    return [f"Not probed: {abbreviate_list(labels)} ({reason}). Pass :PORT to select a port."]


def _is_doubtful(result: ProbeResult) -> bool:
    """Return whether a probe failed, or is a UDP datagram that may have been dropped elsewhere."""
    return result.has_failed or result.fate.outcome is Outcome.FORWARDED


def can_connect_directly(local: Sequence[Connection], remote: Sequence[Connection]) -> bool:
    """Return whether a node's firewall allows connections that go straight to an endpoint.

    A firewall may exempt the node's own endpoints, so those only count if no others were tried.
    """
    return any(connection.result is ConnectResult.ACCEPTED for connection in remote or local)


def repeated(
    first: Sequence[ProbeResult],
    second: Sequence[ProbeResult],
    failed_endpoints: Iterable[str],
    open_nodes: Collection[str] = (),
) -> list[ProbeResult]:
    """Return the successes of both rounds, and the second round's failures that are repeats.

    ``failed_endpoints`` are those (``ip:port``) that a plain connection failed to reach in the
    first round. ``open_nodes`` are those for which ``can_connect_directly`` is true.
    """
    earlier: set[Hashable] = set(failed_endpoints)
    for _, subjects in _subjects(first, open_nodes):
        earlier.update(subjects)
    # The first round doesn't trace iptables-legacy, so its rules only seem to lose packets.
    lossy = {result.node for result in first if result.fate.outcome is Outcome.LOST}
    controls = {
        (result.node, result.probe.destination): result.fate
        for result in second
        if result.probe.source.is_neighbor
    }
    second = [result for result in second if not result.probe.source.is_neighbor]

    results = [result for result in (*first, *second) if not result.has_failed]
    for result, subjects in _subjects(second, open_nodes):
        was_lost = result.fate.outcome is Outcome.STOPPED and result.place in lossy
        if result.has_failed and (was_lost or not earlier.isdisjoint(subjects)):
            control = controls.get((result.node, result.probe.destination), result.fate)
            has_passed = control.outcome in {Outcome.ACCEPTED, Outcome.FORWARDED}
            depends = result.probe.source.is_made_up and has_passed
            results.append(replace(result, fate=replace(result.fate, depends_on_source=depends)))
    return results


def locate(
    node: str, probe: Probe, reports: Mapping[str, ProbeReport], endpoint_nodes: Mapping[str, str]
) -> ProbeResult | None:
    """Combine what the nodes saw of a probe that ``node`` sent, or return None if it wasn't sent.

    Args:
        node: The sender's name.
        probe: The probe.
        reports: The reports of the sender and of any listening nodes, by node name.
        endpoint_nodes: Maps each ``ip:port`` whose node is known to that node's name.
    """
    fate = reports[node].fates.get(probe.sequence)
    if fate is None:
        return None
    result = ProbeResult(node, probe, fate, node)
    if fate.outcome not in {Outcome.NO_REPLY, Outcome.FORWARDED, Outcome.REFUSED}:
        return result

    # With another node's node port, two nodes can see the probe. The endpoint's node is the last.
    seen = {name: report.arrivals.get(probe.sequence) for name, report in reports.items()}
    for name, arrival in seen.items():
        if arrival and arrival.has_cause:
            return ProbeResult(node, probe, arrival, name)
    for name, arrival in seen.items():
        if (
            arrival
            and arrival.outcome is fate.outcome
            and endpoint_nodes.get(arrival.endpoint) == name
        ):
            return ProbeResult(node, probe, arrival, name)

    far_end = endpoint_nodes.get(fate.endpoint, "")
    for name in (node, far_end) if far_end != node and fate.outcome is not Outcome.REFUSED else ():
        if name in reports and (tunnel := reports[name].tunnel):
            return ProbeResult(node, probe, replace(tunnel, endpoint=fate.endpoint), name)
    return result


def _subjects(
    results: Sequence[ProbeResult], open_nodes: Collection[str]
) -> Iterator[tuple[ProbeResult, list[Hashable]]]:
    """Yield each doubtful result, with what another one must share to count as the same failure."""
    by_path = group_by(results, lambda each: (each.node, each.probe.source, each.probe.destination))
    for path, path_results in by_path.items():
        # If every probe fails both times, it doesn't matter that the endpoints were different.
        common: list[Hashable] = [path] if all(map(_is_doubtful, path_results)) else []
        for result in filter(_is_doubtful, path_results):
            fate = result.fate
            is_comparable = result.probe.source.ip or result.node in open_nodes
            if result.is_blocked_at_source and not is_comparable:
                # A firewall may only accept DNATed traffic, so it proves nothing that a direct
                # probe is stopped here, unless the same rule stopped a probe before.
                yield result, [(result.node, fate.text), *common]
            else:
                yield result, [fate.endpoint or path, *common]
