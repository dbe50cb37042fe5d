"""Let other programs on the node see that an agent is running.

The agent binds an abstract socket. Unlike a PID file, it is visible in every container with the
host's network, needs no volume, and disappears with the process, however that ends.
"""

from __future__ import annotations

import re
import secrets
import socket
from pathlib import Path

_PREFIX = "onenth-agent-"
_SOCKETS = Path("/proc/thread-self/net/unix")
#: A socket that listens on port 10249 or 10256, in hexadecimal (proc_net_tcp(5)).
_KUBE_PROXY_SOCKET = re.compile(r":28(?:09|10) 0+:0000 0A ")


def announce() -> socket.socket:
    """Bind the socket; the agent counts as running until it is closed."""
    announced = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    # A name of its own: during an update two agents may overlap.
    announced.bind(f"\0{_PREFIX}{secrets.token_hex(8)}")
    return announced


def agent_is_running() -> bool:
    """Return whether an agent runs in this network namespace."""
    return f" @{_PREFIX}" in _SOCKETS.read_text("utf-8", "replace")


def kube_proxy_is_running() -> bool:
    """Return whether another program than the agent has kube-proxy's metrics or health port."""
    tables = (path.read_text("ascii") for path in _SOCKETS.parent.glob("tcp*"))
    return any(map(_KUBE_PROXY_SOCKET.search, tables)) and not agent_is_running()
