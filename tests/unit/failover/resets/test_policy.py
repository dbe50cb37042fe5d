"""Tests for deciding which established TCP connections to reset."""

from typing import Any

import pytest

from agent.failover.ejection.node_endpoints import NodeEndpoints
from agent.failover.resets.policy import ResetPolicy, Stall, StallTimer, TimerKey
from agent.failover.resets.removed_endpoints import RemovedEndpoints
from agent.proxy.state.ejection import Ejection
from agent.proxy.state.limits import MAX_SERVICE_ENDPOINTS
from agent.proxy.state.model import FailoverLevel
from tests.support.clock import Clock
from tests.support.decoded import endpoint_slice
from tests.support.destinations import WEB, A, B, IndexedStore, on

DRAINING = {"ready": False, "serving": True, "terminating": True}
UNREADY = {"ready": False, "serving": False}
TERMINATED = {**UNREADY, "terminating": True}
RED_IS_DEAD = Ejection(frozenset({"red"}), frozenset({"192.0.2.2"}))
CLIENT = "10.1.9.9"
FIRST, SECOND = ((CLIENT, port, "10.96.0.1", 80) for port in (40001, 40002))
KEY = TimerKey(("10.96.0.1", 80), A, CLIENT)
#: An endpoint that has ignored a minute of retransmissions by time 0.
LONG_STALL = Stall(KEY, silent_since=-60, sent_at=-5)
#: When Linux sends and retransmits a request on a LAN, in seconds.
BACKOFF = (0, 0.2, 0.4, 0.8, 1.6, 3.3, 6.6, 13.3)


class Services(IndexedStore):
    """A ``ResetPolicy`` and the Services that it decides about."""

    def __init__(self, level: FailoverLevel) -> None:
        super().__init__()
        self.removed = RemovedEndpoints(NodeEndpoints(), Clock())
        self.policy = ResetPolicy(level, self.removed)

    def is_replaced(self, ip: str) -> bool:
        (destination,) = self.destinations.of_service(WEB)
        return self.policy.is_replaced(destination, ip)

    def is_on_red(self, ip: str) -> bool:
        (destination,) = self.destinations.of_service(WEB)
        return self.policy.is_on_dead_node(destination, ip, RED_IS_DEAD)


@pytest.mark.parametrize("level", [FailoverLevel.EJECT, FailoverLevel.FULL])
@pytest.mark.parametrize(
    ("endpoints", "options", "expected"),
    [
        pytest.param([B], {}, True, id="removed"),
        pytest.param([on("red", A, **TERMINATED), B], {}, True, id="terminating"),
        pytest.param([B], {"sessionAffinity": "ClientIP"}, True, id="affinity"),
        pytest.param([A, B], {}, False, id="ready"),
        pytest.param([on("red", A, **DRAINING), B], {}, False, id="still-serving"),
        pytest.param([], {}, False, id="no-alternative"),
        pytest.param([on("blue", B, **DRAINING)], {}, False, id="alternative-is-terminating"),
        pytest.param([B], {"failover": "retry"}, False, id="opted-out"),
    ],
)
def test_endpoint_is_replaced_once_removed_if_another_is_ready(
    level: FailoverLevel, endpoints: list[Any], options: dict[str, Any], *, expected: bool
) -> None:
    services = Services(level)
    services.put(*endpoints, **options)
    assert services.is_replaced(A) is expected


@pytest.mark.parametrize(
    ("level", "annotation", "expected"),
    [
        (FailoverLevel.EJECT, "", False),
        (FailoverLevel.FULL, "eject", False),
        (FailoverLevel.EJECT, "full", True),
        (FailoverLevel.FULL, "", True),
    ],
)
def test_unready_endpoint_is_replaced_only_at_full(
    level: FailoverLevel, annotation: str, *, expected: bool
) -> None:
    services = Services(level)
    services.put(on("red", A, **UNREADY), B, failover=annotation)
    assert services.is_replaced(A) is expected


def test_unready_endpoint_is_not_replaced_if_its_ip_is_terminating_on_another_port() -> None:
    services = Services(FailoverLevel.EJECT)
    services.put(on("red", A, **TERMINATED), B)
    ports = [{"name": "http", "port": 9090}]
    services.store.put_slice(endpoint_slice(on("red", A, **UNREADY), name="other", ports=ports))
    services.sync()
    assert not services.is_replaced(A)


