"""Test the limits on probes. At most four are sent as a real client, in both rounds together."""

from __future__ import annotations

import pytest

from agent.diagnostics.probe import plan
from agent.diagnostics.probe.model import Fate, Origin, Outcome, Probe, ProbeResult, Source
from agent.diagnostics.target import ConnectTarget, Destination, DestinationKind
from agent.state.model import Family

POD = Source(Origin.POD, "10.64.0.77")
NODE = Source(Origin.NODE)
ENDPOINTS = [f"10.64.1.{number}:8080" for number in range(1, 11)]


def paths(source: Source, count: int, protocol: str = "tcp") -> list[plan.Path]:
    """Return the paths from ``source`` to the ports 1 to ``count`` of a cluster IP."""
    address = DestinationKind.CLUSTER_IP, Family.V4, "10.96.0.1"
    return [plan.Path(source, Destination(*address, n + 1, protocol)) for n in range(count)]


def both_rounds(source: Source, ports: int) -> tuple[list[Probe], list[Probe]]:
    """Plan the worst case, in which every probe fails and every endpoint is a suspect."""
    first = plan.Run(1 << 16).first(paths(source, ports))
    failed = [
        ProbeResult("a", probe, Fate(Outcome.NO_REPLY, "no reply", ENDPOINTS[turn % 10]), "a")
        for turn, probe in enumerate(first)
    ]
    suspects = [(source, ConnectTarget(endpoint)) for endpoint in ENDPOINTS]
    return first, plan.Run(2 << 16).second(failed, failed, suspects, ENDPOINTS)


@pytest.mark.parametrize("source", [POD, Source(Origin.OUTSIDE, "203.0.113.7")], ids=["pod", "ip"])
@pytest.mark.parametrize(("ports", "counts"), [(1, [2, 2]), (2, [2, 2]), (3, [3, 1]), (50, [3, 1])])
def test_four_probes_are_sent_as_a_client_and_one_is_saved_for_the_repeat(
    source: Source, ports: int, counts: list[int]
) -> None:
    assert [len(probes) for probes in both_rounds(source, ports)] == counts


def test_a_pods_last_probe_goes_to_the_endpoint_that_failed() -> None:
    """Another probe to the cluster IP would probably get a different endpoint."""
    _, (probe,) = both_rounds(POD, 3)
    assert probe.destination.target.endpoint == "10.64.1.1:8080"


def test_an_endpoint_that_failed_comes_before_a_second_look_at_a_udp_service() -> None:
    tcp, udp = plan.Run(1 << 16).first(paths(POD, 1) + paths(POD, 1, "udp"))
    accepted = ProbeResult("a", tcp, Fate(Outcome.ACCEPTED, "accepted", ENDPOINTS[0]), "a")
    forwarded = ProbeResult("a", udp, Fate(Outcome.FORWARDED, "sent out", ENDPOINTS[1]), "a")
    suspects = [(POD, ConnectTarget(ENDPOINTS[2]))]

    probes = plan.Run(2 << 16).second([accepted, forwarded], [forwarded], suspects, ENDPOINTS)

    assert [probe.destination.target.endpoint for probe in probes] == ENDPOINTS[1:3]


def test_a_node_probes_at_most_24_destinations_per_round() -> None:
    rounds = both_rounds(NODE, 1000)
    assert [len({probe.destination for probe in probes}) for probes in rounds] == [24, 24]


def test_sequence_numbers_are_distinct_and_even_and_name_their_run() -> None:
    run = plan.Run(0x1234_ABCD)
    sequences = [probe.sequence for probe in run.first(paths(NODE, 1))]
    assert sequences == [0x1234_0000, 0x1234_0002, 0x1234_0004, 0x1234_0006]


@pytest.mark.parametrize(
    ("left_out", "labels"),
    [
        (paths(POD, 5), "10.96.0.1:4/tcp, 10.96.0.1:5/tcp"),
        (paths(NODE, 1, "sctp"), "10.96.0.1:1/sctp"),
    ],
    ids=["budget", "sctp"],
)
def test_destinations_that_are_left_out_are_named(left_out: list[plan.Path], labels: str) -> None:
    (sentence,) = plan.unprobed(left_out)
    assert sentence.startswith(f"Not probed: {labels} (")
