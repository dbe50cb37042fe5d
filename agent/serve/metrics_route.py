"""The handler of ``/metrics``.

prometheus-client's handler for aiohttp collects in the event loop. That would delay the probes on
the same port, and pyroute2 cannot read counters there. So a worker thread collects.
"""

from __future__ import annotations

import asyncio
import time
import weakref
from typing import TYPE_CHECKING

from aiohttp import hdrs, web
from prometheus_client.exposition import choose_encoder

from agent.serve.responses import Document, header

if TYPE_CHECKING:
    from aiohttp.typedefs import Handler
    from prometheus_client import CollectorRegistry

#: Pause after a scrape, as a multiple of its CPU time. Scrapes get at most a quarter of a core.
_PAUSE = 3


def metrics_route(registry: CollectorRegistry) -> Handler:
    """Return the handler of ``/metrics``, in the format and encoding that the scraper accepts."""
    return _Scrapes(registry).handle


class _Scrapes:
    """Collects in the event loop's executor, which has one thread. Source addresses take turns."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self._registry = registry
        self._locks = weakref.WeakValueDictionary[str | None, asyncio.Lock]()
        self._paused_until = 0.0

    async def handle(self, request: web.Request) -> web.Response:
        async with self._locks.setdefault(request.remote, asyncio.Lock()):
            return await asyncio.to_thread(self._collect, request)

    def _collect(self, request: web.Request) -> web.Response:
        time.sleep(max(self._paused_until - time.monotonic(), 0.0))
        started = time.thread_time()
        try:
            encode, content_type = choose_encoder(header(request, hdrs.ACCEPT))
            return Document(encode(self._registry), content_type).response(request)
        finally:
            self._paused_until = time.monotonic() + _PAUSE * (time.thread_time() - started)
