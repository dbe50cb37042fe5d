"""A client that opens many concurrent connections and counts the replies from each echo server.

Run it as ``python -m agent.diagnostics.testbed.load_client ADDRESS PORT --count 3000``. Each
connection uses a new socket, even for UDP, sends one line and waits for the reply. The client then
prints a JSON report in the format of ``agent.diagnostics.testbed.namespaces.Tally``.

With ``--hold``, the connections stay open until stdin is closed. Each line on stdin triggers
another request on all of them and another report, which reveals broken connections and UDP flows
that have moved to a different endpoint.

The client has no third-party imports, so that it starts quickly.
"""

import argparse
import errno
import json
import resource
import socket
import sys
import time
from collections import Counter
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor

from agent.diagnostics.testbed.echo_server import PROTOCOLS, open_socket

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
    """Connect and send a request. Return the server's reply, or a failure such as ``!refused``.

    ``number`` is the connection's index. With ``--source-port=4000``, index 2 binds port 4002.
    """
    connection.settimeout(options.connect_timeout or options.timeout)
    try:
        if options.source or options.source_port:
            port = options.source_port + number if options.source_port else 0
            connection.bind((options.source, port))
        connection.connect((options.address, options.port))
    except OSError as error:
        return _format_failure(error)
    connection.settimeout(options.timeout)
    return _send_request(connection)


def _send_request(connection: socket.socket) -> str:
    """Send a line. Return the reply (``NAME PEER-IP PEER-PORT``) or a failure like ``!reset``."""
    try:
        connection.sendall(b"who\n")
        return connection.recv(4096).decode() or "!reset"
    except OSError as error:
        return _format_failure(error)


def _format_failure(error: OSError) -> str:
    number = error.errno or 0
    if isinstance(error, TimeoutError):
        number = errno.ETIMEDOUT
    return f"!{_FAILURES.get(number) or errno.errorcode.get(number, 'unknown')}"


def _report(outcomes: Iterable[str], *, each: bool) -> None:
    """Wait for the outcomes and print a JSON summary. With ``each``, also list them one by one."""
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
        # Hold on to failed UDP sockets too, as a later request may still get a reply.
        if options.hold and (outcome[0] != "!" or options.protocol == "udp"):
            kept.append(connection)
        else:
            connection.close()
        time.sleep(options.interval)
        return outcome

    with ThreadPoolExecutor(options.concurrency) as pool:
        _report(pool.map(open_connection, range(options.count)), each=options.each)
        while options.hold and sys.stdin.readline():
            _report(pool.map(_send_request, kept), each=options.each)


def main() -> None:
    """Run the client. Failed connections appear in the report and don't affect the exit status."""
    parser = argparse.ArgumentParser(description="Open connections and count replies by server.")
    parser.add_argument("address")
    parser.add_argument("port", type=int)
    parser.add_argument("--protocol", choices=sorted(PROTOCOLS), default="tcp")
    parser.add_argument("--count", type=int, default=1, help="number of connections")
    parser.add_argument("--concurrency", type=int, default=64, help="concurrent connections")
    parser.add_argument("--timeout", type=float, default=15.0, help="socket timeout in seconds")
    parser.add_argument("--connect-timeout", type=float, help="overrides --timeout for connecting")
    parser.add_argument("--interval", type=float, default=0.0, help="seconds between connections")
    parser.add_argument("--source", default="", help="source address")
    parser.add_argument(
        "--source-port", type=int, default=0, help="first source port, incremented per connection"
    )
    parser.add_argument("--each", action="store_true", help="list each connection's outcome")
    parser.add_argument(
        "--hold", action="store_true", help="keep connections open; resend on each line of stdin"
    )
    options = parser.parse_args()

    # With --hold, thousands of sockets can be open at the same time.
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    _run(options)


if __name__ == "__main__":
    main()