def test_unready_endpoint_past_the_size_limit_is_not_mistaken_for_a_removed_one() -> None:
    services = Services(FailoverLevel.EJECT)
    ready = (f"10.2.{number // 256}.{number % 256}" for number in range(MAX_SERVICE_ENDPOINTS))
    services.put(on("red", A, **UNREADY), *ready)
    assert not services.is_replaced(A)


def test_ejected_endpoint_is_not_replaced() -> None:
    services = Services(FailoverLevel.EJECT)
    services.put(A, B)
    services.eject([A])
    assert not services.is_replaced(A)


@pytest.mark.parametrize(
    ("level", "endpoints", "annotation", "expected"),
    [
        pytest.param(FailoverLevel.FULL, [on("red", A), B], "", True, id="dead"),
        pytest.param(FailoverLevel.FULL, [on("red", A)], "", True, id="only-endpoint"),
        pytest.param(FailoverLevel.FULL, [on("red", A, **UNREADY), B], "", True, id="unready"),
        pytest.param(FailoverLevel.FULL, [on("blue", A), on("red", B)], "", False, id="other-node"),
        pytest.param(FailoverLevel.FULL, [on("red", A), B], "eject", False, id="lowered"),
        pytest.param(FailoverLevel.EJECT, [on("red", A), B], "full", True, id="raised"),
        pytest.param(FailoverLevel.EJECT, [on("red", A), B], "", False, id="default"),
        pytest.param(FailoverLevel.EJECT, [on("red", A), B], "Full", False, id="invalid"),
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


def new_timer() -> StallTimer:
    return StallTimer(is_replaced=lambda _address, _ip: True)


def first_expiry(stall: Stall) -> int | None:
    """Poll every second from time 0, and return when the connection is reset.

    Until ``stall.sent_at``, the latest packet is the first one that the rules listed.
    """
    timer = new_timer()
    earlier = stall._replace(sent_at=stall.silent_since + 1.6)
    for now in range(200):
        if timer.expired({FIRST: stall if now >= stall.sent_at else earlier}, now):
            return now
    return None


@pytest.mark.parametrize(
    ("stall", "expected"),
    [
        pytest.param(LONG_STALL, 10, id="stalled-before-the-removal"),
        pytest.param(Stall(KEY, -2, 4.5), 10, id="packets-lost-for-6.5-s"),
        pytest.param(Stall(KEY, -2, 4), None, id="packets-lost-for-6-s"),
        pytest.param(Stall(KEY, -2, 11.5), 13, id="latest-packet-gets-a-second"),
        pytest.param(Stall(KEY, -1, -40), None, id="replied-then-ignored-another-client"),
    ],
)
def test_stall_expires_after_ten_seconds_if_it_outlasts_an_outage(
    stall: Stall, expected: int | None
) -> None:
    assert first_expiry(stall) == expected


def test_client_that_never_backs_off_is_reset_on_time() -> None:
    timer = new_timer()
    expiries = [now for now in range(12) if timer.expired({FIRST: Stall(KEY, -2, now - 0.2)}, now)]
    assert expiries == [10, 11]


def test_timer_starts_over_if_the_stall_is_interrupted() -> None:
    timer = new_timer()
    timer.expired({FIRST: LONG_STALL}, 0)
    timer.expired({}, 1)
    timer.expired({FIRST: LONG_STALL}, 2)
    assert [timer.expired({FIRST: LONG_STALL}, now) for now in (11, 12)] == [[], [FIRST]]


def test_timer_starts_over_after_a_reply_between_two_polls() -> None:
    timer = new_timer()
    timer.expired({FIRST: LONG_STALL}, 0)
    timer.expired({FIRST: Stall(KEY, silent_since=1, sent_at=2.6)}, 3)
    stall = Stall(KEY, silent_since=1, sent_at=7.6)
    assert [timer.expired({FIRST: stall}, now) for now in (11, 12, 13)] == [[], [], [FIRST]]


def run_out(timer: StallTimer) -> StallTimer:
    """Get a first connection reset at time 10."""
    assert [timer.expired({FIRST: LONG_STALL}, now) for now in (0, 10)] == [[], [FIRST]]
    timer.confirm([FIRST])
    return timer


def seconds_until_reset(
    timer: StallTimer, start: float, stall: Stall = LONG_STALL, sends: tuple[float, ...] = BACKOFF
) -> float | None:
    """Stall a second connection at ``start``, and poll four times per second until it's reset."""
    for elapsed in (poll / 4 for poll in range(80)):
        sent_at = start + max(offset for offset in sends if offset <= elapsed)
        if timer.expired({SECOND: stall._replace(sent_at=sent_at)}, start + elapsed):
            return elapsed
    return None


@pytest.mark.parametrize(("start", "expected"), [(11, 2), (39, 2), (40, 10)])
def test_further_connections_skip_the_wait_for_thirty_seconds(start: int, expected: int) -> None:
    assert seconds_until_reset(run_out(new_timer()), start) == expected


def test_each_stalled_connection_extends_the_thirty_seconds() -> None:
    timer = run_out(new_timer())
    seconds_until_reset(timer, 35)
    timer.expired({}, 60)
    assert seconds_until_reset(timer, 60) == 2


def test_connection_that_stalls_later_is_reset_right_after_the_first() -> None:
    timer = new_timer()
    timer.expired({FIRST: LONG_STALL}, 0)
    timer.expired({FIRST: LONG_STALL, SECOND: Stall(KEY, -60, 7)}, 7)
    timer.confirm(timer.expired({FIRST: LONG_STALL, SECOND: Stall(KEY, -60, 8.6)}, 10))
    assert timer.expired({SECOND: Stall(KEY, -60, 8.6)}, 10.25) == [SECOND]


@pytest.mark.parametrize("silent_since", [-600, -3])
def test_earlier_silence_does_not_lengthen_a_brief_outage(silent_since: int) -> None:
    """A distant client loses packets for 5.4 s, and won't send the next one until 10.7 s."""
    sends = (0, 0.3, 0.7, 1.3, 2.7, 5.4, 10.7)
    assert seconds_until_reset(new_timer(), 0, Stall(KEY, silent_since, 0), sends) == 11.75


def test_further_connection_must_retransmit_to_skip_the_wait() -> None:
    assert seconds_until_reset(run_out(new_timer()), 11, sends=(0, 4)) == 5


@pytest.mark.parametrize(
    "stall",
    [
        pytest.param(Stall(KEY, 11, 0), id="endpoint-replied"),
        pytest.param(Stall(TimerKey(("10.96.0.1", 80), B, CLIENT), -60, 0), id="other-endpoint"),
        pytest.param(Stall(TimerKey(("10.96.0.1", 443), A, CLIENT), -60, 0), id="other-port"),
    ],
)
def test_timer_that_has_run_out_does_not_apply(stall: Stall) -> None:
    assert seconds_until_reset(run_out(new_timer()), 30, stall) == 10


def test_timer_is_forgotten_if_the_endpoint_serves_again_while_nothing_is_stalled() -> None:
    serving = set[str]()
    timer = run_out(StallTimer(lambda _, ip: ip not in serving))
    serving.add(A)
    timer.expired({}, 11)
    serving.clear()
    assert seconds_until_reset(timer, 12) == 10


@pytest.mark.parametrize("next_outage", [9, 20])
def test_client_that_gave_up_in_a_brief_outage_does_not_run_out_the_timer(next_outage: int) -> None:
    timer = new_timer()
    stall = Stall(KEY, silent_since=0, sent_at=3.3)
    for now in range(4, next_outage):
        timer.expired({FIRST: stall}, now)
    assert seconds_until_reset(timer, next_outage, stall) == 10


def test_reset_that_the_client_does_not_answer_does_not_run_out_the_timer() -> None:
    timer = new_timer()
    for now in (0, 10):
        timer.expired({FIRST: LONG_STALL}, now)
    timer.confirm([SECOND])
    assert seconds_until_reset(timer, 11) == 10


@pytest.mark.parametrize(("last_poll", "expected"), [(10.75, 2), (11, 10)])
def test_distant_client_has_a_second_to_answer_its_reset(last_poll: float, expected: int) -> None:
    timer = new_timer()
    for now in (0, 10):
        timer.expired({FIRST: LONG_STALL}, now)
    timer.expired({}, last_poll)
    timer.confirm([FIRST])
    assert seconds_until_reset(timer, 12) == expected


def test_client_that_gave_up_does_not_extend_the_thirty_seconds() -> None:
    timer = run_out(new_timer())
    for now in range(11, 45):
        timer.expired({FIRST: Stall(KEY, -60, -57)}, now)
    assert seconds_until_reset(timer, 45) == 10
