"""Test when a cell of the matrix passes, fails or is unknown, and how the verdicts are summed up.

Node ``a`` sends the probes. The endpoints are ``NEAR``, on that node, and ``FAR``, on ``b``.
"""

import dataclasses

import pytest
from msgspec.structs import replace

from agent.addresses import Family
from agent.diagnostics.probe.judge import Cell, Judge, Verdict, follow
from agent.diagnostics.probe.model import (
    Connection,
    ConnectResult,
    Fate,
    Origin,
    Outcome,
    Path,
    Probe,
    ProbeReport,
    ProbeResult,
    Source,
)
from agent.diagnostics.probe.summary import inconclusive
from agent.diagnostics.target import ConnectTarget, Destination, DestinationKind

POD, OUTSIDE = Source(Origin.POD, "10.64.0.77"), Source(Origin.OUTSIDE)
WEB = Destination(DestinationKind.CLUSTER_IP, Family.V4, "10.96.0.1", 80, "tcp", "shop/web")
NEAR, FAR = "10.64.0.1:8080", "10.64.1.2:8080"
PATH = Path(POD, WEB)
JUDGE = Judge(named=(), endpoints={WEB: {NEAR, FAR}}, hidden_cause=lambda _: "")


def fate(outcome: Outcome, endpoint: str = FAR) -> Fate:
    return Fate(outcome, outcome.value, endpoint, translated_by="nat OTHER", source_ip=POD.ip)


def result(what: Fate, path: Path = PATH, place: str = "a") -> ProbeResult:
    return ProbeResult("a", path, what, place)


def twice(judged: ProbeResult, *others: ProbeResult, judge: Judge = JUDGE) -> Cell:
    """Return the cell of a result that is the same in both rounds."""
    return judge.cells([judged, *others], [judged])[0]


@pytest.mark.parametrize("outcome", Outcome)
def test_only_a_syn_ack_or_a_delivered_datagram_passes(outcome: Outcome) -> None:
    has_passed = twice(result(fate(outcome))).verdict is Verdict.PASS

    assert has_passed == (outcome in {Outcome.ACCEPTED, Outcome.DELIVERED})


def test_a_dnat_to_another_server_fails_even_if_that_server_accepts() -> None:
    cell = twice(result(fate(Outcome.ACCEPTED, "10.64.0.9:80")))

    text = "nat OTHER sends them to 10.64.0.9:80, which is not an endpoint"
    assert (cell.verdict, cell.text) == (Verdict.FAIL, text)


def test_a_reply_from_the_untranslated_address_is_unknown() -> None:
    assert twice(result(Fate(Outcome.ACCEPTED, "", "10.96.0.1:80"))).verdict is Verdict.UNKNOWN


def test_an_aimed_probe_says_nothing_if_another_endpoint_got_it() -> None:
    assert twice(result(fate(Outcome.ACCEPTED), Path(POD, WEB, NEAR))).verdict is Verdict.UNKNOWN


@pytest.mark.parametrize(
    ("first", "repeat", "verdict"),
    [
        (fate(Outcome.REFUSED), fate(Outcome.NO_REPLY, NEAR), Verdict.FAIL),
        (fate(Outcome.REFUSED), fate(Outcome.ACCEPTED), Verdict.PASS),
        (fate(Outcome.REFUSED), fate(Outcome.ACCEPTED, NEAR), Verdict.UNKNOWN),
        (fate(Outcome.REFUSED), None, Verdict.UNKNOWN),
        (fate(Outcome.ACCEPTED), fate(Outcome.REFUSED), Verdict.UNKNOWN),
    ],
    ids=["twice", "recovered", "other endpoint", "not repeated", "only the repeat"],
)
def test_a_cell_fails_only_if_both_rounds_do(
    first: Fate, repeat: Fate | None, verdict: Verdict
) -> None:
    (cell,) = JUDGE.cells([result(first)], [result(repeat)] if repeat else [])

    assert cell.verdict is verdict


@pytest.mark.parametrize(("place", "verdict"), [("a", Verdict.UNKNOWN), ("b", Verdict.FAIL)])
def test_a_made_up_address_is_only_an_excuse_until_it_is_masqueraded(
    place: str, verdict: Verdict
) -> None:
    assert twice(result(fate(Outcome.STOPPED), Path(OUTSIDE, WEB), place)).verdict is verdict


