"""Tests for deciding which established TCP connections to reset."""

from __future__ import annotations

from typing import Any

import pytest

from agent.failover.reset_policy import ResetPolicy, Stall, StallTimer
from agent.state.ejection import Ejection
from agent.state.model import FailoverLevel
from agent.state.node_endpoints import NodeEndpoints
from agent.state.removed_endpoints import RemovedEndpoints
from tests.support.clock import Clock
from tests.support.destinations import WEB, A, B, IndexedStore, on

DRAINING = {"ready": False, "serving": True, "terminating": True}
UNREADY = {"ready": False, "serving": False}
RED_IS_DEAD = Ejection(frozenset({"red"}), frozenset({"192.0.2.2"}))
FIRST, SECOND = (("10.1.9.9", port, "10.96.0.1", 80) for port in (40001, 40002))
#: An endpoint that has ignored a minute of retransmissions by time 0.
LONG_STALL = Stall(silent_since=-60, sent_at=-5)


class Services(IndexedStore):
    """A ``ResetPolicy`` and the Services that it decides about."""

    def __init__(self, level: FailoverLevel) -> None:
        super().__init__()
        self.removed = RemovedEndpoints(NodeEndpoints(), Clock())
        self.policy = ResetPolicy(level, self.removed)

    def is_abandoned(self, ip: str) -> bool:
        (destination,) = self.destinations.of_service(WEB)
        return self.policy.is_abandoned(destination, ip)

    def is_on_red(self, ip: str) -> bool:
        (destination,) = self.destinations.of_service(WEB)
        return self.policy.is_on_dead_node(destination, ip, RED_IS_DEAD)


@pytest.mark.parametrize("level", [FailoverLevel.EJECT, FailoverLevel.FULL])
@pytest.mark.parametrize(
    ("endpoints", "options", "expected"),
    [
        pytest.param([B], {}, True, id="removed"),
        pytest.param([on("red", A, **UNREADY), B], {}, True, id="unready"),
        pytest.param([B], {"sessionAffinity": "ClientIP"}, True, id="affinity"),
        pytest.param([A, B], {}, False, id="ready"),
        pytest.param([on("red", A, **DRAINING), B], {}, False, id="still-serving"),
        pytest.param([], {}, False, id="no-alternative"),
        pytest.param([on("blue", B, **DRAINING)], {}, False, id="alternative-is-terminating"),
        pytest.param([B], {"failover": "retry"}, False, id="opted-out"),
    ],
)
def test_endpoint_is_abandoned_once_removed_and_replaced(
    level: FailoverLevel, endpoints: list[Any], options: dict[str, Any], *, expected: bool
) -> None:
    services = Services(level)
    services.put(*endpoints, **options)
    assert services.is_abandoned(A) is expected


def test_ejected_endpoint_is_not_abandoned() -> None:
    services = Services(FailoverLevel.EJECT)
    services.put(A, B)
    services.eject([A])
    assert not services.is_abandoned(A)


@pytest.mark.parametrize(
    ("level", "endpoints", "annotation", "expected"),
    [
        pytest.param(FailoverLevel.FULL, [on("red", A), B], "", True, id="dead"),
        pytest.param(FailoverLevel.FULL, [on("red", A)], "", True, id="only-endpoint"),
        pytest.param(FailoverLevel.FULL, [on("red", A, **UNREADY), B], "", True, id="unready"),
        pytest.param(FailoverLevel.FULL, [on("blue", A), on("red", B)], "", False, id="other-node"),
        pytest.param(FailoverLevel.FULL, [on("red", A), B], "eject", False, id="lowered"),
        pytest.param(FailoverLevel.EJECT, [on("red", A), B], "full", False, id="not-raised"),
    ],
)
def test_only_level_full_resets_all_connections_to_a_dead_node(
    level: FailoverLevel, endpoints: list[Any], annotation: str, *, expected: bool
) -> None:
    services = Services(level)
    services.put(*endpoints, failover=annotation)
    assert services.is_on_red(A) is expected


def test_endpoint_is_still_on_its_dead_node_after_its_removal() -> None:
    services = Services(FailoverLevel.FULL)
    services.put(on("red", A))
    services.removed.record(services.put(B).changes)
    assert services.is_on_red(A)


def test_ip_that_is_reused_on_another_node_is_not_on_the_dead_one() -> None:
    services = Services(FailoverLevel.FULL)
    services.put(on("red", A))
    services.removed.record(services.put(B).changes)
    services.put(on("blue", A))
    assert not services.is_on_red(A)


def test_tenant_cannot_place_another_services_endpoint_on_a_dead_node() -> None:
    services = Services(FailoverLevel.FULL)
    services.put(B)
    hostile: dict[str, Any] = {"name": "hostile", "ip": "10.96.0.2"}
    services.put(on("red", A), **hostile)
    services.removed.record(services.put(**hostile).changes)
    assert not services.is_on_red(A)


def first_expiry(stall: Stall) -> int | None:
    """Report the same stall every second from time 0, and return when its timer expires."""
    timer = StallTimer()
    return next((now for now in range(200) if timer.expired({FIRST: stall}, now)), None)


@pytest.mark.parametrize(
    ("stall", "expected"),
    [
        pytest.param(LONG_STALL, 10, id="stalled-before-the-removal"),
        pytest.param(Stall(-2, 4.5), 10, id="packets-lost-for-6.5-s"),
        pytest.param(Stall(-2, 4), None, id="packets-lost-for-6-s"),
        pytest.param(Stall(-2, 11.5), 13, id="latest-packet-gets-a-second"),
        pytest.param(Stall(-1, -40), None, id="replied-then-ignored-another-client"),
    ],
)
def test_stall_expires_after_ten_seconds_if_it_outlasts_an_outage(
    stall: Stall, expected: int | None
) -> None:
    assert first_expiry(stall) == expected


def test_client_that_never_backs_off_is_reset_on_time() -> None:
    timer = StallTimer()
    expiries = [now for now in range(12) if timer.expired({FIRST: Stall(-2, now - 0.2)}, now)]
    assert expiries == [10, 11]


def test_each_connection_has_its_own_timer() -> None:
    timer = StallTimer()
    timer.expired({FIRST: LONG_STALL}, 0)
    timer.expired({FIRST: LONG_STALL, SECOND: LONG_STALL}, 1)
    assert timer.expired({FIRST: LONG_STALL, SECOND: LONG_STALL}, 10) == [FIRST]


def test_timer_starts_over_if_the_stall_is_interrupted() -> None:
    timer = StallTimer()
    timer.expired({FIRST: LONG_STALL}, 0)
    timer.expired({}, 1)
    timer.expired({FIRST: LONG_STALL}, 2)
    assert [timer.expired({FIRST: LONG_STALL}, now) for now in (11, 12)] == [[], [FIRST]]


def test_timer_starts_over_after_a_reply_between_two_polls() -> None:
    timer = StallTimer()
    timer.expired({FIRST: LONG_STALL}, 0)
    stall = Stall(silent_since=3, sent_at=10)
    assert [timer.expired({FIRST: stall}, now) for now in (12, 13)] == [[], [FIRST]]
