"""Query one DNS server repeatedly from a fixed UDP source port.

A fixed port is the worst case for a proxy: a stale conntrack entry keeps sending the queries to a
deleted pod. A query fails if none of its attempts gets a response.

The script runs with ``python -c`` and exits on data or EOF on standard input. The options are one
JSON object: ``address``, ``name``, ``interval``, ``timeout`` (per attempt), ``tries``, ``limit``.
The report is one JSON object: ``answered``, ``failures``, ``retried``, ``gap``.
"""

import json
import select
import socket
import struct
import sys
import time

OPTIONS = json.loads(sys.argv[1])


def question(number: int, name: str) -> bytes:
    labels = b"".join(bytes((len(part),)) + part.encode() for part in name.strip(".").split("."))
    return struct.pack("!HHHHHH", number, 0x0100, 1, 0, 0, 0) + labels + b"\0\0\1\0\1"


def ask(connection: socket.socket, number: int) -> int:
    """Send a query. Return the number of attempts, or 0 if all attempts failed."""
    query = question(number, OPTIONS["name"])
    for attempt in range(1, OPTIONS["tries"] + 1):
        end = time.monotonic() + OPTIONS["timeout"]
        try:
            connection.send(query)
            while (left := end - time.monotonic()) > 0:
                if not select.select([connection], [], [], left)[0]:
                    break
                reply = connection.recv(4096)
                if reply[:2] == query[:2]:
                    return attempt
        except OSError:  # treat an ICMP error like a timeout
            time.sleep(max(0.0, end - time.monotonic()))
    return 0


def main() -> None:
    family = socket.AF_INET6 if ":" in OPTIONS["address"] else socket.AF_INET
    connection = socket.socket(family, socket.SOCK_DGRAM)
    connection.connect((OPTIONS["address"], 53))
    begin = last = time.monotonic()
    answered = retried = number = 0
    gap = 0.0
    failures = []
    while time.monotonic() - begin < OPTIONS["limit"]:
        if select.select([sys.stdin], [], [], 0)[0]:
            break
        number = number % 65535 + 1
        attempts = ask(connection, number)
        now = time.monotonic()
        if attempts:
            if not answered:
                print("started", flush=True)
            answered += 1
            retried += attempts > 1
            gap = max(gap, now - last)
            last = now
        else:
            failures.append(round(now - begin, 3))
        time.sleep(OPTIONS["interval"])
    print(json.dumps({"answered": answered, "failures": failures, "retried": retried, "gap": gap}))


main()
