"""Client that opens many connections at once and counts the answers of each server.

Run as ``python -m agent.testbed.load_client ADDRESS PORT --count 3000``. It prints one JSON object
(see ``Tally``). Each connection has a source port of its own, sends a line, and waits for
the server's answer. A UDP "connection" is a socket of its own.

With ``--hold`` the connections stay open. For each line on standard input, the client sends a
request on all of them and prints another JSON object, so that broken connections and moved flows
are seen. The end of standard input closes them. The client imports only the standard library, so
that it starts quickly.
"""

from __future__ import annotations

import argparse
import errno
import json
import resource
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING

from agent.testbed.echo_server import PROTOCOLS, open_socket

if TYPE_CHECKING:
    import socket
    from collections.abc import Iterable

_FAILURES = {
    errno.ETIMEDOUT: "timeout",
    errno.ECONNREFUSED: "refused",
    **dict.fromkeys((errno.ECONNRESET, errno.EPIPE, errno.ECONNABORTED), "reset"),
    **dict.fromkeys(
        (errno.ENETUNREACH, errno.EHOSTUNREACH, errno.EACCES, errno.EPERM, errno.EADDRNOTAVAIL),
        "unreachable",
    ),
}


def _connect(options: argparse.Namespace, connection: socket.socket, number: int) -> str:
    """Connect, send a line, and return the answer or the failure."""
    connection.settimeout(options.connect_timeout or options.timeout)
    try:
        if options.source or options.source_port:
            port = options.source_port + number if options.source_port else 0
            connection.bind((options.source, port))
        connection.connect((options.address, options.port))
    except OSError as error:
        return _failure(error)
    connection.settimeout(options.timeout)
    return _ask(connection)


def _ask(connection: socket.socket) -> str:
    """Send a line, and return the answer (name, source address and port) or ``!failure``."""
    try:
        connection.sendall(b"who\n")
        return connection.recv(4096).decode() or "!reset"
    except OSError as error:
        return _failure(error)


def _failure(error: OSError) -> str:
    number = error.errno or 0
    if isinstance(error, TimeoutError):
        number = errno.ETIMEDOUT
    return f"!{_FAILURES.get(number) or errno.errorcode.get(number, 'unknown')}"


def _report(outcomes: Iterable[str], *, each: bool) -> None:
    """Print the outcomes; ``each`` adds the list of all."""
    started = time.monotonic()
    words = [outcome.split() for outcome in outcomes]
    report = {
        "answers": Counter(answer[0] for answer in words if len(answer) > 1),
        "peers": Counter(answer[1] for answer in words if len(answer) > 1),
        "failures": Counter(failure[0][1:] for failure in words if len(failure) == 1),
        "seconds": round(time.monotonic() - started, 4),
        "each": [outcome[0] for outcome in words] if each else [],
    }
    print(json.dumps(report), flush=True)


def _run(options: argparse.Namespace) -> None:
    kept = []

    def open_connection(number: int) -> str:
        connection = open_socket(options.protocol, options.address)
        outcome = _connect(options, connection, number)
        # A UDP flow without an answer can get one later.
        if options.hold and (outcome[0] != "!" or options.protocol == "udp"):
            kept.append(connection)
        else:
            connection.close()
        time.sleep(options.interval)
        return outcome

    with ThreadPoolExecutor(options.concurrency) as pool:
        _report(pool.map(open_connection, range(options.count)), each=options.each)
        while options.hold and sys.stdin.readline():
            _report(pool.map(_ask, kept), each=options.each)


def main() -> None:
    """Connect, and print the outcomes."""
    parser = argparse.ArgumentParser(description="Open connections and count who answers.")
    parser.add_argument("address")
    parser.add_argument("port", type=int)
    parser.add_argument("--protocol", choices=sorted(PROTOCOLS), default="tcp")
    parser.add_argument("--count", type=int, default=1, help="number of connections")
    parser.add_argument("--concurrency", type=int, default=64, help="connections at the same time")
    parser.add_argument("--timeout", type=float, default=15.0, help="seconds per step")
    parser.add_argument("--connect-timeout", type=float, help="replaces --timeout for the connect")
    parser.add_argument("--interval", type=float, default=0.0, help="seconds between connections")
    parser.add_argument("--source", default="", help="source address")
    parser.add_argument("--source-port", type=int, default=0, help="of the first; others follow")
    parser.add_argument("--each", action="store_true", help="list every single outcome")
    parser.add_argument("--hold", action="store_true", help="keep connections, ask per input line")
    options = parser.parse_args()
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    _run(options)


if __name__ == "__main__":
    main()
