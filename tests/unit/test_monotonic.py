"""Tests for ``agent.monotonic``."""

import math
import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from agent.monotonic import Event


@pytest.mark.parametrize("timeout", [-1, 0, 0.01])
def test_wait_times_out(timeout: float) -> None:
    assert not Event().wait(timeout)


@pytest.mark.parametrize("timeout", [None, 60, math.inf])
def test_set_wakes_every_waiting_thread(timeout: float | None) -> None:
    event = Event()
    with ThreadPoolExecutor(3) as pool:
        waits = [pool.submit(event.wait, timeout) for _ in range(3)]
        event.wait(0.05)
        event.set()

    assert [wait.result() for wait in waits] == [True] * 3


def test_cleared_event_blocks_again() -> None:
    event = Event()
    event.set()
    event.set()
    event.clear()

    assert not event.wait(0.01)


def test_discarded_event_closes_its_descriptor() -> None:
    descriptor = Event()._fd

    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(descriptor)
