"""The HTTP or SOCKS proxy for the API server, from the kubeconfig or from the environment.

The official client matches the entries of ``NO_PROXY``. This module reads the variables as Go
programs do (golang.org/x/net/http/httpproxy), so that they mean the same as for kubectl.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING
from urllib.parse import unquote, urlsplit

from kubernetes.client.rest import should_bypass_proxies
from urllib3.util import make_headers, parse_url

from agent.cluster.source import SourceError

if TYPE_CHECKING:
    from kubernetes.client import Configuration

#: Entries of ``NO_PROXY`` that Go always assumes.
_LOOPBACK = "localhost,127.0.0.0/8,::1"
_SOCKS_PORT = 1080


def configure_proxy(configuration: Configuration) -> None:
    """Set the proxy for the configuration's host, and the login that its URL contains.

    ``proxy-url`` of a kubeconfig wins over ``HTTPS_PROXY``, ``HTTP_PROXY`` and ``NO_PROXY``.

    Raises:
        SourceError: the proxy would be used, and its URL is invalid or has an unknown scheme.
    """
    url = configuration.proxy or _proxy_from_environment(configuration.host)
    if not url:
        return
    try:
        proxy = parse_url(url)
    except ValueError as error:
        raise _invalid_proxy("its host or port is invalid") from error
    if proxy.scheme in {"socks5", "socks5h"}:  # in Go, the proxy resolves names with both
        configuration.proxy = proxy._replace(scheme="socks5h", port=proxy.port or _SOCKS_PORT).url
        return
    if proxy.scheme not in {"http", "https"}:
        raise _invalid_proxy(f"{proxy.scheme} is not supported")
    configuration.proxy = url
    if proxy.auth:
        login = unquote(proxy.auth, "latin-1")  # urllib3 encodes it to the same bytes
        configuration.proxy_headers = make_headers(proxy_basic_auth=login)


def _proxy_from_environment(server: str) -> str:
    """Return the URL of the proxy for the URL of a server; empty for a direct connection."""
    parts = urlsplit(server)
    if parts.port is None:  # an entry such as host:443 also matches the default port
        port = 443 if parts.scheme == "https" else 80
        server = f"{parts.scheme}://{parts.netloc}:{port}"
    proxy = _variable(f"{parts.scheme}_proxy")
    no_proxy = _variable("no_proxy").replace("*.", ".")
    if not proxy or should_bypass_proxies(server, f"{no_proxy},{_LOOPBACK}"):
        return ""
    return proxy if "://" in proxy else f"http://{proxy}"


def _variable(name: str) -> str:
    return os.environ.get(name.upper()) or os.environ.get(name, "")


def _invalid_proxy(reason: str) -> SourceError:
    return SourceError(
        f"invalid proxy URL: {reason}. Set HTTPS_PROXY, or proxy-url in the kubeconfig, to"
        " an http, https or socks5 URL such as http://192.0.2.1:3128, or add the API server to"
        " NO_PROXY"
    )
