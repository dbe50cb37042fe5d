"""Keep TCP traffic flowing while a test makes a change, and assert that no connection fails."""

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

#: An IP address and a TCP port.
Target = tuple[str, int]

#: Number of connections that are held open throughout the change.
_HELD_CONNECTIONS = 60
#: Minimum number of new connections to each target, both before and after the change.
_MIN_NEW_CONNECTIONS = 20
#: TCP handshake timeout. The kernel retransmits a lost SYN after one second, so a longer timeout
#: would hide the loss. A timeout this short is safe even on a busy machine, because the kernel
#: completes handshakes without waiting for a process.
_HANDSHAKE_TIMEOUT_SECONDS = 0.9


class _Stream:
    """Opens connections to a target one after another, and counts the attempts and failures."""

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
        with socket.create_connection(self._target, _HANDSHAKE_TIMEOUT_SECONDS) as connection:
            connection.settimeout(DEADLINE)
            connection.sendall(b"who\n")
            if not connection.recv(100):
                raise ConnectionResetError("closed without a response")

    def wait_for_more(self) -> None:
        """Wait for ``_MIN_NEW_CONNECTIONS`` more connections, unless one has failed."""
        wanted = self.count + _MIN_NEW_CONNECTIONS
        until(lambda: self.count >= wanted or self.failures)


@contextlib.contextmanager
def no_connection_fails(testbed: Testbed, *targets: Target) -> Iterator[None]:
    """Assert that no connection from the testbed's external client fails during the block.

    New connections are opened continuously to every target, from before the block until after it.
    Long-lived connections to the first target must still reach the same pods afterward.
    """
    stop = threading.Event()
    streams = [_Stream(target) for target in targets]
    # Bind the long-lived connections to reserve their source ports. Otherwise, a new connection to
    # another target could get the same source port and reach the same pod. Replies on the two
    # connections would then have identical IPs and ports. In tests that migrate from IPVS, that
    # would break the long-lived connection, because IPVS can't tell such replies apart.
    any_address = "::" if ":" in targets[0][0] else "0.0.0.0"
    with (
        testbed.start_client(
            testbed.client, *targets[0], count=_HELD_CONNECTIONS, hold=True, source=any_address
        ) as established,
        ThreadPoolExecutor(len(streams)) as threads,
    ):
        before = established.tally()
        assert (before.answered, before.failures) == (_HELD_CONNECTIONS, {}), before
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
