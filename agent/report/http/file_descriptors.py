"""Budget file descriptors so that listening sockets can't use them all up.

Services can require thousands of health check node ports, each with its own socket. Descriptors
below ``RESERVED_FDS`` are kept for everything else: 256 connections for each of the three HTTP
servers (health, metrics and health check node ports), 64 for posting Events, plus API watches,
netlink sockets and pipes to child processes. Keeping the low numbers free also helps libraries that
use select(2), which can't handle descriptors of 1,024 and above.
"""

import contextlib
import fcntl
import resource
import socket

RESERVED_FDS = 1024
#: Listening sockets may always use 1/16 of the open file limit, even if the limit is so low that
#: ``RESERVED_FDS`` would leave them nothing.
_MIN_SHARE_DIVISOR = 16


def raise_open_files_limit() -> int:
    """Try to raise the soft open file limit to the hard limit. Return the resulting soft limit."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.suppress(OSError, ValueError):  # fails if the hard limit is above fs.nr_open
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]


def max_listeners(open_files: int) -> int:
    """Return how many health check node port sockets fit within the given open file limit."""
    return max(open_files - RESERVED_FDS, open_files // _MIN_SHARE_DIVISOR)


def move_above_reserved_fds(sock: socket.socket) -> socket.socket:
    """Duplicate ``sock`` to a descriptor of ``RESERVED_FDS`` or higher, and close the original.

    Returns the new socket, or ``sock`` itself, still open, if no such descriptor is available.
    """
    try:
        descriptor = fcntl.fcntl(sock, fcntl.F_DUPFD_CLOEXEC, RESERVED_FDS)
    except OSError:
        return sock
    sock.close()
    return socket.socket(fileno=descriptor)
