"""Simulate a *busy neighbor*: a program, such as a policy engine, that keeps editing its own chain.

On iptables-nft, each commit makes any dump or transaction that is in progress start over, no matter
which table or IP family it concerns. On legacy, the neighbor competes for the xtables lock.
"""

import contextlib
import itertools
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from agent.diagnostics.testbed.namespaces import Namespace, NamespaceError
from tests.support.netns.other_programs import restore

COMMITS_PER_SECOND = 3


@contextlib.contextmanager
def busy_neighbor(node: Namespace, backend: str, table: str, chain: str) -> Iterator[list[float]]:
    """Alternately fill and flush an IPv4 chain during the block, creating the chain if necessary.

    Yields a list to which the ``time.monotonic`` of each commit is appended.

    Raises:
        NamespaceError: A commit failed twice in a row. This is raised when the block exits.
    """
    stop = threading.Event()
    commits: list[float] = []

    def keep_committing() -> None:
        flush = f":{chain} - [0:0]"
        for lines in itertools.cycle(([flush, f"-A {chain} -j RETURN"], [flush])):
            next_at = time.monotonic() + 1 / COMMITS_PER_SECOND
            try:
                restore(node, backend, table, *lines)
            except NamespaceError:  # the test may have deleted the chain or table just then
                restore(node, backend, table, *lines)
            commits.append(time.monotonic())
            if stop.wait(next_at - time.monotonic()):
                return

    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(keep_committing)
        try:
            yield commits
        finally:
            stop.set()
    future.result()
