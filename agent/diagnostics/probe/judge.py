"""Decide whether each cell of the matrix passes, fails or is unknown. Nothing passes by default.

The package's docstring defines the three verdicts. Start with ``Judge.cells``, which gives them.
Before it, ``follow`` combines what the nodes saw of each probe into one result. After it,
``summary.py`` words the first line.
"""

import dataclasses
import enum
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence

from msgspec.structs import replace

from agent.addresses import split_endpoint
from agent.diagnostics.probe.model import (
    TAKEN,
    Connection,
    Fate,
    Origin,
    Outcome,
    Path,
    Probe,
    ProbeReport,
    ProbeResult,
    Source,
)
from agent.diagnostics.probe.plan import MAX_PROBES
from agent.diagnostics.target import Destination, DestinationKind
from agent.text import group_by

#: A match on the source address, as iptables or nft prints it.
_SOURCE_MATCH = re.compile(r" -s | --src-range | --match-set \S+ src |\bip6? saddr ")


class Verdict(enum.Enum):
    """What a cell shows. The values appear in JSON output and must not change."""

    PASS = "pass"  # noqa: S105  not a password
    FAIL = "fail"
    UNKNOWN = "unknown"


class Cell(ProbeResult, frozen=True):
    """A path's last result, and the verdict on it. ``doubt`` says why the result proves nothing.

    A cell ``is_obsolete`` if it is going away, and its node has another path to that address. It
    ``is_excused`` if its failure is no sign of an outage: it didn't recur, or the Service, a
    NetworkPolicy, a rollout or the probe's own limits account for it.
    """

    verdict: Verdict
    doubt: str = ""
    is_obsolete: bool = False
    is_excused: bool = False

    @property
    def needs_repeat(self) -> bool:
        """Whether the probe failed, or left its node without being seen at an endpoint."""
        fate, destination = self.fate, self.path.destination
        # Another node's node port is translated over there.
        is_untranslated = destination.has_rules and fate.endpoint == destination.target.endpoint
        is_passed_on = destination.is_on_node and is_untranslated
        return fate.has_failed or fate.outcome is Outcome.FORWARDED or is_passed_on

    @property
    def text(self) -> str:
        """A phrase that says what happened to the probe, and why that may prove nothing."""
        if self.verdict is Verdict.PASS and self.fate.outcome is Outcome.DELIVERED:
            return "datagrams arrive"
        if self.fate.outcome is Outcome.UNSEEN:
            return self.fate.text
        place = f" (on {self.place})" if self.place != self.node and self.fate.has_failed else ""
        return "; however, ".join(filter(None, (self.fate.text + place, self.doubt)))


def follow(
    node: str,
    paths: Iterable[Path],
    probes: Iterable[Probe],
    reports: Mapping[str, ProbeReport],
    locations: Mapping[str, str],
) -> Iterator[ProbeResult]:
    """Yield the result of each of a node's paths in one round.

    Args:
        node: The sender's name.
        paths: The paths that were planned.
        probes: The probes that the node was asked to send for them.
        reports: The reports of the sender and of the nodes that listened for it, by name.
        locations: Maps each endpoint (``ip:port``) to the name of its node, or to "" if unknown.
    """
    sequences = {probe.path: probe.sequence for probe in probes}
    for path in paths:
        if path not in sequences:
            reason = f"a node sends at most {MAX_PROBES} probes (select a port with :PORT)"
            if path.destination.protocol == "sctp":
                reason = "SCTP can't be probed"
            yield ProbeResult(node, path, Fate(Outcome.UNSEEN, f"not sent, because {reason}"), node)
            continue

        place, fate = _last_seen(node, sequences[path], reports, locations)
        if fate.outcome is Outcome.DELIVERED and locations.get(fate.endpoint, place) != place:
            fate = replace(fate, outcome=Outcome.FORWARDED)  # that wasn't the endpoint's node
        if fate.outcome is not Outcome.INAPPLICABLE:
            yield ProbeResult(node, path, fate, place)


