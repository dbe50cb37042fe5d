"""Test that full audits limit their CPU time, and how long they hold up syncs."""

from itertools import repeat
from unittest import mock

import pytest

from agent.daemon import full_audit
from agent.proxy.sync.scheduler import SyncPeriods, SyncScheduler
from tests.support.clock import Clock


@pytest.mark.parametrize(("seconds", "cpu_seconds"), [(10, 10), (1000, 260)])
def test_audits_use_a_quarter_of_a_core_after_a_burst_of_ten_seconds(
    monkeypatch: pytest.MonkeyPatch, seconds: int, cpu_seconds: int
) -> None:
    """A request is always waiting, and each audit has five slices that take 0.1 s each."""
    clock = mock.Mock(now=0.0, cpu=0.0)

    def work(_: object) -> list[object]:
        clock.now += 0.1
        clock.cpu += 0.1
        return []

    monkeypatch.setattr(full_audit, "time", mock.Mock(monotonic=lambda: clock.now))
    monkeypatch.setattr(full_audit, "cpu_seconds_with_children", lambda: clock.cpu)
    monkeypatch.setattr(full_audit, "agent_socket", mock.Mock(take_requests=lambda _: {1}))
    family = mock.Mock(syncer=mock.Mock(audit_all=lambda: map(work, range(5))))
    audit = full_audit.FullAudit(
        member=mock.Mock(),
        controller=mock.Mock(families=[family]),
        failover=mock.Mock(table=lambda _family: None),
        kernel_check=mock.Mock(check=lambda *_: ()),
        describe=mock.Mock(return_value={}),
    )

    while clock.now < seconds:
        audit.step()
        if audit.due_at < float("inf"):
            clock.now = max(clock.now, audit.due_at)

    assert clock.cpu == pytest.approx(cpu_seconds, abs=0.3)


def test_syncs_are_held_from_the_third_to_the_eighth_second_of_an_endless_listing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clock = Clock(0.0)
    monkeypatch.setattr(full_audit, "time", mock.Mock(monotonic=clock))
    monkeypatch.setattr(full_audit, "cpu_seconds_with_children", lambda: 0.0)
    monkeypatch.setattr(full_audit, "agent_socket", mock.Mock(take_requests=lambda _: {1}))
    scheduler = SyncScheduler(SyncPeriods(), clock)
    family = mock.Mock(scheduler=scheduler, syncer=mock.Mock(audit_all=lambda: repeat(None)))
    audit = full_audit.FullAudit(
        member=mock.Mock(),
        controller=mock.Mock(families=[family]),
        failover=mock.Mock(),
        kernel_check=mock.Mock(),
        describe=mock.Mock(),
    )
    scheduler.request()
    audit.step()  # takes the request

    held = []
    for second in range(12):
        clock.now = second
        audit.step()
        if scheduler.sync_at() > second:
            held.append(second)

    assert held == [3, 4, 5, 6, 7]
