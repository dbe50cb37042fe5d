"""Tests for deciding whether a Service address is refusing all TCP connections.

The agent's rules record refused connections in an nftables set with a 60 s timeout, and accepted
ones in a set with a 600 s timeout. ``find_refusals`` takes each element's remaining lifetime, so
``60 - 11`` describes a refusal 11 seconds ago. The tests ask for the refusals of the last 10 s.
"""

from __future__ import annotations

import pytest

from agent.diagnostics.top.failover import Refusals, find_refusals

WEB = ("10.96.0.1", 80)
ENDPOINT = (*WEB, "10.1.0.1")


@pytest.mark.parametrize(
    ("refused", "worked", "destinations"),
    [(1, None, {WEB}), (1, 30, {WEB}), (1, 3, set()), (9, 8, set()), (9, 10, set())],
)
def test_address_is_refusing_unless_it_accepted_recently_or_after_the_refusal(
    refused: float, worked: float | None, destinations: set[tuple[str, int]]
) -> None:
    """An address isn't refusing if it accepted a connection since the refusal or in the last 5 s.

    ``refused`` is the age of the recorded refusal in seconds. ``worked`` is the age of the recorded
    success, or None if there is none.

    In the last case, the success (10 s ago) predates the refusal (9 s ago), yet the address doesn't
    count as refusing. The rules record at most one success every 1.5 s, so another connection may
    have succeeded, unrecorded, as recently as 8.5 s ago.
    """
    refusals = find_refusals({ENDPOINT: 60 - refused}, {WEB: 600 - worked} if worked else {}, 10)
    assert refusals == Refusals(frozenset({ENDPOINT}), frozenset(destinations))


def test_refusals_before_the_time_window_are_ignored() -> None:
    assert find_refusals({ENDPOINT: 60 - 11}, {}, 10) == Refusals()
