"""The HTTP handler for ``/metrics``.

prometheus-client's own aiohttp handler collects metrics on the event loop. That would delay health
probes on the same port, and pyroute2 can't read kernel counters from inside a running loop. This
handler collects on a worker thread instead.
"""

import asyncio
import time
import weakref

from aiohttp import hdrs, web
from prometheus_client import CollectorRegistry
from prometheus_client.exposition import choose_encoder

from agent.report.http.responses import Document, header

#: After a scrape, delay the next one by this multiple of the CPU time used. This limits scraping to
#: a quarter of a core.
_DELAY_FACTOR = 3


class MetricsRoute:
    """The ``/metrics`` handler, which honors the Accept and Accept-Encoding headers.

    Scrapes run one at a time on the event loop's single-threaded executor. Its queue holds at most
    one scrape per client IP, so no client can starve the rest.
    """

    def __init__(self, registry: CollectorRegistry) -> None:
        self._registry = registry
        self._locks = weakref.WeakValueDictionary[str | None, asyncio.Lock]()
        self._paused_until = 0.0

    async def __call__(self, request: web.BaseRequest) -> web.Response:
        """Respond to one scrape."""
        async with self._locks.setdefault(request.remote, asyncio.Lock()):
            return await asyncio.to_thread(self._collect, request)

    def _collect(self, request: web.BaseRequest) -> web.Response:
        time.sleep(max(self._paused_until - time.monotonic(), 0.0))
        started = time.thread_time()
        try:
            encode, content_type = choose_encoder(header(request, hdrs.ACCEPT))
            return Document(encode(self._registry), content_type).response(request)
        finally:
            self._paused_until = time.monotonic() + _DELAY_FACTOR * (time.thread_time() - started)
