"""HTTP handlers for the status page, ``/statusz``, and the data that it displays.

The status names the Services of all namespaces, so it is served only to loopback clients such as
kubectl port-forward. Having one of the node's other addresses isn't enough, because a pod's
connection can be masqueraded or proxied to get one. Clients' addresses are only for root, since the
kernel too shows conntrack to no one else.

The page shows connection counts from ``onenth top``, which runs on demand in a low-priority child
process so that it doesn't delay rule updates.
"""

import asyncio
import base64
import concurrent.futures
import hashlib
import ipaddress
import os
import re
import time
from collections.abc import Callable
from pathlib import Path

import msgspec
from aiohttp import hdrs, web

from agent.linux.listeners import connection_owner
from agent.linux.subprocess_runner import PYTHON_MODULE, ChildProcess, python_environment
from agent.report.http.local_http import is_trusted
from agent.report.http.responses import JSON, TEXT, Document, Handler, header, text
from agent.report.status.document import Status
from agent.report.status.statements import status_line

_TOP = ("/usr/bin/nice", "-n10", *PYTHON_MODULE, "agent", "top")
#: In a large cluster, reading the endpoints of every idle Service would take seconds.
TOP_FLAGS = ("--once", "--interval=0", "--max-idle=200", "--sort=name", "--output=json")
#: A backstop: the command is normally killed sooner, when the HTTP server cancels its request.
_COMMAND_TIMEOUT_SECONDS = 120.0
#: Minimum time for which the output of ``onenth top`` is cached, in seconds.
_MIN_CACHE_SECONDS = 1.0
#: To limit CPU use, the output is also cached for at least this multiple of the command's run time.
_CACHE_TIME_FACTOR = 2
#: Accepted Host headers: an IP or localhost, with an optional port. A malicious website could point
#: any other name at 127.0.0.1 and read the responses in a visitor's browser (DNS rebinding).
_ALLOWED_HOST = re.compile(r"(localhost|[0-9.]+|\[[0-9a-f:.]+\])?(:[0-9]+)?", re.IGNORECASE)


def status_routes(status: Callable[[str], Status]) -> dict[str, Handler]:
    """Map each URL path to its handler.

    ``status`` returns the agent's current status, given the query parameter ``about``.
    """
    return {
        "/statusz": _loopback_only(_page_handler(status)),
        "/statusz/connections": _loopback_only(_TopRunner().connections),
    }


def _loopback_only(handler: Handler) -> Handler:
    async def handle(request: web.BaseRequest) -> web.StreamResponse:
        if not request.remote or not ipaddress.ip_address(request.remote).is_loopback:
            return text(403, "only available from localhost; use 127.0.0.1 or kubectl port-forward")
        if not _ALLOWED_HOST.fullmatch(header(request, hdrs.HOST)):
            return text(403, "Host header not allowed; use http://127.0.0.1 or http://localhost")
        return await handler(request)

    return handle


def _page_handler(status: Callable[[str], Status]) -> Handler:
    """Build the ``/statusz`` handler, which serves HTML to browsers and JSON to other clients."""
    page = Path(__file__).with_name("statusz.html").read_text("utf-8")

    # The Content Security Policy allows only the page's own inline script and style, by hash.
    directives = ["default-src 'none'", "connect-src 'self'"]
    for kind, source in re.findall(r"<(script|style)>(.*?)</", page, re.DOTALL):
        digest = base64.b64encode(hashlib.sha256(source.encode()).digest()).decode()
        directives.append(f"{kind}-src 'sha256-{digest}'")
    policy = "; ".join([*directives, "frame-ancestors 'none'"])
    headers = {"Content-Security-Policy": policy, "Cache-Control": "no-store"}

    async def handle(request: web.BaseRequest) -> web.Response:
        if "text/html" in header(request, hdrs.ACCEPT):
            return web.Response(text=page, content_type="text/html", headers=headers)
        full = status(request.query.get("about", ""))
        full = msgspec.structs.replace(full, first_line=status_line(full))
        public = full.without_clients()
        shown = full if full == public or _is_from_root(request) else public
        return web.Response(body=msgspec.json.encode(shown), content_type=JSON)

    return handle


def _is_from_root(request: web.BaseRequest) -> bool:
    """Return whether root or the agent's user sent a request, as with kubectl port-forward."""
    client, server = (request.get_extra_info(end) for end in ("peername", "sockname"))
    owner = connection_owner(client[:2], server[:2]) if client and server else None
    return owner is not None and is_trusted(owner)


class _TopRunner:
    """Runs ``onenth top``, for one request at a time."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        # Wait for the command on a dedicated thread. The event loop's default executor has a single
        # thread, which is needed to collect metrics.
        self._waiter = concurrent.futures.ThreadPoolExecutor(1, "statusz")
        self._connections = Document(b"no data yet\n", TEXT, 503)
        self._expires_at = 0.0

    async def connections(self, request: web.BaseRequest) -> web.Response:
        """Respond with the JSON output of ``onenth top``, which is briefly cached."""
        async with self._lock:
            started = time.monotonic()
            if started >= self._expires_at:
                self._connections = await self._run()
                now = time.monotonic()
                self._expires_at = now + max(
                    _MIN_CACHE_SECONDS, _CACHE_TIME_FACTOR * (now - started)
                )
        return self._connections.response(request)

    async def _run(self) -> Document:
        """Run the command and return its output, or its error with HTTP status 503."""
        process = ChildProcess([*_TOP, *TOP_FLAGS], python_environment(os.environ))
        finished = self._waiter.submit(process.wait, timeout=_COMMAND_TIMEOUT_SECONDS)
        try:
            result = await asyncio.shield(asyncio.wrap_future(finished))
        finally:
            process.kill()  # if the request was cancelled

        if result.status != 0:
            return Document(result.err.encode(), TEXT, 503)
        return Document(result.out.encode(), JSON)
