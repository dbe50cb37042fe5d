"""Run the agent with a faster clock for its Node directory, whose lists can be hours apart.

Usage: ``python -m bench.harness.fast_node_lists run [FLAGS]``

Everything else, including the watches, runs in real time.
"""

import time
from types import SimpleNamespace
from unittest import mock

from agent import monotonic
from agent.__main__ import main
from agent.failover.ejection import node_directory as directory

SPEED = 200


class _FastEvent(monotonic.Event):
    def wait(self, timeout: float | None = None) -> bool:
        return super().wait(timeout and timeout / SPEED)


if __name__ == "__main__":
    with mock.patch.multiple(
        directory,
        time=SimpleNamespace(monotonic=lambda: SPEED * time.monotonic()),
        monotonic=SimpleNamespace(Event=_FastEvent),
    ):
        main()
