"""Generate continuous traffic from several network namespaces, in a separate process.

The process keeps opening connections to every target, each from a new source port. It also sends
requests over a few long-lived (*held*) connections. A failed new connection is recorded with its
start time, so that the tests can attribute it to a fault that they injected.

The process reads one JSON command per line from stdin, replies with one line, and exits at EOF.
Each namespace has a thread that creates its sockets. A socket stays in the namespace where it was
created, so a single event loop can then drive all of them.
"""

import asyncio
import contextlib
import dataclasses
import errno
import functools
import itertools
import json
import socket
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from pyroute2 import netns

from agent.diagnostics.testbed.namespaces import Child, Namespace
from tests.support.paths import ROOT

#: Seconds allowed to connect and get a response. This leaves time for TCP to retransmit a lost SYN,
#: which happens after one second.
TIMEOUT_SECONDS = 3.0
#: Response timeout on a long-lived connection in seconds, to allow for TCP retransmissions.
HELD_TIMEOUT_SECONDS = 8.0
#: Seconds between new connections to a target, and between requests on a held connection.
INTERVAL = 0.2
#: Source ports. A connection attempted while the DNAT rules are missing leaves a conntrack entry
#: for two minutes, which would also break a later connection from the same port. The range is large
#: enough that no port is reused within that time.
_PORTS = range(12_000, 60_000)


@dataclasses.dataclass(frozen=True)
class Target:
    """A destination to keep connecting to.

    Attributes:
        name: Identifies the target in reports.
        place: The name of the namespace to connect from.
        answers: The acceptable outcomes: names of pods that may respond, or ``refused``.
        held: The number of long-lived connections to keep open as well.
    """

    name: str
    place: str
    address: str
    port: int
    answers: tuple[str, ...]
    protocol: str = "tcp"
    held: int = 0


@dataclasses.dataclass(frozen=True)
class Failure:
    """A failed connection, with its start time on the monotonic clock."""

    target: str
    at: float
    outcome: str


@dataclasses.dataclass(frozen=True)
class Report:
    """The traffic results for a period of time.

    Attributes:
        tried: The number of short-lived connections attempted.
        failures: The attempts that had an unacceptable outcome.
        held: The number of long-lived connections that are currently open.
        broken: A message for each long-lived connection that broke since the previous report.
    """

    tried: int
    failures: tuple[Failure, ...]
    held: int
    broken: tuple[str, ...]


class Traffic(Child):
    """Spawns and controls the traffic process. ``places`` holds the client namespaces by name."""

    def __init__(self, places: dict[str, Namespace]) -> None:
        host = next(iter(places.values()))
        argv = [f"{name}={place.path}" for name, place in places.items()]
        super().__init__(
            host.popen(
                [sys.executable, "-m", "tests.long.faults.traffic", *argv],
                stdin=-1,
                stdout=-1,
                cwd=ROOT,
            )
        )

    def start(self, targets: Sequence[Target]) -> None:
        """Start the traffic, and wait until each target has been tried once.

        Also waits until each long-lived connection has either received a response or failed.
        """
        self._send_command(do="start", targets=[dataclasses.asdict(target) for target in targets])

    def report(self, since: float) -> Report:
        """Report on the connections started at or after ``since``, a ``time.monotonic()`` value.

        Waits for the attempts in flight to finish first.
        """
        reply = self._send_command(do="report", since=since)
        failures = tuple(Failure(**failure) for failure in reply["failures"])
        return Report(reply["tried"], failures, reply["held"], tuple(reply["broken"]))

    def stop(self) -> None:
        """Stop the traffic and close all connections, but leave the process running."""
        self._send_command(do="stop")

    def _send_command(self, **command: Any) -> Any:
        assert self.process.stdin is not None
        self.process.stdin.write(json.dumps(command) + "\n")
        self.process.stdin.flush()
        return json.loads(self.read_line(60.0))


