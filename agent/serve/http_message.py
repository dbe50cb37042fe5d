"""HTTP requests and responses as values and bytes, and the response to a scrape.

Requests are GET or HEAD without a body, and each response closes its connection.
"""

from __future__ import annotations

import gzip
import http
import re
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

import msgspec
from prometheus_client.exposition import choose_encoder, gzip_accepted

if TYPE_CHECKING:
    from prometheus_client import CollectorRegistry

JSON = "application/json"
TEXT = "text/plain; charset=utf-8"

_REQUEST_LINE = re.compile(r"([A-Z]{1,20}) ([!-~]{1,8000}) HTTP/1\.[01]")
#: What surrounds the path in a target: a query, and scheme and host in the request of a proxy.
_AROUND_PATH = re.compile(r"^[^/?#]*://[^/?#]*|[?#].*")


class Request(msgspec.Struct, frozen=True):
    """A request."""

    method: str
    path: str  # without the query
    headers: dict[str, str]  # by lower-case name
    query: str = ""
    client: str = ""  # IP address


class Response(msgspec.Struct, frozen=True):
    """A response; ``encode`` adds the headers that all responses have."""

    status: int
    body: bytes
    content_type: str = TEXT
    headers: tuple[tuple[str, str], ...] = ()


Handler = Callable[[Request], Response]
#: A handler whose response may take time.
AsyncHandler = Callable[[Request], Response | Awaitable[Response]]


def text(status: int, message: str, *headers: tuple[str, str]) -> Response:
    """Return a response with one line of text."""
    return Response(status, f"{message}\n".encode(), TEXT, headers)


def parse_head(head: bytes) -> Request | Response:
    """Parse a request line and headers. The result of an invalid request is its error response."""
    first, *lines = head.decode("latin-1").split("\r\n")
    line = _REQUEST_LINE.fullmatch(first)
    if line is None:
        return text(400, "not an HTTP/1 request")
    method, target = line.groups()
    if method not in {"GET", "HEAD"}:
        return text(405, "only GET and HEAD", ("Allow", "GET, HEAD"))
    headers: dict[str, str] = {}
    for name, colon, value in (line.partition(":") for line in lines):
        if not colon or not name.isascii() or name != name.strip() or "\n" in value:
            return text(400, "invalid header")
        earlier = headers.get(name.lower())
        headers[name.lower()] = f"{earlier}, {value.strip()}" if earlier else value.strip()
    query = target.partition("?")[2].partition("#")[0]
    return Request(method, _AROUND_PATH.sub("", target) or "/", headers, query)


def encode(response: Response, *, date: str, body: bool = True) -> bytes:
    """Return a response as bytes, without its body for a HEAD request."""
    lines = [
        f"HTTP/1.1 {response.status} {http.HTTPStatus(response.status).phrase}",
        f"Content-Type: {response.content_type}",
        "X-Content-Type-Options: nosniff",
        f"Content-Length: {len(response.body)}",
        f"Date: {date}",
        "Connection: close",
        *(f"{name}: {value}" for name, value in response.headers),
    ]
    head = "\r\n".join((*lines, "", "")).encode("latin-1")
    return head + response.body if body else head


def metrics_route(registry: CollectorRegistry) -> Handler:
    """Return the handler of ``/metrics``, in the format and encoding that the scraper accepts."""

    def handle(request: Request) -> Response:
        encode, content_type = choose_encoder(request.headers.get("accept", ""))
        body = encode(registry)
        return compressed(request, Response(200, body, content_type))

    return handle


def compressed(request: Request, response: Response) -> Response:
    """Return the response with gzip if the client accepts it."""
    if not gzip_accepted(request.headers.get("accept-encoding", "")):
        return response
    body = gzip.compress(response.body, compresslevel=1)  # a tenth of the size at any level
    headers = (*response.headers, ("Content-Encoding", "gzip"))
    return msgspec.structs.replace(response, body=body, headers=headers)
