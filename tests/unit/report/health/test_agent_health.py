"""Test how ``HealthState`` computes the responses to /healthz, /livez and /readyz.

A change is *pending* until it is synced to the kernel, and *overdue* after ``TIMEOUT`` seconds.
"""

import threading

import msgspec
import pytest

from agent.addresses import Family
from agent.proxy.cluster.source import ApiFailure
from agent.proxy.state.node import node_info
from agent.proxy.sync.events import NodeChanged
from agent.proxy.sync.progress import Progress
from agent.report.health.agent_health import HealthState
from tests.support.clock import Clock
from tests.support.decoded import node
from tests.support.report.health import fail_sync, finish_lists, finish_sync, request_sync

TIMEOUT = 60.0
V4, V6 = Family.V4, Family.V6


def health_state(clock: Clock) -> HealthState:
    """Return a dual-stack state whose wall time is 2026-05-01 12:00 UTC when ``clock`` is 1000.

    The rules of an earlier agent are in place.
    """
    progress = Progress([V6, V4], clock, wall=lambda: clock.now - 1000 + 1777636800)
    state = HealthState(TIMEOUT, progress, find_rules=lambda: True)
    state.step()
    return state


QUEUED, UPDATED = request_sync, finish_sync

#: Each scenario is (title, steps, IP families that end up overdue). Each step is (seconds to wait
#: first, method to call or None, IP family to pass to it).
SCENARIOS = [
    ("nothing has happened yet", [], set()),
    ("idle for ten periods", [(0, QUEUED, V4), (1, UPDATED, V4), (300, None, V4)], set()),
    ("a change is almost overdue", [(0, QUEUED, V4), (59.9, None, V4)], set()),
    ("a change is overdue", [(0, QUEUED, V4), (60, None, V4)], {V4}),
    (
        "the first sync never succeeds",
        [(0, QUEUED, V4), (0, QUEUED, V6), (3600, None, V4)],
        {V4, V6},
    ),
    (
        "later changes do not restart the timeout",
        [(0, QUEUED, V4), (30, QUEUED, V4), (29, QUEUED, V4), (1, QUEUED, V4)],
        {V4},
    ),
    (
        "one family fails, the other is fine",
        [(0, QUEUED, V4), (0, QUEUED, V6), (1, UPDATED, V6), (60, None, V4)],
        {V4},
    ),
    (
        "one successful sync restores health",
        [(0, QUEUED, V4), (500, UPDATED, V4), (0, None, V4)],
        set(),
    ),
    (
        "a change after a sync restarts the timeout",
        [(0, QUEUED, V4), (500, UPDATED, V4), (10, QUEUED, V4), (60, None, V4)],
        {V4},
    ),
]


@pytest.mark.parametrize(
    ("title", "steps", "overdue"), SCENARIOS, ids=[scenario[0] for scenario in SCENARIOS]
)
def test_healthz_fails_while_any_ip_family_has_an_overdue_change(
    title: str, steps: list[tuple[float, object, Family]], overdue: set[Family]
) -> None:
    assert title
    clock = Clock(1000.0)
    state = health_state(clock)
    for seconds, action, family in steps:
        clock.now += seconds
        if callable(action):
            action(state, family)
    response = state.healthz()
    body = msgspec.to_builtins(response.body)
    assert response.code == (503 if overdue else 200)
    assert body["healthy"] is (not overdue)
    unhealthy = {name for name, status in body["status"].items() if not status["healthy"]}
    assert unhealthy == {family.value for family in overdue}
    assert state.healthy is not bool(overdue)


@pytest.mark.parametrize("eligible", [True, False])
def test_an_ineligible_node_fails_healthz_but_not_livez(*, eligible: bool) -> None:
    """A node is ineligible for traffic if its Node object is missing or about to be deleted."""
    state = health_state(Clock(1000.0))
    state.observe(NodeChanged(node_info(node()) if eligible else None))
    healthz = msgspec.to_builtins(state.healthz().body)
    assert state.healthz().code == (200 if eligible else 503)
    assert healthz["nodeEligible"] is eligible
    assert healthz["healthy"] is True
    assert state.livez().code == 200
    assert "nodeEligible" not in msgspec.to_builtins(state.livez().body)
    assert state.healthy is True


