"""Test that bisection finds exactly the items that the kernel rejects, in few attempts."""

import math
from collections.abc import Callable, Sequence

from hypothesis import given
from hypothesis import strategies as st

from agent.errors import RestoreError, RestoreErrorKind
from agent.proxy.sync.quarantine import rejected_items


def bisect(
    count: int, fails: Callable[[set[int]], bool], kind: RestoreErrorKind = RestoreErrorKind.INPUT
) -> tuple[set[int], int]:
    """Return the rejected items among ``range(count)``, and the number of attempts."""
    attempts = []

    def attempt(items: Sequence[int]) -> None:
        attempts.append(items)
        if fails(set(items)):
            raise RestoreError("rejected", kind)

    return set(rejected_items(range(count), attempt)), len(attempts)


@given(st.sets(st.integers(0, 199), min_size=1))
def test_each_rejected_item_takes_two_attempts_per_halving(bad: set[int]) -> None:
    rejected, attempts = bisect(200, lambda items: bool(items & bad))

    assert rejected == bad
    assert attempts <= 1 + min(len(bad) * 2 * math.ceil(math.log2(200)), 2 * 200)


@given(st.sets(st.integers(0, 99), min_size=2, max_size=5))
def test_one_of_the_items_that_are_only_rejected_together_is_reported(group: set[int]) -> None:
    rejected, _ = bisect(100, lambda items: group <= items)

    assert rejected == {max(group)}


def test_no_item_is_blamed_for_the_size_of_an_attempt() -> None:
    rejected, _ = bisect(100, lambda items: len(items) > 10, RestoreErrorKind.TOO_LARGE)

    assert rejected == set()