class _Load:
    """Generates the traffic in the child process, from one ``start`` command until ``stop``."""

    def __init__(self, places: dict[str, ThreadPoolExecutor], ports: Iterator[int]) -> None:
        self._places = places
        self._ports = ports
        self._tasks: list[asyncio.Task[None]] = []
        #: The start time and outcome of each target's most recently finished connection.
        self._last_results: dict[str, tuple[float, str]] = {}
        self._start_times: list[float] = []
        self._failures: list[Failure] = []
        self._held = 0
        self._broken: list[str] = []

    async def start(self, targets: Sequence[Target]) -> dict[str, Any]:
        for number, target in enumerate(targets):
            self._spawn(self._probe(target, INTERVAL * number / len(targets)))
        await _until(lambda: len(self._last_results) == len(targets))
        for target in targets:
            for _ in range(target.held):
                self._spawn(self._keep_holding(target))
        wanted = sum(target.held for target in targets)
        await _until(lambda: self._held + len(self._broken) >= wanted)
        return {"failures": [dataclasses.asdict(failure) for failure in self._failures]}

    async def report(self, since: float) -> dict[str, Any]:
        now = time.monotonic()
        await _until(lambda: all(started >= now for started, _ in self._last_results.values()))
        failures = [failure for failure in self._failures if failure.at >= since]
        broken, self._broken = self._broken, []
        return {
            "tried": sum(started >= since for started in self._start_times),
            "failures": [dataclasses.asdict(failure) for failure in failures],
            "held": self._held,
            "broken": broken,
        }

    async def stop(self) -> dict[str, Any]:
        for task in self._tasks:
            task.cancel()
        for outcome in await asyncio.gather(*self._tasks, return_exceptions=True):
            if isinstance(outcome, Exception):
                raise outcome
        return {}

    def _spawn(self, work: Any) -> None:
        self._tasks.append(asyncio.create_task(work))

    async def _probe(self, target: Target, delay: float) -> None:
        await asyncio.sleep(delay)
        while True:
            started = time.monotonic()
            outcome = await self._request_once(target)
            self._start_times.append(started)
            if outcome not in target.answers:
                self._failures.append(Failure(target.name, started, outcome))
            self._last_results[target.name] = started, outcome
            await asyncio.sleep(max(0.0, started + INTERVAL - time.monotonic()))

    async def _request_once(self, target: Target) -> str:
        """Send a request on a new connection, and return the name of the pod that responds.

        On failure, return the name of the error instead, such as ``timeout`` or ``refused``.
        """
        sock = await self._socket(target)
        try:
            async with asyncio.timeout(TIMEOUT_SECONDS):
                await self._connect(sock, target)
                return await _request_pod_name(sock)
        except OSError as error:  # includes TimeoutError
            return _outcome(error)
        finally:
            sock.close()

    async def _keep_holding(self, target: Target) -> None:
        while True:
            await self._hold(target)
            await asyncio.sleep(INTERVAL)

    async def _hold(self, target: Target) -> None:
        """Send requests over one connection until it fails or the wrong pod responds."""
        sock = await self._socket(target)
        responses = 0
        try:
            async with asyncio.timeout(HELD_TIMEOUT_SECONDS):
                await self._connect(sock, target)
            first = ""
            while True:
                async with asyncio.timeout(HELD_TIMEOUT_SECONDS):
                    response = await _request_pod_name(sock)
                first = first or response
                if response not in target.answers or response != first:
                    self._broken.append(f"{target.name}: {first} became {response}")
                    return
                responses += 1
                self._held += responses == 1
                await asyncio.sleep(INTERVAL)
        except OSError as error:
            self._broken.append(f"{target.name}: {_outcome(error)} after {responses} responses")
        finally:
            self._held -= responses > 0
            sock.close()

    async def _socket(self, target: Target) -> socket.socket:
        family = socket.AF_INET6 if ":" in target.address else socket.AF_INET
        kind = socket.SOCK_DGRAM if target.protocol == "udp" else socket.SOCK_STREAM
        place = self._places[target.place]
        loop = asyncio.get_running_loop()
        sock = await loop.run_in_executor(place, socket.socket, family, kind)
        sock.settimeout(0)
        if target.protocol == "tcp":
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        while True:
            try:
                sock.bind(("", next(self._ports)))
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
            else:
                return sock

    async def _connect(self, sock: socket.socket, target: Target) -> None:
        loop = asyncio.get_running_loop()
        await loop.sock_connect(sock, (target.address, target.port))


async def _request_pod_name(sock: socket.socket) -> str:
    """Send a request and return the name of the responding pod."""
    loop = asyncio.get_running_loop()
    await loop.sock_sendall(sock, b"who\n")
    response = await loop.sock_recv(sock, 4096)
    if not response:
        raise ConnectionResetError(errno.ECONNRESET, "closed by the server")
    return response.decode().split()[0]


async def _until(condition: Callable[[], bool]) -> None:
    while not condition():  # noqa: ASYNC110  many tasks affect the condition, so poll it
        await asyncio.sleep(0.02)


def _outcome(error: OSError) -> str:
    if isinstance(error, TimeoutError):
        return "timeout"
    if isinstance(error, ConnectionRefusedError):
        return "refused"
    return errno.errorcode.get(error.errno or 0, "unknown")


async def _serve(places: dict[str, ThreadPoolExecutor]) -> None:
    loop = asyncio.get_running_loop()
    ports = itertools.cycle(_PORTS)
    load = _Load(places, ports)
    while line := await loop.run_in_executor(None, sys.stdin.readline):
        command = json.loads(line)
        match command["do"]:
            case "start":
                load = _Load(places, ports)
                targets = [Target(**target) for target in command["targets"]]
                response = await load.start(targets)
            case "report":
                response = await load.report(command["since"])
            case _:
                response = await load.stop()
        sys.stdout.write(json.dumps(response) + "\n")
        sys.stdout.flush()
    await load.stop()


def main() -> None:
    """Process commands until standard input closes."""
    places = {}
    for argument in sys.argv[1:]:
        name, _, path = argument.partition("=")
        enter = functools.partial(netns.setns, path, flags=0, fork=False)
        places[name] = ThreadPoolExecutor(1, initializer=enter)
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(_serve(places))


if __name__ == "__main__":
    main()