@pytest.mark.parametrize("is_denied", [True, False])
def test_losing_the_api_server_does_not_fail_healthz(*, is_denied: bool) -> None:
    failure = ApiFailure(is_denied=is_denied, seconds=3600.0, error="failed")
    state = HealthState(TIMEOUT, Progress([V4]), api_failure=lambda: failure)
    finish_sync(state, V4)

    assert state.healthz().code == 200


def test_the_body_reports_health_and_node_eligibility_separately() -> None:
    clock = Clock(1000.0)
    state = health_state(clock)
    state.observe(NodeChanged(None))
    request_sync(state, V4)
    clock.now += 60
    healthz = msgspec.to_builtins(state.healthz().body)
    assert (healthz["healthy"], healthz["nodeEligible"]) == (False, False)


def test_the_body_matches_the_kube_proxy_format() -> None:
    """The comparison covers field names, field order and RFC 3339 timestamps.

    The top-level ``lastUpdated`` is the current time while healthy, and otherwise the time of the
    most recent sync.
    """
    clock = Clock(1000.0)
    state = health_state(clock)
    clock.now += 10
    finish_sync(state, V4)
    clock.now += 5
    assert msgspec.json.encode(state.healthz().body) == (
        b'{"lastUpdated":"2026-05-01T12:00:15.000000Z",'
        b'"currentTime":"2026-05-01T12:00:15.000000Z","healthy":true,"nodeEligible":true,'
        b'"status":{"IPv4":{"lastUpdated":"2026-05-01T12:00:10.000000Z","healthy":true},'
        b'"IPv6":{"lastUpdated":"2026-05-01T12:00:00.000000Z","healthy":true}}}'
    )
    request_sync(state, V6)
    clock.now += 60
    assert msgspec.json.encode(state.healthz().body) == (
        b'{"lastUpdated":"2026-05-01T12:00:10.000000Z",'
        b'"currentTime":"2026-05-01T12:01:15.000000Z","healthy":false,"nodeEligible":true,'
        b'"status":{"IPv4":{"lastUpdated":"2026-05-01T12:00:10.000000Z","healthy":true},'
        b'"IPv6":{"lastUpdated":"2026-05-01T12:00:00.000000Z","healthy":false}}}'
    )


def test_readiness_requires_the_initial_lists_and_a_sync_of_every_ip_family() -> None:
    """Once /readyz has succeeded, even an overdue change doesn't make it fail again."""
    clock = Clock(1000.0)
    state = health_state(clock)
    seen = [state.readyz().code]
    finish_sync(state, V4)
    seen.append(state.readyz().code)
    finish_sync(state, V6)
    seen.append(state.readyz().code)
    finish_lists(state)
    seen.append(state.readyz().code)
    request_sync(state, V4)
    clock.now += 1000
    seen.append(state.readyz().code)
    assert seen == [503, 503, 503, 200, 200]
    assert msgspec.to_builtins(state.readyz().body) == {
        "ready": True,
        "listsComplete": True,
        "synced": {"IPv4": True, "IPv6": True},
    }


def test_healthz_stays_healthy_during_concurrent_updates() -> None:
    state = health_state(Clock(1000.0))
    stop = threading.Event()
    codes: set[int] = set()

    def ask() -> None:
        while not stop.is_set():
            codes.add(state.healthz().code)

    threads = [threading.Thread(target=ask) for _ in range(4)]
    for thread in threads:
        thread.start()
    for _ in range(2000):
        request_sync(state, V4)
        finish_sync(state, V4)
    stop.set()
    for thread in threads:
        thread.join()
    assert codes == {200}


def test_rules_go_stale_while_the_main_loop_hangs_outside_a_sync() -> None:
    """Changes may be waiting in the event queue. A failing family without Services is exempt."""
    clock = Clock(1000.0)
    state = HealthState(TIMEOUT, Progress([V4, V6], wall=clock), is_hung=lambda: True)
    finish_sync(state, V4)
    clock.now += 100
    fail_sync(state, V6, has_services=False)

    assert (state.last_queued(V4), state.last_queued(V6)) == (1100.0, 1000.0)
