"""Tests for removing *leftovers*: the rules or interfaces that a previous proxy left behind.

The agent removes them after its first successful sync, and checks again in the *audit* that runs
every 30 seconds. If they reappear, the other proxy is still running, which is a *conflict*.
"""

from agent.addresses import Family
from agent.proxy.sync.events import ConflictChanged, LeftoversRemoved, TakeoverFailed
from tests.support import decoded as cluster
from tests.support.fakes.controller_harness import ControllerHarness, FakeLeftovers

TABLE, SERVERS = "nftables table ip kube-proxy", "interface kube-ipvs0"
V4 = Family.V4


def harness_with(*present: str) -> tuple[ControllerHarness, FakeLeftovers]:
    """Return a controller that hasn't synced yet, and a fake that holds its IPv4 leftovers.

    ``present`` names the leftovers that exist at the start.
    """
    harness = ControllerHarness()
    harness.leftovers[V4].present = set(present)
    return harness, harness.leftovers[V4]


def sync(harness: ControllerHarness) -> None:
    """Deliver the initial object lists, which triggers the first sync."""
    harness.list_all(cluster.service(), cluster.endpoint_slice("10.0.0.1"))


def removals(harness: ControllerHarness) -> list[object]:
    """Return ``(family, leftovers)`` for each attempt that removed something."""
    return [event for event in harness.notes.of(LeftoversRemoved) if event[1]]


def test_leftovers_stay_until_the_first_sync_has_succeeded() -> None:
    """A failed sync removes nothing: connections still need the old rules."""
    harness, leftovers = harness_with(TABLE)
    harness.kernels[V4].fail_next(1)
    sync(harness)
    during = set(leftovers.present)
    harness.later(5)

    assert during == {TABLE}
    assert leftovers.present == set()
    assert removals(harness) == [(V4, {TABLE})]


def test_reappearing_leftovers_are_reported_once_and_left_alone() -> None:
    """Removing them again would be pointless, because the other proxy would recreate them."""
    harness, leftovers = harness_with(TABLE)
    sync(harness)
    leftovers.present = {TABLE}
    for _ in range(3):
        harness.later(31)
    during = set(leftovers.present), harness.notes.of(ConflictChanged)
    leftovers.present = set()
    harness.later(31)

    assert during == ({TABLE}, [(V4, True, {TABLE})])
    assert harness.notes.of(ConflictChanged)[1:] == [(V4, False, set())]


def test_virtual_servers_in_use_are_removed_later_without_a_conflict() -> None:
    """IPVS virtual servers stay while connections need them, and each audit retries the removal."""
    harness, leftovers = harness_with(TABLE, SERVERS)
    leftovers.in_use = {SERVERS}
    sync(harness)
    harness.later(31)
    during = set(leftovers.present)
    leftovers.in_use = set()
    harness.later(31)

    assert during == {SERVERS}
    assert removals(harness) == [(V4, {TABLE}), (V4, {SERVERS})]
    assert harness.notes.of(ConflictChanged) == []


def test_failed_removal_is_reported_and_retried() -> None:
    """kube-proxy's table can't be removed until nft is installed, but the sync still succeeds."""
    harness, leftovers = harness_with(TABLE)
    leftovers.error = "nft is not installed"
    sync(harness)
    failed = [str(error) for _, error in harness.notes.of(TakeoverFailed)]
    leftovers.error = ""
    harness.later(31)

    assert failed == ["nft is not installed"]
    assert "10.0.0.1:8080" in harness.nat()
    assert leftovers.present == set()
