"""Run calls in parallel, with a bound on their number and a timeout for each.

A peer that sends slowly outlasts the timeout of a socket, and Python cannot stop a thread. So a
late call is abandoned in a daemon thread, and its place goes to the next call. ThreadPoolExecutor
would keep the place, and wait for the thread when the process exits.
"""

from __future__ import annotations

import collections
import queue
import threading
import time
from concurrent.futures import Future
from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

T = TypeVar("T")


def fan_out(
    calls: Sequence[Callable[[], T]], *, bound: int, timeout: float
) -> Iterator[tuple[int, Future[T]]]:
    """Yield position and result of each call when it ends. A late call has a ``TimeoutError``."""
    waiting = collections.deque(enumerate(calls))
    deadlines: dict[int, float] = {}  # of the running calls, the earliest first
    finished: queue.SimpleQueue[tuple[int, Future[T]]] = queue.SimpleQueue()
    while waiting or deadlines:
        while waiting and len(deadlines) < bound:
            position, call = waiting.popleft()
            deadlines[position] = time.monotonic() + timeout
            threading.Thread(target=_run, args=(position, call, finished), daemon=True).start()
        oldest, deadline = next(iter(deadlines.items()))
        try:
            position, result = finished.get(timeout=max(0, deadline - time.monotonic()))
        except queue.Empty:
            position, result = oldest, Future()
            result.set_exception(TimeoutError())
        if deadlines.pop(position, None) is not None:  # otherwise it was abandoned
            yield position, result


def _run(
    position: int, call: Callable[[], T], finished: queue.SimpleQueue[tuple[int, Future[T]]]
) -> None:
    result: Future[T] = Future()
    try:
        result.set_result(call())
    except Exception as error:  # noqa: BLE001  result() raises it in the main thread
        result.set_exception(error)
    finished.put((position, result))
