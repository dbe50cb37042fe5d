"""Open TCP connections to several Services at a constant rate, and report each outcome.

The script runs with ``python -c`` and imports only the standard library. It prints ``started`` when
its persistent connections are open, and exits after data or EOF on standard input.

Its only argument is a JSON object with these keys:
    addresses: The cluster IPs to connect to, on port 80.
    rate: New connections per second to each address.
    dns_servers: Cluster IPs to send UDP DNS queries to at the same rate, each from a new socket.
    persistent: The number of idle connections to hold open to each address, and also the number of
        busy ones. An idle connection sends one request, and a busy one sends one every second.
    connect_timeouts: Ascending timeouts in seconds, such as [0.25, 1, 5]. The duration of each
        handshake or query is rounded up to one of these. The client gives up after the longest.
    timeout: How long to wait for a response on a TCP connection, in seconds.

On exit, it prints a JSON report. Each key below maps cluster IPs to lists of records, in which
points in time are Unix timestamps:
    connects, queries: The fields of ``e2e.framework.connection_streams.ConnectionAttempt``.
    idle, busy: The fields of ``e2e.framework.connection_streams.PersistentConnection``.
"""

import contextlib
import errno
import json
import math
import select
import socket
import sys
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor

OPTIONS = json.loads(sys.argv[1])
PORT = 80
DNS_PORT = 53
#: A DNS query for the A record of the ``kubernetes`` Service (RFC 1035, section 4.1).
QUERY = (
    bytes.fromhex("0001 0100 0001 0000 0000 0000")
    + b"\x0akubernetes\x07default\x03svc\x07cluster\x05local\0\0\x01\0\x01"
)


def new_socket(address: str, kind: int = socket.SOCK_STREAM) -> socket.socket:
    return socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, kind)


def request_server_name(connection: socket.socket) -> str:
    """Send a request to an echo server, and return the name that it responds with."""
    connection.settimeout(OPTIONS["timeout"])
    connection.sendall(b"who\n")
    answer = connection.recv(4096)
    if not answer:
        raise ConnectionResetError("closed by the server")
    return answer.decode().split()[0]


def shortest_timeout_met(connection: socket.socket, event: int) -> float:
    """Wait for a poll event, and return the shortest timeout that would have been long enough.

    For example, if ``connect_timeouts`` is [0.25, 1, 5] and the event takes 0.4 s, the result is 1.
    It is infinity if all the timeouts expire.

    Simply measuring the elapsed time would include this thread's scheduling delays, which wouldn't
    make a real client time out.
    """
    poll = select.poll()
    poll.register(connection, event)
    started = time.monotonic()
    for seconds in OPTIONS["connect_timeouts"]:
        if poll.poll(1000 * max(0, started + seconds - time.monotonic())):
            return float(seconds)
    return math.inf


def use_new_connection(address: str) -> tuple[float, str, float]:
    """Send one request on a new connection, and return (start time, outcome, shortest timeout met).

    The outcome is ``failed`` if the handshake failed, ``lost`` if the handshake succeeded but no
    response arrived, and otherwise ``answered``.
    """
    with new_socket(address) as connection:
        connection.settimeout(0)
        start = time.time()
        error = connection.connect_ex((address, PORT))
        needed = shortest_timeout_met(connection, select.POLLOUT)
        if error == errno.EINPROGRESS:
            error = connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        if error in {errno.ECONNRESET, errno.EPIPE}:  # reset after a successful handshake
            return start, "lost", needed
        if error or needed == math.inf:
            return start, "failed", needed
        try:
            request_server_name(connection)
        except OSError:
            return start, "lost", needed
        return start, "answered", needed


def query(address: str) -> tuple[float, str, float]:
    """Send one DNS query, and return (start time, outcome, shortest timeout met).

    Like a real resolver, this uses a random source port for each query.
    """
    with new_socket(address, socket.SOCK_DGRAM) as flow:
        start = time.time()
        flow.sendto(QUERY, (address, DNS_PORT))
        needed = shortest_timeout_met(flow, select.POLLIN)
        return start, "failed" if needed == math.inf else "answered", needed


def open_persistent_connection(address: str, *, is_busy: bool) -> dict[str, object]:
    """Open a connection, send one request, and return a record with ``server`` and ``end``.

    ``end`` is None until the connection is closed or reset, when a background thread sets it to the
    current time.
    """
    connection = socket.create_connection((address, PORT), OPTIONS["timeout"])
    record: dict[str, object] = {"server": request_server_name(connection), "end": None}

    def wait_for_end() -> None:
        connection.settimeout(None)
        with contextlib.suppress(OSError):
            while is_busy and connection.send(b"who\n") and connection.recv(4096):
                time.sleep(1)
            connection.recv(1)
        record["end"] = time.time()

    threading.Thread(target=wait_for_end, daemon=True).start()
    return record


def main() -> None:
    addresses = OPTIONS["addresses"]
    idle, busy = (
        {
            ip: [
                open_persistent_connection(ip, is_busy=is_busy)
                for _ in range(OPTIONS["persistent"])
            ]
            for ip in addresses
        }
        for is_busy in (False, True)
    )
    print("started", flush=True)
    connects: dict[str, list[Future[object]]] = {ip: [] for ip in addresses}
    queries: dict[str, list[Future[object]]] = {ip: [] for ip in OPTIONS["dns_servers"]}
    due = time.monotonic()
    with ThreadPoolExecutor(max_workers=2000) as pool:
        while not select.select([sys.stdin], [], [], max(0, due - time.monotonic()))[0]:
            # If this loop falls behind, resume at the normal rate instead of sending a burst.
            due = max(due + 1 / OPTIONS["rate"], time.monotonic())
            for ip in addresses:
                connects[ip].append(pool.submit(use_new_connection, ip))
            for ip, sent in queries.items():
                sent.append(pool.submit(query, ip))
    report = {"connects": connects, "queries": queries, "idle": idle, "busy": busy}
    print(json.dumps(report, default=Future.result))


main()