@pytest.mark.parametrize(("named", "verdict"), [((), Verdict.UNKNOWN), ((POD,), Verdict.FAIL)])
@pytest.mark.parametrize(
    "failure",
    [replace(fate(Outcome.STOPPED), is_policy=True), Fate(Outcome.NO_REPLY, "", f"{POD.ip}:8080")],
    ids=["policy", "hairpin"],
)
def test_a_failure_that_may_be_specific_to_the_client_counts_only_if_it_was_named(
    failure: Fate, named: tuple[Source, ...], verdict: Verdict
) -> None:
    assert twice(result(failure), judge=dataclasses.replace(JUDGE, named=named)).verdict is verdict


@pytest.mark.parametrize(
    ("other", "verdict"), [(Outcome.ACCEPTED, Verdict.UNKNOWN), (Outcome.REFUSED, Verdict.FAIL)]
)
def test_an_endpoint_that_is_being_removed_is_excused_if_another_one_works(
    other: Outcome, verdict: Verdict
) -> None:
    judge = dataclasses.replace(JUDGE, leaving={FAR})
    near = result(fate(other, NEAR), Path(POD, WEB, NEAR))

    assert twice(result(fate(Outcome.REFUSED)), near, judge=judge).verdict is verdict


@pytest.mark.parametrize(
    ("source_ip", "verdict"), [("192.168.0.1", Verdict.UNKNOWN), (POD.ip, Verdict.FAIL)]
)
def test_an_aimed_probe_is_excused_if_it_missed_the_services_masquerading(
    source_ip: str, verdict: Verdict
) -> None:
    unaimed = result(replace(fate(Outcome.ACCEPTED, NEAR), source_ip=source_ip))

    assert twice(result(fate(Outcome.NO_REPLY), Path(POD, WEB, FAR)), unaimed).verdict is verdict


@pytest.mark.parametrize(
    ("sent", "far_end", "text"),
    [
        (Outcome.NO_REPLY, ProbeReport(listened=(99, 101)), "packets are lost between a and b"),
        (Outcome.FORWARDED, ProbeReport(listened=(99, 101)), "packets are lost between a and b"),
        (Outcome.FORWARDED, ProbeReport(listened=(101, 104)), "forwarded"),
        (Outcome.FORWARDED, ProbeReport(arrivals={2: fate(Outcome.DELIVERED)}), "delivered"),
        (Outcome.NO_REPLY, ProbeReport(arrivals={2: fate(Outcome.STOPPED)}), "stopped"),
        (
            Outcome.NO_REPLY,
            ProbeReport(arrivals={2: fate(Outcome.ACCEPTED)}),
            "replies are lost between a and b",
        ),
    ],
    ids=["tcp", "udp", "listened too late", "arrived", "stopped", "reply"],
)
def test_the_far_end_tells_what_became_of_a_probe(
    sent: Outcome, far_end: ProbeReport, text: str
) -> None:
    reports = {"a": ProbeReport({2: fate(sent)}, sent_at=100), "b": far_end}

    (followed,) = follow("a", [PATH], [Probe(PATH, 2)], reports, {FAR: "b"})

    assert followed.fate.text == text


@pytest.mark.parametrize(
    ("outcome", "stands"), [(Outcome.ACCEPTED, False), (Outcome.REFUSED, True)]
)
def test_a_probe_that_is_accepted_overrules_a_plain_connection(
    outcome: Outcome, *, stands: bool
) -> None:
    """The node's firewall may refuse whatever wasn't DNATed."""
    refused = Connection(ConnectTarget(FAR), ConnectResult.REFUSED)

    assert JUDGE.stands(refused, [twice(result(fate(outcome)))]) == stands


@pytest.mark.parametrize(
    ("protocol", "reason"),
    [("sctp", "SCTP can't be probed"), ("tcp", "a node sends at most 48 probes")],
)
def test_the_summary_says_why_a_path_got_no_probe(protocol: str, reason: str) -> None:
    unsent = Path(POD, replace(WEB, port=81, protocol=protocol))
    reports = {"a": ProbeReport({2: fate(Outcome.ACCEPTED)})}

    cells = JUDGE.cells(follow("a", [PATH, unsent], [Probe(PATH, 2)], reports, {}), ())

    (group,) = inconclusive(cells, lambda source: source.label, lambda cell: cell.node)
    assert group.text.startswith(
        f"probes from 10.64.0.77 are inconclusive on a: not sent, because {reason}"
    )
