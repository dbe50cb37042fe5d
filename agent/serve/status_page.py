"""Handlers of the status page, ``/statusz``, and of its data.

Shares and traces are the output of ``onenth top`` and ``onenth explain``. These commands run as
child processes of low priority, and only on request, so they never delay a sync. Their output shows
rules of other programs too, so only clients on the node receive it, such as kubectl port-forward.
"""

from __future__ import annotations

import asyncio
import base64
import concurrent.futures
import functools
import hashlib
import ipaddress
import os
import re
import time
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import unquote

import msgspec
from aiohttp import hdrs, web

from agent.kernel.child_process import ChildProcess
from agent.kernel.subprocess_runner import PYTHON_MODULE
from agent.serve.responses import JSON, TEXT, Document, header, text

if TYPE_CHECKING:
    from collections.abc import Callable

    from aiohttp.typedefs import Handler

    from agent.serve.agent_status import Status

_ONENTH = (*PYTHON_MODULE, "agent")
_TOP = ("top", "--once", "--interval=0", "--sort=name", "--output=json")
#: Least seconds between two readings of the counters.
_PERIOD = 1.0
#: Shortest pause, as a multiple of the duration of a reading.
_PAUSE = 2
#: An address or localhost, with or without a port. A website could let another name resolve to
#: 127.0.0.1, and read the answers in its visitors' browsers (DNS rebinding).
_HOST = re.compile(r"(localhost|[0-9.]+|\[[0-9a-f:.]+\])?(:[0-9]+)?", re.IGNORECASE)


def status_routes(status: Callable[[], Status]) -> dict[str, Handler]:
    """Return the handlers of the page and of its data."""
    commands = _CommandRunner()
    return {
        "/statusz": _page(status),
        "/statusz/connections": functools.partial(_local, commands.connections),
        "/statusz/explain": functools.partial(_local, commands.explain),
    }


def _page(status: Callable[[], Status]) -> Handler:
    """Return the handler of ``/statusz``: a page for browsers, and JSON for all other clients."""
    page = Path(__file__).with_name("statusz.html").read_text("utf-8")
    directives = ["default-src 'none'", "connect-src 'self'"]
    for kind, source in re.findall(r"<(script|style)>(.*?)</", page, re.DOTALL):
        digest = base64.b64encode(hashlib.sha256(source.encode()).digest()).decode()
        directives.append(f"{kind}-src 'sha256-{digest}'")
    policy = "; ".join([*directives, "frame-ancestors 'none'"])
    headers = {"Content-Security-Policy": policy, "Cache-Control": "no-store"}

    async def handle(request: web.Request) -> web.Response:
        if "text/html" in header(request, hdrs.ACCEPT):
            return web.Response(text=page, content_type="text/html", headers=headers)
        return web.Response(body=msgspec.json.encode(status()), content_type=JSON)

    return handle


async def _local(handler: Handler, request: web.Request) -> web.StreamResponse:
    client = (request.remote or "").removeprefix("::ffff:")
    if not client or not ipaddress.ip_address(client).is_loopback:
        return text(403, "available on 127.0.0.1 only; use kubectl port-forward")
    if not _HOST.fullmatch(header(request, hdrs.HOST)):
        return text(403, "available as http://127.0.0.1 or http://localhost only")
    return await handler(request)


class _CommandRunner:
    """Runs ``onenth`` commands, one at a time."""

    def __init__(self) -> None:
        self._free = asyncio.Lock()
        # Not the event loop's executor, whose one thread collects the metrics.
        self._waiter = concurrent.futures.ThreadPoolExecutor(1, "statusz")
        self._connections = Document(b"no reading\n", TEXT, 503)
        self._expires = 0.0

    async def connections(self, request: web.Request) -> web.Response:
        """Return the connections of all Services as JSON; requests share a recent reading."""
        async with self._free:
            started = time.monotonic()
            if started >= self._expires:
                self._connections = await self._run(*_TOP)
                now = time.monotonic()
                self._expires = now + max(_PERIOD, _PAUSE * (now - started))
        return self._connections.response(request)

    async def explain(self, request: web.Request) -> web.Response:
        """Return the trace of a packet to the target in the query, as text."""
        async with self._free:
            trace = await self._run("explain", "--", unquote(request.rel_url.raw_query_string))
        return trace.response(request)

    async def _run(self, *command: str) -> Document:
        """Return the output of an ``onenth`` command, or its error message."""
        # The agent's settings could make the command list all objects of the API server.
        environment = {name: value for name, value in os.environ.items() if "ONENTH_" not in name}
        process = ChildProcess([*_ONENTH, *command], environment, niceness=10)
        waiting = asyncio.wrap_future(self._waiter.submit(process.wait))
        try:
            status, output, errors = await asyncio.shield(waiting)
        finally:
            process.kill()  # if the request was cancelled
        kind = JSON if output.startswith("{") else TEXT
        # explain exits with 1 for connections that fail, and its output is the answer then, too.
        has_answer = status == 0 or (status == 1 and bool(output))
        return Document((output or errors).encode(), kind, 200 if has_answer else 503)
