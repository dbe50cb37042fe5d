"""Tests for the rows that ``onenth top`` builds from counts of connections."""

import pytest

from agent.diagnostics.programmed import ProgrammedDestination
from agent.diagnostics.top.statistics import Counts, Row, build_row


def row_of(protocol: str, *counts: Counts, seconds: float = 2, **failures: list[str]) -> Row:
    """Return the row of a port whose rules have the endpoints 10.64.0.1 and 10.64.0.2.

    ``counts`` are those of 10.64.0.1, 10.64.0.2 and so on.
    """
    endpoints = {"10.64.0.1:81": "1/2", "10.64.0.2:81": "1/2"}
    web = ProgrammedDestination(
        "shop/web", protocol, "10.96.0.1", 80, is_external=False, endpoints=endpoints
    )
    by_endpoint = {(f"10.64.0.{n}", 81): each for n, each in enumerate(counts, 1)}
    return build_row("IPv4", [web], by_endpoint, seconds=seconds, **failures)


def test_rates_and_shares_leave_out_endpoints_that_are_gone() -> None:
    row = row_of("tcp", Counts(new=6, total=30), Counts(new=2, total=10), Counts(new=9, total=9))

    assert [(each.per_second, each.proportion) for each in row.endpoints] == [(3, 0.75), (1, 0.25)]
    assert (row.per_second, row.total) == (4, 40)


def test_the_first_reading_has_no_rates() -> None:
    assert row_of("tcp", Counts(new=6, total=6), seconds=0).per_second == 0


def test_an_idle_port_has_no_shares() -> None:
    assert [each.proportion for each in row_of("tcp").endpoints] == [None, None]


@pytest.mark.parametrize(
    ("protocol", "answered", "unanswered", "unresponsive"),
    [
        ("tcp", (2, 2), (0, 1), [False, True]),
        ("udp", (2, 0), (1, 2), [False, True]),
        ("udp", (2, 2), (0, 1), [False, False]),  # not flagged: may be just one lost datagram
        ("udp", (0, 0), (2, 2), [False, False]),  # not flagged: the protocol may be one-way
    ],
)
def test_unanswered_connections_mark_an_endpoint_as_unresponsive(
    protocol: str, answered: tuple[int, int], unanswered: tuple[int, int], unresponsive: list[bool]
) -> None:
    counts = (
        Counts(established=good, unanswered=bad, is_silent=bad > 0)
        for good, bad in zip(answered, unanswered, strict=True)
    )

    assert [each.unresponsive for each in row_of(protocol, *counts).endpoints] == unresponsive


def test_a_refusal_marks_only_its_endpoint() -> None:
    row = row_of("tcp", refusing=["10.64.0.1"])

    assert [each.refusing for each in row.endpoints] == [True, False]


def test_an_ejected_endpoint_keeps_a_row_with_its_open_connections() -> None:
    """10.64.0.2 is ejected too, but its rule hasn't been removed yet."""
    dead = Counts(established=4, unanswered=1, is_silent=True)

    *others, ejected = row_of(
        "tcp", Counts(), Counts(), dead, ejected=["10.64.0.2", "10.64.0.3"]
    ).endpoints

    assert [each.ejected for each in others] == [False, False]
    assert (ejected.endpoint, ejected.established) == ("10.64.0.3:81", 4)
    assert (ejected.ejected, ejected.unresponsive) == (True, False)
