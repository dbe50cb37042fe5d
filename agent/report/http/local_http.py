"""A minimal HTTP client for querying the onenth agent or kube-proxy on this node."""

import contextlib
import http.client
import os
from urllib.parse import urlsplit

from agent.addresses import WILDCARDS, Family, bracketed, split_endpoint
from agent.linux.listeners import listeners_at

_LOOPBACK_FOR_WILDCARD = {WILDCARDS[Family.V4]: "127.0.0.1", WILDCARDS[Family.V6]: "::1"}
#: Longer response bodies are truncated.
_MAX_BODY_BYTES = 16 * 1024 * 1024


class LocalHttpError(Exception):
    """A local server is unreachable or untrusted, or its response is unusable."""


def is_trusted(uid: int) -> bool:
    """Return whether a listener's owner is root or the current user."""
    return uid in {0, os.geteuid()}


def local_url(address: str) -> str:
    """Return the base URL for an ``ip:port`` bind address, replacing a wildcard IP with loopback.

    Raises:
        LocalHttpError: An untrusted user would receive the request. Anyone can bind the port while
            it is free, so that listener could be impersonating the server.
    """
    host, port = split_endpoint(address)
    ip = _LOOPBACK_FOR_WILDCARD.get(host, host)
    for listener in listeners_at("tcp", ip, port):
        if not is_trusted(listener.uid):
            raise LocalHttpError(f"untrusted user {listener.uid} is listening on port {port}")
    return f"http://{bracketed(ip)}:{port}"


def fetch(url: str, path: str, timeout: float) -> tuple[int, bytes]:
    """Send a GET request, and return the status code and up to 16 MiB of the body.

    ``path`` is only used if ``url`` has no path of its own. ``timeout`` is in seconds, and applies
    to each socket operation.

    Raises:
        LocalHttpError: ``url`` isn't a valid ``http://`` URL, or the request failed or timed out.
    """
    if not url.startswith("http://"):
        raise LocalHttpError(f"{url!r} is not an HTTP URL such as http://127.0.0.1:10249")

    try:
        parts = urlsplit(url)
        host = parts.hostname or ""
        connection = http.client.HTTPConnection(host, parts.port, timeout=timeout)
        with contextlib.closing(connection):
            headers = {"Accept": "application/json"}
            connection.request("GET", parts.path.rstrip("/") or path, headers=headers)
            response = connection.getresponse()
            return response.status, response.read(_MAX_BODY_BYTES)
    except (OSError, ValueError, http.client.HTTPException) as error:
        reason = getattr(error, "strerror", "") or str(error) or repr(error)
        raise LocalHttpError(
            f"no response from {url}{path}: {reason}. Check that the agent is running and"
            " listening on that address"
        ) from error
