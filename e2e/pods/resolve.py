"""Query one DNS server repeatedly from a fixed UDP source port.

A fixed port is the worst case for a proxy: a stale conntrack entry keeps sending the queries to a
deleted pod, and each query renews the entry. A query fails if none of its attempts gets a response.

The script runs with ``python -c``, and prints ``started`` at the first response. After data or EOF
on standard input, it sends one more query and exits. Its only argument is a JSON object with the
server's ``address`` and the ``name`` to look up. On exit, it prints a JSON object whose
``failures`` key lists when queries failed, in seconds since the first response.
"""

import itertools
import json
import select
import socket
import struct
import sys
import time

OPTIONS = json.loads(sys.argv[1])
#: How many times to send a query before giving up. When a DNS pod exits, queries keep going to it
#: for several seconds, until the kubelet reports the exit. The attempts must outlast that delay.
ATTEMPTS = 20
ATTEMPT_SECONDS = 1.0


def encode_query(query_id: int, name: str) -> bytes:
    """Encode a recursive DNS query for the A record of ``name``."""
    labels = b"".join(bytes((len(part),)) + part.encode() for part in name.strip(".").split("."))
    return struct.pack("!HHHHHH", query_id % 65536, 0x0100, 1, 0, 0, 0) + labels + b"\0\0\1\0\1"


def is_answered(connection: socket.socket, query_id: int) -> bool:
    """Send a query up to ``ATTEMPTS`` times, and return whether a response with its ID arrived."""
    query = encode_query(query_id, OPTIONS["name"])
    for _ in range(ATTEMPTS):
        end = time.monotonic() + ATTEMPT_SECONDS
        try:
            connection.send(query)
            while (left := end - time.monotonic()) > 0:
                if not select.select([connection], [], [], left)[0]:
                    break
                if connection.recv(4096)[:2] == query[:2]:
                    return True
        except OSError:  # treat an ICMP error like a timeout
            time.sleep(max(0.0, end - time.monotonic()))
    return False


def main() -> None:
    family = socket.AF_INET6 if ":" in OPTIONS["address"] else socket.AF_INET
    connection = socket.socket(family, socket.SOCK_DGRAM)
    connection.connect((OPTIONS["address"], 53))
    if not is_answered(connection, 0):
        sys.exit(f"no response from {OPTIONS['address']}")
    print("started", flush=True)
    begin = time.monotonic()
    failures = []
    for query_id in itertools.count(1):
        is_last = select.select([sys.stdin], [], [], 0.05)[0]
        if not is_answered(connection, query_id):
            failures.append(round(time.monotonic() - begin, 3))
        if is_last:
            break
    print(json.dumps({"failures": failures}))


main()
