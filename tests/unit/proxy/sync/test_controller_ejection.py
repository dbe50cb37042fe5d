"""Tests for how the controller takes ejected endpoints out of the rules and restores them.

Failover *ejects* the endpoints of an unreachable node, which means treating them as not ready.
``A``, ``B`` and ``C`` are IPv4 endpoint IPs. ``harness.restores()`` counts iptables-restore calls.
"""

import pytest

from agent.daemon.shutdown import StoppedError
from agent.proxy.state.ejection import Ejection
from agent.proxy.sync.events import NodesProbed
from tests.support import decoded
from tests.support.destinations import A, B, C
from tests.support.fakes.controller_harness import V4, V6, ControllerHarness


def ejecting(*ips: str) -> NodesProbed:
    """Build the event that ejects exactly these endpoint IPs, and restores all others."""
    return NodesProbed({}, Ejection(ips=frozenset(ips)))


@pytest.fixture
def harness() -> ControllerHarness:
    """Return a controller that has synced a Service with endpoints A and B, and then ejected A.

    The clock hasn't advanced, so the minimum period between syncs has not yet passed.
    """
    harness = ControllerHarness()
    harness.list_all(decoded.service(), decoded.endpoint_slice(A, B))
    assert A in harness.nat()
    harness.controller.handle(ejecting(A))
    harness.controller.step()
    return harness


def test_ejecting_and_restoring_bypass_the_minimum_period(harness: ControllerHarness) -> None:
    assert A not in harness.nat()
    harness.controller.handle(ejecting())
    harness.controller.step()
    assert A in harness.nat()


def test_ejecting_an_ip_that_no_service_uses_causes_no_sync(harness: ControllerHarness) -> None:
    restores = harness.restores()
    harness.controller.handle(ejecting(A, C))
    harness.later(2)
    assert harness.restores() == restores


def test_restore_ejected_writes_only_families_with_ejections(harness: ControllerHarness) -> None:
    restores = harness.restores(V6)
    harness.controller.restore_ejected()
    assert A in harness.nat()
    assert harness.restores(V6) == restores


@pytest.mark.parametrize("has_ended", [False, True])
def test_restore_ejected_undoes_an_interrupted_sync(has_ended) -> None:
    """The ejection can end while the sync pauses, and then only the rules still have it."""

    def interrupt(_table) -> None:
        if has_ended:
            controller.handle(ejecting())
        raise StoppedError

    harness = ControllerHarness()
    harness.list_all(decoded.service(), decoded.endpoint_slice(A, B))
    controller = harness.controller
    controller.handle(ejecting(A))
    harness.kernels[V4].on_commit = interrupt
    with pytest.raises(StoppedError):
        controller.step()
    harness.kernels[V4].on_commit = lambda _table: None
    assert A not in harness.nat()
    controller.restore_ejected()
    assert A in harness.nat()
