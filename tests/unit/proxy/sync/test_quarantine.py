"""Tests for the backoff of quarantined Services.

A Service is *quarantined* (not served) when the kernel rejects its rules. It is *released*
for another attempt after a delay, or as soon as it changes. ``release`` takes the keys of the
changed Services and returns those of the released ones.
"""

import pytest

from agent.proxy.cluster.objects import Key
from agent.proxy.sync.quarantine import Quarantine, QuarantineEntry
from tests.support.clock import Clock
from tests.support.decoded import key

A, B = key("a"), key("b")


@pytest.fixture
def clock() -> Clock:
    return Clock(100.0)


@pytest.fixture
def quarantine(clock: Clock) -> Quarantine:
    return Quarantine(clock)


def reject(quarantine: Quarantine, service: Key, reason: str) -> QuarantineEntry:
    """Quarantine a Service in a sync that then succeeds."""
    quarantine.add(service, reason)
    return quarantine.start_backoffs()[service]


def test_backoff_starts_only_when_a_sync_succeeds(quarantine: Quarantine, clock: Clock) -> None:
    quarantine.add(A, "")
    clock.now = 500

    assert quarantine.release() == set()
    assert quarantine.start_backoffs()[A].until == 530


def test_service_is_released_once_after_30_seconds(quarantine: Quarantine, clock: Clock) -> None:
    assert reject(quarantine, A, "bad line") == QuarantineEntry("bad line", 1, 130.0)
    assert quarantine.next_due() == 130.0
    assert quarantine.release() == set()
    clock.now = 129.9
    assert quarantine.release() == set()
    clock.now = 130.0
    assert quarantine.release() == {A}
    assert quarantine.release() == set()
    assert quarantine.entries == {}
    assert quarantine.next_due() == float("inf")


def test_each_rejection_doubles_the_delay_up_to_an_hour(
    quarantine: Quarantine, clock: Clock
) -> None:
    waits = []
    for _ in range(9):
        entry = reject(quarantine, A, "")
        waits.append(entry.until - clock.now)
        clock.now = entry.until
        quarantine.release()

    assert waits == [30, 60, 120, 240, 480, 960, 1920, 3600, 3600]


def test_delay_does_not_overflow_after_many_rejections(
    quarantine: Quarantine, clock: Clock
) -> None:
    for _ in range(2000):
        entry = reject(quarantine, A, "")

    assert entry.until - clock.now == 3600


def test_change_releases_a_service_and_resets_its_delay(quarantine: Quarantine) -> None:
    """Other Services stay quarantined."""
    reject(quarantine, A, "")
    reject(quarantine, A, "")
    reject(quarantine, B, "")

    assert quarantine.release({A, key("other")}) == {A}
    assert quarantine.entries.keys() == {B}
    assert reject(quarantine, A, "").rejections == 1


def test_change_resets_the_delay_of_a_released_service(
    quarantine: Quarantine, clock: Clock
) -> None:
    reject(quarantine, A, "")
    clock.now = 1000
    quarantine.release()

    assert quarantine.release({A}) == set()
    assert reject(quarantine, A, "").rejections == 1


def test_each_service_is_released_at_its_own_time(quarantine: Quarantine, clock: Clock) -> None:
    reject(quarantine, A, "")
    clock.now = 110
    reject(quarantine, B, "")

    assert quarantine.next_due() == 130.0
    clock.now = 135
    assert quarantine.release() == {A}
    assert quarantine.next_due() == 140.0
