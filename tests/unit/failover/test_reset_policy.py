"""Tests for deciding when the agent may reset established TCP connections to an endpoint.

An endpoint *departs* in one of two ways: Kubernetes removes it, or the agent *ejects* it (stops
using it) because its node is unreachable. It then becomes a *candidate*: the agent checks whether
it is still alive before resetting its connections.

The ``failover`` setting (the *level*) determines which departures can lead to a reset. At ``full``,
both kinds can. At the default level, ``eject``, the agent ejects endpoints but resets connections
only to endpoints that Kubernetes removed.
"""

from __future__ import annotations

from typing import Any

import pytest

from agent.cluster.objects import Key
from agent.failover.reset_policy import (
    DepartureReason,
    ResetCandidate,
    ResetPolicy,
    due_candidates,
    scan_interval,
)
from agent.state.model import FailoverLevel
from tests.support.destinations import WEB, A, B, IndexedStore, on

RED = frozenset({"red"})
DRAINING = {"ready": False, "serving": True, "terminating": True}


def reason_for_a(policy: ResetPolicy, store: IndexedStore) -> DepartureReason | None:
    """Return why connections to endpoint A on node red may be reset, or None if they may not."""
    (destination,) = store.destinations
    return policy.reason_to_reset(destination, ResetCandidate(WEB, A, RED))


@pytest.mark.parametrize(
    ("endpoints", "options", "expected"),
    [
        pytest.param([B], {}, DepartureReason.REMOVED, id="removed"),
        pytest.param(
            [on("red", A, ready=False, serving=False), B], {}, DepartureReason.REMOVED, id="unready"
        ),
        pytest.param([B], {"sessionAffinity": "ClientIP"}, DepartureReason.REMOVED, id="affinity"),
        pytest.param([A, B], {}, None, id="ready"),
        pytest.param([on("red", A, **DRAINING), B], {}, None, id="still-serving"),
        pytest.param([], {}, None, id="no-alternative"),
        pytest.param([on("blue", B, **DRAINING)], {}, None, id="alternative-is-terminating"),
        pytest.param([B], {"failover": "retry"}, None, id="opted-out"),
    ],
)
def test_default_level_resets_only_removed_endpoints_with_a_ready_alternative(
    endpoints: list[Any], options: dict[str, Any], expected: DepartureReason | None
) -> None:
    store = IndexedStore()
    store.put(*endpoints, **options)
    assert reason_for_a(ResetPolicy(FailoverLevel.EJECT), store) is expected


@pytest.mark.parametrize(
    ("level", "dead_nodes", "expected"),
    [
        (FailoverLevel.FULL, RED, DepartureReason.EJECTED),
        pytest.param(FailoverLevel.FULL, frozenset(), None, id="suspended"),
        (FailoverLevel.EJECT, RED, None),
    ],
)
def test_ejected_endpoint_is_reset_only_at_level_full_and_if_its_node_is_dead(
    level: FailoverLevel, dead_nodes: frozenset[str], expected: DepartureReason | None
) -> None:
    store = IndexedStore()
    store.put(on("red", A), on("blue", B))
    store.eject([A])
    policy = ResetPolicy(level)
    policy.dead_nodes = dead_nodes
    assert reason_for_a(policy, store) is expected


@pytest.mark.parametrize(
    ("departure", "other_nodes", "replied", "expected"),
    [
        (DepartureReason.REMOVED, {"red", "blue"}, {"blue"}, True),
        (DepartureReason.REMOVED, {"red", "blue"}, set(), False),
        (DepartureReason.REMOVED, {"red", "blue"}, {"red"}, False),
        (DepartureReason.REMOVED, {"blue"}, set(), False),
        (DepartureReason.REMOVED, {"red"}, set(), True),
        (DepartureReason.EJECTED, {"red"}, set(), False),
        (DepartureReason.EJECTED, {"red", "blue"}, {"blue"}, True),
    ],
)
def test_reset_requires_a_reply_from_a_third_node(
    departure: DepartureReason, other_nodes: set[str], replied: set[str], *, expected: bool
) -> None:
    """An endpoint may only seem dead because our own link is down.

    To rule that out, the agent needs a reply from a node other than red, which hosts the endpoint.
    A two-node cluster has no such node, so there it is enough that Kubernetes removed the endpoint.
    """
    assert ResetCandidate(WEB, A, RED).is_witnessed(departure, other_nodes, replied) is expected


@pytest.mark.parametrize(("now", "count"), [(104.9, 0), (105.0, 1)])
def test_live_endpoint_is_checked_again_after_five_seconds(now: float, count: int) -> None:
    candidate = ResetCandidate(WEB, A)
    candidate.end_check(100.0)
    assert len(due_candidates([candidate], now)) == count


def test_tenant_with_many_candidates_does_not_starve_another() -> None:
    """The agent starts checking at most 50 candidates at once, from each namespace in turn."""
    noisy = [ResetCandidate(Key("noisy", f"web-{number}"), B) for number in range(1000)]
    victim = ResetCandidate(WEB, A)
    assert due_candidates([*noisy, victim], 0.0) == [noisy[0], victim, *noisy[1:49]]


@pytest.mark.parametrize(("cpu_seconds", "interval"), [(0.01, 0.5), (0.2, 6), (0.6, 6), (2, 20)])
def test_scans_wait_at_most_six_seconds_unless_that_takes_a_tenth_of_a_core(
    cpu_seconds: float, interval: float
) -> None:
    assert scan_interval(cpu_seconds) == pytest.approx(interval)
