"""Tests for the statistics that ``make failover-report`` derives from the k6 load test's log.

The report compares values of onenth's ``--failover`` setting, called levels, during a node outage.
``none`` disables failover. ``eject`` stops using a dead node's endpoints, which is called ejection.
``full`` also resets existing connections to them.
"""

from __future__ import annotations

import math

import pytest

from e2e.failover_report.results import Request, count, http2_recovery, median_and_range, targets


def succeeded(start: float, seconds: float = 0.01) -> Request:
    return Request("http2", 0, start, start + seconds, "web-1", "")


def timed_out(start: float, client: str = "http2") -> Request:
    return Request(client, 0, start, start + 2, "", "request timeout")


def test_a_timeout_counts_as_failed_but_not_as_slow() -> None:
    requests = [succeeded(0), succeeded(1, seconds=0.3), timed_out(2)]

    assert count(requests)["http2"] == {"total": 3, "failed": 1, "slow": 1}


def test_http2_recovers_when_its_last_failed_request_ends() -> None:
    requests = [timed_out(101), timed_out(105), timed_out(120, "keep-alive"), succeeded(150)]

    assert http2_recovery(requests, outage=100) == 7


def test_a_response_on_a_healthy_connection_is_not_a_recovery() -> None:
    """Recovery requires a sustained period without errors, not just one successful request.

    Here, the last timeout occurs only a second before the log ends.
    """
    assert http2_recovery([timed_out(147), succeeded(150)], outage=100) is None


@pytest.mark.parametrize(
    ("eject", "full", "is_met"), [(65, 10, True), (66, 11, False), (None, None, False)]
)
def test_every_run_must_recover_in_time_after_the_removal_or_failure(
    eject: int | None, full: int | None, *, is_met: bool
) -> None:
    """At ``eject``, the deadline is 15 s after the removal, which here makes 65 s.

    At ``full``, it is 10 s after the failure. The parameters give each level's recovery time in the
    last of three runs, or None if the clients never recovered.
    """
    recoveries = [{"eject": 60, "full": 7}] * 2 + [{"eject": eject, "full": full}]
    runs = [{"seconds": {"endpoint removal": 50, "http2 recovery": each}} for each in recoveries]

    assert [target.is_met for target in targets({"power-failure": runs})] == [is_met, is_met]


@pytest.mark.parametrize(
    ("values", "text"),
    [([9, 2, 5], "5 (2 to 9)"), ([4, 4], "4"), ([3, math.inf, 1], "3 (1 to no result)")],
)
def test_runs_are_summarized_by_median_and_range(values: list[float], text: str) -> None:
    assert median_and_range(values, ".0f") == text


def test_reboot_is_evaluated_with_and_without_slow_requests() -> None:
    """The report divides the number of bad requests at level ``eject`` by that at level ``none``.

    It does so twice: for failed requests only (8/80), and for failed plus slow ones (50/100).
    """
    requests = {
        "none": {"new-connection": {"failed": 80, "slow": 20}},
        "eject": {"new-connection": {"failed": 8, "slow": 42}},
    }

    found = targets({"reboot": [{"requests": requests}]})

    assert [target.values for target in found] == [[0.1], [0.5]]