def _last_seen(
    node: str, sequence: int, reports: Mapping[str, ProbeReport], locations: Mapping[str, str]
) -> tuple[str, Fate]:
    """Return the node that knows best what became of a probe, and its account."""
    why = next(iter(reports[node].skipped), "not sent").removesuffix(".")
    fate = reports[node].fates.get(sequence, Fate(Outcome.UNSEEN, why[:1].lower() + why[1:]))
    seen = ((name, report.arrivals.get(sequence)) for name, report in reports.items())
    arrivals = {name: arrival for name, arrival in seen if arrival}
    # The sender translates a probe, unless it is for another node's node port.
    translator = next((each for each in (fate, *arrivals.values()) if each.translated_by), fate)
    translation = {"endpoint": translator.endpoint, "translated_by": translator.translated_by}
    fate = replace(fate, **translation)
    if fate.has_cause or fate.outcome in {Outcome.ACCEPTED, Outcome.UNSEEN}:
        return node, fate

    far_end = locations.get(fate.endpoint, "")
    for name, arrival in arrivals.items():
        if arrival.has_cause or (name == far_end and arrival.outcome is not Outcome.ACCEPTED):
            return name, replace(arrival, **translation)
    if far_end == node or fate.outcome is Outcome.REFUSED:
        return node, fate

    # The probe or its reply disappeared between the two nodes, perhaps inside a VXLAN packet.
    for name in (node, far_end):
        if name in reports and (tunnel := reports[name].tunnel):
            return name, replace(tunnel, **translation)
    was_listening = far_end in reports and reports[far_end].was_listening_for(reports[node])
    if was_listening or far_end in arrivals:
        packets = "replies" if far_end in arrivals else "packets"
        text = f"{packets} are lost between {node} and {far_end}"
        fate = replace(fate, outcome=Outcome.LOST_IN_TRANSIT, text=text)
    return node, fate


