"""Act as an unprivileged user inside a test's network namespace."""

import contextlib
import os
import socket
from collections.abc import Iterator

NOBODY = 65534


@contextlib.contextmanager
def as_user(user: int) -> Iterator[None]:
    """Switch the effective UID for the ``with`` block. A non-root UID also drops capabilities."""
    os.seteuid(user)
    try:
        yield
    finally:
        os.seteuid(0)


def listen_on_metrics_port(user: int, ip: str = "") -> socket.socket:
    family = socket.AF_INET6 if ":" in ip else socket.AF_INET
    with as_user(user):
        return socket.create_server((ip, 10249), family=family)
