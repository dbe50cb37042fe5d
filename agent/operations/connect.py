"""Open TCP connections to endpoints, and close them without sending data."""

from __future__ import annotations

import socket
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING

from agent.inspect.connections import CONNECT_SECONDS, MAX_ENDPOINTS, ConnectResult
from agent.trace.packet import split_endpoint

if TYPE_CHECKING:
    from collections.abc import Sequence


def connect_to(endpoints: Sequence[str]) -> dict[str, ConnectResult]:
    """Connect to all endpoints (``ip:port``) at the same time, and return the result of each."""
    with ThreadPoolExecutor(MAX_ENDPOINTS, "connect") as pool:
        return dict(zip(endpoints, pool.map(_connect, endpoints), strict=True))


def _connect(endpoint: str) -> ConnectResult:
    try:
        socket.create_connection(split_endpoint(endpoint), CONNECT_SECONDS).close()
    except ConnectionRefusedError:
        return ConnectResult.REFUSED
    except TimeoutError:
        return ConnectResult.NO_ANSWER
    except OSError:
        return ConnectResult.UNREACHABLE
    return ConnectResult.ACCEPTED