@dataclasses.dataclass(frozen=True, kw_only=True)
class Judge:
    """Turns the results of one or two rounds into verdicts.

    Attributes:
        named: The client that the user named, once for each of its IPs. Empty if there is none.
        endpoints: Maps each address to everything (``ip:port``) that was one of its endpoints
            during the run. An address that is missing here may lead anywhere.
        leaving: The endpoints (``ip:port``) and sample pods (IPs) that are being removed.
        ejected: Pairs of a node, and an endpoint that failover has taken out of its rules.
        hidden_cause: Takes a failure that no trace explains. Returns why it may be harmless, such
            as a NetworkPolicy for which the trace shows no rule, or "".
        is_expected: Takes such a failure too. Returns whether the API objects account for it.
    """

    named: Collection[Source]
    endpoints: Mapping[Destination, Collection[str]]
    leaving: Collection[str] = ()
    ejected: Collection[tuple[str, str]] = ()
    hidden_cause: Callable[[ProbeResult], str]
    is_expected: Callable[[ProbeResult], bool] | None = None

    def cells(self, first: Iterable[ProbeResult], repeats: Iterable[ProbeResult]) -> list[Cell]:
        """Return the verdict on each cell, given the results of both rounds."""
        earlier = {(each.node, each.path): self._check_dnat(each) for each in first}
        later = {(each.node, each.path): self._check_dnat(each) for each in repeats}
        results = earlier | later  # the repeat stands

        # Whether a result proves anything can depend on which other paths pass.
        passing = [each for each in results.values() if not self._missing_evidence(each)]
        reached = {(each.node, each.path.source, each.fate.endpoint) for each in passing}
        masqueraded = {each.path.destination for each in passing if _masquerades_pod(each)}
        served = {(each.node, each.path.destination) for each in passing}
        working_ports = {destination.service for _, destination in served}

        cells = []
        for key, result in results.items():
            before, is_excused = earlier[key], False
            if not result.fate.has_failed:
                verdict = Verdict.PASS
                doubt = self._missing_evidence(result) or self._other_failure(before, reached)
            elif key in later and self._has_recurred(before, result):
                verdict, doubt = Verdict.FAIL, self._doubt(result, masqueraded)
                is_excused = self._is_excused(result)
            else:
                verdict, doubt, is_excused = Verdict.UNKNOWN, "that was seen only once", True
            removal = self._removal(result, working_ports) if self._missing_evidence(result) else ""
            is_obsolete = bool(removal) and (result.node, result.path.destination) in served
            doubt = removal or doubt
            verdict = Verdict.UNKNOWN if doubt else verdict
            is_excused |= bool(removal)
            cells.append(
                Cell(*key, result.fate, result.place, verdict, doubt, is_obsolete, is_excused)
            )
        return cells

    def stands(self, connection: Connection, cells: Iterable[Cell]) -> bool:
        """Return whether a plain connection's result says anything about its endpoint.

        A failure doesn't if the endpoint accepted a probe, or a node is seen to be in the way.
        """
        target = connection.target
        probes = (c for c in cells if (c.fate.endpoint, c.path.destination.protocol) == target)
        is_overruled = connection.has_failed and any(
            c.fate.outcome is Outcome.ACCEPTED or (c.verdict is Verdict.FAIL and c.fate.has_cause)
            for c in probes
        )
        return not is_overruled and target.endpoint not in self.leaving

    def _check_dnat(self, result: ProbeResult) -> ProbeResult:
        """Turn a DNAT to anything but an endpoint into a failure, whatever came of it."""
        fate = result.fate
        if not fate.translated_by or self._is_at_endpoint(result):
            return result
        text = f"{fate.translated_by} sends them to {fate.endpoint}, which is not an endpoint"
        return replace(result, fate=Fate(Outcome.DIVERTED, text, fate.endpoint))

    def _is_at_endpoint(self, result: ProbeResult) -> bool:
        endpoints = self.endpoints.get(result.path.destination)
        return endpoints is None or result.fate.endpoint in endpoints

    def _missing_evidence(self, result: ProbeResult) -> str:
        """Return what a probe is missing to pass, or "" if nothing."""
        if result.fate.outcome not in {Outcome.ACCEPTED, Outcome.DELIVERED}:
            return "no node saw it arrive"
        is_off_aim = result.path.aim not in {"", result.fate.endpoint}
        is_elsewhere = is_off_aim or not self._is_at_endpoint(result)
        if is_elsewhere and result.path.destination in self.endpoints:
            return "it wasn't seen to reach the endpoint"
        return ""

    def _has_recurred(self, first: ProbeResult, repeat: ProbeResult) -> bool:
        """Return whether the first probe confirms the failure of the repeat."""
        if repeat.fate.outcome is Outcome.DIVERTED:  # perhaps to an endpoint that came and went
            return first.fate.outcome is Outcome.DIVERTED
        return bool(self._missing_evidence(first))

    def _other_failure(
        self, first: ProbeResult, reached: Collection[tuple[str, Source, str]]
    ) -> str:
        """Return a doubt if a repeat only passed because it got another endpoint.

        ``reached`` has the node, the client and the endpoint of each probe that passed.
        """
        source, endpoint = first.path.source, first.fate.endpoint
        is_cleared = (first.node, source, endpoint) in reached or endpoint in self.leaving
        is_cleared |= (first.node, endpoint) in self.ejected
        if first.fate.has_failed and endpoint and self._is_at_endpoint(first) and not is_cleared:
            return f"an earlier probe failed at {endpoint}"
        return ""

    def _removal(self, result: ProbeResult, working_ports: Collection[str]) -> str:
        """Return a doubt if either end of a path is being removed, or its endpoint is ejected."""
        if result.path.destination.service not in working_ports:
            return ""  # a rollout is no excuse if nothing reaches the Service's port
        if (result.node, result.fate.endpoint) in self.ejected:
            return "failover has ejected it"
        if result.fate.endpoint in self.leaving:
            return f"{result.fate.endpoint} is being removed"
        return "that pod is being removed" if result.path.source.ip in self.leaving else ""

    def _is_excused(self, result: ProbeResult) -> bool:
        fate, path = result.fate, result.path
        # A made-up address may have no route, or be outside the sources that a rule names. And only
        # a load balancer checks health.
        is_unrouted = result.has_failed_on_sender and fate.outcome is Outcome.LOST
        is_health_check = path.destination.kind is DestinationKind.HEALTH_CHECK
        if fate.is_intended or fate.is_policy or is_health_check:
            return True
        if fate.has_cause:
            return path.source.is_made_up and (is_unrouted or bool(_SOURCE_MATCH.search(fate.rule)))
        return self.is_expected is not None and self.is_expected(result)

    def _doubt(self, result: ProbeResult, masqueraded: Collection[Destination]) -> str:
        """Return why a repeated failure doesn't show that real clients fail, or "".

        ``masqueraded`` has the addresses whose rules were seen to masquerade a pod.
        """
        path, fate, source = result.path, result.fate, result.path.source
        is_named = source in self.named and not source.is_made_up
        # Masquerading comes last on the sender's node, so only that node sees a made-up address.
        is_on_sender = result.has_failed_on_sender
        is_blocked = is_on_sender and fate.outcome in {Outcome.STOPPED, Outcome.LOST}
        left_unmasqueraded = not is_on_sender and fate.source_ip == source.ip
        is_health_check = path.destination.kind is DestinationKind.HEALTH_CHECK

        doubt = ""
        if source.is_made_up and is_blocked:
            doubt = "the outside address is made up (use --from IP)"
        elif fate.outcome is Outcome.MISROUTED and source.origin is Origin.OUTSIDE:
            doubt = "asymmetric routing may be intended"
        elif fate.outcome is Outcome.TOO_LARGE:
            doubt = "MSS clamping or path MTU discovery may keep real packets smaller"
        elif fate.is_policy and not is_named:
            doubt = "that network policy may allow other clients (use --from pod/NAME)"
        elif _is_hairpin(result) and not is_named:
            doubt = "the pod was calling itself"
        elif path.aim and source.ip and left_unmasqueraded and path.destination in masqueraded:
            doubt = "the Service's rules would have masqueraded it"
        elif not fate.has_cause:
            doubt = "the proxy may not be ready" if is_health_check else self.hidden_cause(result)
        return doubt


