"""Tests for how the conntrack cleaner retries. Real entries are covered by the kernel tests."""

from __future__ import annotations

from types import SimpleNamespace
from typing import TYPE_CHECKING

import pytest

from agent.errors import KernelError
from agent.kernel.conntrack_cleaner import ConntrackCleaner
from agent.state.model import Family
from agent.state.udp_flows import UdpTable
from agent.sync.events import FlowsChanged
from tests.support.clock import Clock

if TYPE_CHECKING:
    from collections.abc import Iterator


@pytest.mark.parametrize(("seconds", "attempts"), [(599, 3), (601, 2)])
def test_a_change_is_given_up_after_ten_minutes_of_failures(
    monkeypatch: pytest.MonkeyPatch, seconds: float, attempts: int
) -> None:
    """The table is read for as long as the cleaner remembers the new Service address."""
    reads: list[Family] = []

    def fail(family: Family) -> Iterator[object]:
        reads.append(family)
        yield from ()  # like the real function, fail only once the entries are requested
        raise KernelError("no conntrack")

    clock = Clock(1000.0)
    monkeypatch.setattr("agent.kernel.conntrack_cleaner.time", SimpleNamespace(monotonic=clock))
    monkeypatch.setattr("agent.kernel.conntrack.unanswered_without_dnat", fail)
    cleaner = ConntrackCleaner(lambda *_: None)
    new = frozenset({("tcp", "10.96.0.1", 80)})
    cleaner.observe(FlowsChanged(Family.V4, UdpTable({}, {}, frozenset(), frozenset(), new)))

    cleaner.step()
    clock.now += seconds
    cleaner.step()
    cleaner.step()

    assert len(reads) == attempts
