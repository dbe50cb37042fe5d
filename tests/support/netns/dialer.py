"""Open many connections concurrently from a network namespace, and report their outcomes.

``dial`` runs this file as a script in the namespace. The script reads named targets as JSON from
standard input and prints each one's outcome, which is one of:

- the server's name and the source IP that it saw, such as ``pod-1 192.168.0.1``
- ``refused``
- ``dropped``, if the attempt timed out
- ``reset``, if the connection was reset or closed without a response
- the errno name of any other error, such as ``EHOSTUNREACH``

The script imports only the standard library, so that it starts quickly.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import errno
import json
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from agent.testbed.namespaces import Namespace

#: How long to wait for a target with ``may_be_dropped`` before reporting it as dropped.
_DROP_SECONDS = 1.2
#: The timeout for targets that should respond. Only a failing test waits this long.
_DEADLINE_SECONDS = 20.0
#: Maximum number of UDP requests in flight, to avoid overflowing a server's receive buffer. Targets
#: with ``may_be_dropped`` set are exempt, so that waiting for their timeouts doesn't delay others.
_MAX_UDP_IN_FLIGHT = 16
#: ``IP_RECVERR`` and ``IPV6_RECVERR`` (linux/in.h, linux/in6.h), which the socket module lacks.
_RECVERR = {socket.AF_INET: (socket.IPPROTO_IP, 11), socket.AF_INET6: (socket.IPPROTO_IPV6, 25)}


@dataclasses.dataclass(frozen=True)
class DialTarget:
    """A connection to attempt.

    Attributes:
        source: The source IP to bind to, or an empty string to let the kernel choose.
        may_be_dropped: Whether getting no reply is an expected outcome. This shortens the timeout.
    """

    address: str
    port: int
    protocol: str = "tcp"
    source: str = ""
    may_be_dropped: bool = False


def dial(namespace: Namespace, calls: Mapping[str, DialTarget]) -> dict[str, str]:
    """Connect to the named targets concurrently, and map each name to its outcome."""
    targets = {name: dataclasses.asdict(call) for name, call in calls.items()}
    result = namespace.run([sys.executable, __file__], stdin=json.dumps(targets))
    return dict(json.loads(result.stdout))


def dial_all(calls: Sequence[tuple[Namespace, Mapping[str, DialTarget]]]) -> dict[str, str]:
    """Run ``dial`` in several namespaces concurrently, and merge the results.

    Target names must be unique across the namespaces.
    """
    with ThreadPoolExecutor(len(calls)) as pool:
        results = pool.map(lambda arguments: dial(*arguments), calls)
        return {name: outcome for outcomes in results for name, outcome in outcomes.items()}


async def _dial_one(call: Any) -> str:
    kind = socket.SOCK_DGRAM if call["protocol"] == "udp" else socket.SOCK_STREAM
    family = socket.AF_INET6 if ":" in call["address"] else socket.AF_INET
    loop = asyncio.get_running_loop()
    with socket.socket(family, kind) as sock:
        sock.settimeout(0)
        if call["protocol"] == "udp":  # report every ICMP error, not just "port unreachable"
            sock.setsockopt(*_RECVERR[family], 1)
        try:
            if call["source"]:
                sock.bind((call["source"], 0))
            async with asyncio.timeout(
                _DROP_SECONDS if call["may_be_dropped"] else _DEADLINE_SECONDS
            ):
                await loop.sock_connect(sock, (call["address"], call["port"]))
                # Both DROP and REJECT in OUTPUT make the send fail with EPERM. Ignore that and go
                # on to receive, which tells them apart: only REJECT produces an ICMP error.
                with contextlib.suppress(PermissionError):
                    await loop.sock_sendall(sock, b"who\n")
                response = await loop.sock_recv(sock, 4096)
        except OSError as error:  # includes TimeoutError
            return _outcome(error)
    return " ".join(response.decode().split()[:2]) or "reset"


def _outcome(error: OSError) -> str:
    if isinstance(error, TimeoutError):
        return "dropped"
    if error.errno == errno.ECONNREFUSED:
        return "refused"
    if error.errno in {errno.ECONNRESET, errno.EPIPE}:
        return "reset"
    return errno.errorcode.get(error.errno or 0, "unknown")


async def _main() -> None:
    calls = json.load(sys.stdin)
    datagrams = asyncio.Semaphore(_MAX_UDP_IN_FLIGHT)

    async def dial_throttled(call: Any) -> str:
        if call["protocol"] != "udp" or call["may_be_dropped"]:
            return await _dial_one(call)
        async with datagrams:
            return await _dial_one(call)

    outcomes = await asyncio.gather(*(dial_throttled(call) for call in calls.values()))
    print(json.dumps(dict(zip(calls, outcomes, strict=True))))  # noqa: T201 (a script's output)


if __name__ == "__main__":
    asyncio.run(_main())
