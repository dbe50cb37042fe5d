"""Connections that run for exactly as long as a test changes something, and must not fail."""

from __future__ import annotations

import contextlib
import socket
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING

from tests.support.wait import DEADLINE, until

if TYPE_CHECKING:
    from collections.abc import Iterator

    from agent.testbed.testbed import Testbed

#: Address and TCP port.
Target = tuple[str, int]

#: Number of connections that stay open.
_ESTABLISHED = 60
#: Minimum number of new connections to each target, before the change and after it.
_MARGIN = 20
#: Seconds for a handshake. The kernel sends a lost SYN again after a second, which would hide the
#: loss. No process takes part in a handshake, so a busy machine does not delay it.
_HANDSHAKE = 0.9


class _Stream:
    """Opens one connection after the other, and counts the outcomes."""

    def __init__(self, target: Target) -> None:
        self._target = target
        self.count = 0
        self.failures: Counter[str] = Counter()

    def run(self, stop: threading.Event) -> None:
        while not stop.wait(0.005):
            try:
                self._request()
            except OSError as error:
                self.failures[f"{self._target}: {error!r}"] += 1
            self.count += 1

    def _request(self) -> None:
        with socket.create_connection(self._target, _HANDSHAKE) as connection:
            connection.settimeout(DEADLINE)
            connection.sendall(b"who\n")
            if not connection.recv(100):
                raise ConnectionResetError("closed without an answer")

    def wait_for_more(self) -> None:
        wanted = self.count + _MARGIN
        until(lambda: self.count >= wanted or self.failures)


@contextlib.contextmanager
def no_connection_fails(testbed: Testbed, *targets: Target) -> Iterator[None]:
    """Assert that no connection of the external client fails during the block.

    New connections go to all targets, from before the block until after it. Established connections
    to the first target must reach the same pods afterwards.
    """
    stop = threading.Event()
    streams = [_Stream(target) for target in targets]
    # bind() reserves a port, while connect() alone shares it with connections to other targets.
    # IPVS finds the connection of an answer by the addresses and ports of client and pod. So a new
    # connection from the same port to the same pod would break an open one, also without onenth.
    any_address = "::" if ":" in targets[0][0] else "0.0.0.0"
    with (
        testbed.start_client(
            testbed.client, *targets[0], count=_ESTABLISHED, hold=True, source=any_address
        ) as established,
        ThreadPoolExecutor(len(streams)) as threads,
    ):
        before = established.tally()
        assert (before.answered, before.failures) == (_ESTABLISHED, {}), before
        futures = [threads.submit(testbed.client.call, stream.run, stop) for stream in streams]
        try:
            for stream in streams:
                stream.wait_for_more()
            yield
            for stream in streams:
                stream.wait_for_more()
        finally:
            stop.set()
        after = established.ask()
    for future in futures:
        future.result()
    for stream in streams:
        assert not stream.failures, f"of {stream.count} new connections: {stream.failures}"
    assert (after.answers, after.failures) == (before.answers, {}), after
