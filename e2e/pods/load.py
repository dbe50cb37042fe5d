"""Generate load from a pod, and report responses and failures.

The script runs with ``python -c`` and imports only the standard library. It prints ``started`` at
the first response. It exits on data or EOF on standard input.

The options are one JSON object:
    address, port, protocol: the destination. The protocol is tcp or udp.
    held: number of long-lived connections that send requests repeatedly.
    interval: seconds between new connections.
    timeout: timeout of a connection attempt or request, in seconds.
    limit: maximum run time in seconds.

The report is one JSON object:
    answers, held_answers: responses on new and long-lived connections, by server name.
    failures: a list of [seconds since the start, error].
    seconds: the run time.
    gap: the longest time without a response.
"""

import asyncio
import collections
import ipaddress
import json
import os
import socket
import sys
import time
from typing import Any


class Load:
    def __init__(self, options: dict[str, Any]) -> None:
        self.address: str = options["address"]
        self.port: int = options["port"]
        self.udp = options.get("protocol", "tcp") == "udp"
        self.interval: float = options.get("interval", 0.02)
        self.timeout: float = options.get("timeout", 5.0)
        self.limit: float = options.get("limit", 300.0)
        self.held: int = options.get("held", 0)
        self.answers: collections.Counter[str] = collections.Counter()
        self.held_answers: collections.Counter[str] = collections.Counter()
        self.failures: list[tuple[float, str]] = []
        self.begin = self.last = time.monotonic()
        self.gap = 0.0
        self.ended = asyncio.Event()

    def note(self, line: bytes, counter: "collections.Counter[str]") -> None:
        now = time.monotonic()
        if not self.answers and not self.held_answers:
            print("started", flush=True)
        self.gap = max(self.gap, now - self.last)
        self.last = now
        counter[line.decode(errors="replace").split()[0]] += 1

    def fail(self, what: str, error: BaseException) -> None:
        self.failures.append((round(time.monotonic() - self.begin, 3), f"{what}: {error!r}"))

    async def connect(self) -> socket.socket:
        version = ipaddress.ip_address(self.address).version
        family = socket.AF_INET if version == 4 else socket.AF_INET6
        sock = socket.socket(family, socket.SOCK_DGRAM if self.udp else socket.SOCK_STREAM)
        sock.settimeout(0)
        try:
            async with asyncio.timeout(self.timeout):
                loop = asyncio.get_running_loop()
                await loop.sock_connect(sock, (self.address, self.port))
        except BaseException:
            sock.close()
            raise
        return sock

    async def ask(self, connection: socket.socket) -> bytes:
        loop = asyncio.get_running_loop()
        async with asyncio.timeout(self.timeout):
            await loop.sock_sendall(connection, b"who\n")
            data = b""
            while not data.endswith(b"\n"):
                chunk = await loop.sock_recv(connection, 4096)
                if not chunk:
                    raise ConnectionResetError("closed by the server")
                data += chunk
        return data

    async def once(self) -> None:
        try:
            with await self.connect() as connection:
                self.note(await self.ask(connection), self.answers)
        except OSError as error:
            self.fail("new", error)

    async def hold(self) -> None:
        try:
            with await self.connect() as connection:
                while not self.ended.is_set():
                    self.note(await self.ask(connection), self.held_answers)
                    await asyncio.sleep(0.2)
        except OSError as error:
            self.fail("held", error)

    async def run(self) -> None:
        loop = asyncio.get_running_loop()
        loop.add_reader(sys.stdin, self.watch_input)
        loop.call_later(self.limit, self.ended.set)
        tasks = {asyncio.create_task(self.hold()) for _ in range(self.held)}
        while not self.ended.is_set():
            tasks.add(asyncio.create_task(self.once()))
            tasks = {task for task in tasks if not task.done()}
            await asyncio.sleep(self.interval)
        await asyncio.gather(*tasks)
        self.gap = max(self.gap, time.monotonic() - self.last)
        report = {
            "answers": self.answers,
            "held_answers": self.held_answers,
            "failures": self.failures,
            "seconds": time.monotonic() - self.begin,
            "gap": self.gap,
        }
        print(json.dumps(report), flush=True)

    def watch_input(self) -> None:
        os.read(sys.stdin.fileno(), 4096)
        asyncio.get_running_loop().remove_reader(sys.stdin)
        self.ended.set()


async def main() -> None:
    await Load(json.loads(sys.argv[1])).run()


asyncio.run(main())
