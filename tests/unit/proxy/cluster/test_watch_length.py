"""Tests for when watches are asked to end early. Times are in seconds."""

import math
import random

import pytest

from agent.proxy.cluster.watch_length import Silence, WatchLength

HOURS = 3600


class Watches:
    """Runs one kind's watches, one after the other, on a simulated clock."""

    def __init__(self):
        self.length = WatchLength(random.Random())  # noqa: S311  jitter
        self.now = 0.0

    @property
    def limit(self):
        return self.length.next_limit(self.now)

    def cut(self, *silences):
        """Run a watch that gets data after each silence but the last, at which it is closed."""
        self.length.next_limit(self.now)
        silence = Silence()
        silence.start(self.now)
        for seconds in silences[:-1]:
            self.now += seconds
            silence.interrupt(self.now)
        self.now += silences[-1]
        return self.length.cut(silence, self.now)

    def time_out(self):
        self.length.next_limit(self.now)
        self.length.timed_out(65)

    def end(self):
        """Run a watch that ends at the requested time."""
        self.now += min(self.limit, 1800)
        self.length.ended()


@pytest.fixture(name="watches")
def _watches():
    return Watches()


@pytest.fixture(name="shortened")
def _shortened(watches):
    """Watches behind a load balancer with an idle timeout of 35 s, which they have learned."""
    watches.cut(35)
    watches.cut(35)
    watches.end()
    return watches


@pytest.mark.parametrize("timeout", [5, 20, 35, 50, 60])
def test_two_cuts_after_the_same_silence_make_watches_end_before_it(watches, timeout):
    watches.cut(1, 2, timeout)
    watches.cut(timeout + 0.1)

    assert 0.75 * timeout < watches.limit < 0.95 * timeout


def test_only_the_second_cut_is_blamed_on_an_idle_timeout(watches):
    assert [watches.cut(35), watches.cut(35)] == [False, True]


@pytest.mark.parametrize(
    "cuts",
    [[(35,)], [(35,), (40,)], [(60, 35), (35,)], [(35,), (60, 35)], [(1,), (1,), (1,)]],
    ids=["one", "unequal", "first survived more", "second survived more", "busy"],
)
def test_restarts_of_servers_shorten_no_watch(watches, cuts):
    for silences in cuts:
        watches.cut(*silences)

    assert watches.limit == math.inf


def test_cuts_with_an_outage_between_them_shorten_no_watch(watches):
    watches.cut(35)
    watches.length.failed()
    watches.cut(35)

    assert watches.limit == math.inf


def test_cuts_with_a_whole_watch_between_them_shorten_no_watch(watches):
    watches.cut(35)
    watches.end()
    watches.cut(35)

    assert watches.limit == math.inf


def test_a_long_watch_is_tried_about_once_an_hour(shortened):
    while shortened.limit < math.inf:
        shortened.end()

    assert 0.8 * HOURS < shortened.now < 1.25 * HOURS


def test_one_cut_of_that_watch_brings_back_short_ones(shortened):
    shortened.now += 2 * HOURS

    assert shortened.cut(35)
    assert shortened.limit < 35


@pytest.mark.parametrize(
    "outcome",
    [Watches.end, Watches.time_out, lambda watches: watches.cut(60, 35)],
    ids=["ends", "times out", "survives a longer silence"],
)
def test_the_idle_timeout_is_forgotten_if_that_watch_outlives_it(shortened, outcome):
    shortened.now += 2 * HOURS
    outcome(shortened)

    assert (shortened.length.idle_timeout, shortened.limit) == (None, math.inf)


def test_watches_stay_short_through_an_outage(shortened):
    shortened.cut(10)
    shortened.length.failed()

    assert shortened.limit < 35


def test_a_lowered_idle_timeout_is_learned(shortened):
    shortened.cut(20)
    shortened.cut(20)

    assert shortened.limit < 20


def test_two_read_timeouts_are_followed_by_just_one_short_watch(watches):
    watches.time_out()
    watches.time_out()
    short = watches.limit
    watches.end()

    assert short < 65
    assert watches.limit == math.inf


@pytest.mark.parametrize("lose", [Watches.time_out, lambda watches: watches.cut(35)])
def test_losing_the_short_watch_in_the_same_way_is_a_failure(watches, lose):
    failing = []
    for _ in range(3):
        lose(watches)
        failing.append(watches.length.is_failing)

    assert failing == [False, False, True]
