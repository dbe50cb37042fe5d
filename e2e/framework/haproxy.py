"""A real HAProxy that health-checks the nodes, like a load balancer in front of a cluster."""

import contextlib
import csv
import functools
import socket
import subprocess
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from e2e.framework.agents import HEALTH_PORT
from e2e.framework.host import Host, host_port
from tests.support import programs

#: With "fall 1" and "rise 1", a server's status is the result of its latest check.
_CONFIG = """
global
    maxconn 100
    stats socket {stats_socket}
backend nodes
    timeout connect 10s
    timeout server 10s
    timeout check 10s
    option httpchk /healthz
    default-server check inter 500ms fall 1 rise 1
"""


@contextlib.contextmanager
def haproxy(nodes: Sequence[Host], directory: Path) -> Iterator[Callable[[], dict[str, str]]]:
    """Run HAProxy, and yield a function that maps each node's name to its health.

    The health is HAProxy's status followed by the HTTP status of the last check: ``UP 200``.
    """
    stats_socket = directory / "stats"
    servers = (f"    server {node.name} {host_port(node.ip, HEALTH_PORT)}\n" for node in nodes)
    config = directory / "haproxy.cfg"
    config.write_text(_CONFIG.format(stats_socket=stats_socket) + "".join(servers), "utf-8")
    with subprocess.Popen([programs.require("haproxy"), "-db", "-f", config]) as process:
        try:
            yield functools.partial(_read_health, stats_socket)
        finally:
            process.kill()


def _read_health(stats_socket: Path) -> dict[str, str]:
    with socket.socket(socket.AF_UNIX) as connection, connection.makefile() as response:
        connection.connect(str(stats_socket))
        connection.sendall(b"show stat\n")
        return {
            row["svname"]: f"{row['status']} {row['check_code']}"
            for row in csv.DictReader(response)
            if row["svname"] != "BACKEND"
        }