def _is_hairpin(result: ProbeResult) -> bool:
    endpoint = result.fate.endpoint
    return bool(endpoint) and split_endpoint(endpoint)[0] == result.path.source.ip


def _masquerades_pod(result: ProbeResult) -> bool:
    """Return whether a pod's unaimed probe was masqueraded, other than to reach the pod itself."""
    path = result.path
    is_replaced = result.fate.source_ip != path.source.ip and not _is_hairpin(result)
    return is_replaced and path.source.origin is Origin.POD and not path.aim


def suspected_outages(cells: Iterable[Cell]) -> list[Cell]:
    """Return the cells that suggest an outage, even if none proves it.

    They are those of an address whose every probe failed, or vanished on one node before any rule
    saw it, and those that lost full-size packets.
    """
    cells = [cell for cell in cells if not cell.is_obsolete]
    tested = [cell for cell in cells if cell.fate.outcome is not Outcome.UNSEEN]
    suspects = [c for c in tested if c.fate.outcome is Outcome.TOO_LARGE and not c.is_excused]
    for group in group_by(tested, lambda cell: cell.path.destination).values():
        if all(cell.fate.has_failed and not cell.is_excused for cell in group):
            suspects += [cell for cell in group if cell.fate.outcome is not Outcome.TOO_LARGE]
    for (_, destination), group in group_by(cells, lambda c: (c.node, c.path.destination)).items():
        # Traffic to a pod's own IP needs no rule, so it may well bypass netfilter.
        if destination.has_rules and all(cell.fate == TAKEN for cell in group):
            suspects += group
    return suspects


def why_untested(cells: Sequence[Cell]) -> str:
    """Return why none of the cells was tested, or "" if one was."""
    if any(cell.fate.outcome is not Outcome.UNSEEN for cell in cells):
        return ""
    return cells[0].text if cells else "the client has no address to connect to"
