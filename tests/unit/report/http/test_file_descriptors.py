"""Check that listening sockets can't use up the agent's file descriptors.

Descriptors below 1,024 are reserved for other uses, as long as the open file limit allows it.
"""

import resource
import socket
from collections.abc import Iterator

import pytest

from agent.report.http.file_descriptors import (
    max_listeners,
    move_above_reserved_fds,
    raise_open_files_limit,
)


@pytest.fixture(name="hard")
def _soft_limit_of_1024() -> Iterator[int]:
    """Set the soft open file limit to systemd's default of 1,024, and yield the hard limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (1024, hard))
    yield hard
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def test_the_soft_limit_is_raised_to_the_hard_limit(hard: int) -> None:
    assert raise_open_files_limit() == hard


@pytest.mark.usefixtures("hard")
def test_a_socket_moves_above_the_reserved_fds_if_the_limit_allows() -> None:
    """Libraries need the low numbers, because select(2) only handles descriptors below 1,024."""
    low = move_above_reserved_fds(socket.socket())
    assert low.fileno() < 1024
    raise_open_files_limit()
    with move_above_reserved_fds(low) as high:
        assert high.fileno() >= 1024


@pytest.mark.parametrize(("open_files", "listeners"), [(1024, 64), (4096, 3072)])
def test_listeners_may_use_the_unreserved_fds(open_files: int, listeners: int) -> None:
    """Listening sockets may use ``max(open_files - 1024, open_files // 16)`` descriptors."""
    assert max_listeners(open_files) == listeners
