"""Select the HTTP or SOCKS proxy through which to reach the API server.

The proxy environment variables are interpreted as in Go (golang.org/x/net/http/httpproxy), so that
they mean the same to onenth as to kubectl. Matching a host against ``NO_PROXY`` is left to the
official ``kubernetes`` client.
"""

import os
from urllib.parse import unquote, urlsplit

from kubernetes.client import Configuration
from kubernetes.client.rest import should_bypass_proxies
from urllib3.util import make_headers, parse_url

from agent.proxy.cluster.source import SourceError

#: Go always bypasses the proxy for these hosts, as if they were listed in ``NO_PROXY``.
_LOOPBACK = "localhost,127.0.0.0/8,::1"
_SOCKS_PORT = 1080


def configure_proxy(configuration: Configuration) -> None:
    """Update ``configuration`` with the proxy for its host, if any, and the proxy's credentials.

    A kubeconfig's ``proxy-url`` overrides ``HTTPS_PROXY``, ``HTTP_PROXY`` and ``NO_PROXY``.

    Raises:
        SourceError: The selected proxy's URL is malformed or has an unsupported scheme.
    """
    url = configuration.proxy or _proxy_from_environment(configuration.host)
    if not url:
        return
    try:
        proxy = parse_url(url)
    except ValueError as error:
        raise _invalid_proxy("its host or port is invalid") from error

    # Go always lets a SOCKS proxy resolve hostnames. urllib3 does so only if the scheme is socks5h,
    # so rewrite socks5 to socks5h.
    if proxy.scheme in {"socks5", "socks5h"}:
        configuration.proxy = proxy._replace(scheme="socks5h", port=proxy.port or _SOCKS_PORT).url
        return

    if proxy.scheme not in {"http", "https"}:
        raise _invalid_proxy(f"{proxy.scheme} is not supported")
    configuration.proxy = url
    if proxy.auth:
        # ``make_headers`` will encode user:password as Latin-1. Decode the URL's %XX escapes as
        # Latin-1 too, so that the proxy receives the original bytes.
        userinfo = unquote(proxy.auth, "latin-1")
        configuration.proxy_headers = make_headers(proxy_basic_auth=userinfo)


def _proxy_from_environment(server: str) -> str:
    """Return the proxy URL to use for the URL ``server``, or "" to connect directly."""
    parts = urlsplit(server)
    if parts.port is None:  # add the default port, so that NO_PROXY=host:443 matches
        port = 443 if parts.scheme == "https" else 80
        server = f"{parts.scheme}://{parts.netloc}:{port}"
    proxy = _getenv_either_case(f"{parts.scheme}_proxy")
    no_proxy = _getenv_either_case("no_proxy").replace("*.", ".")
    if not proxy or should_bypass_proxies(server, f"{no_proxy},{_LOOPBACK}"):
        return ""
    return proxy if "://" in proxy else f"http://{proxy}"


def _getenv_either_case(name: str) -> str:
    return os.environ.get(name.upper()) or os.environ.get(name, "")


def _invalid_proxy(reason: str) -> SourceError:
    return SourceError(
        f"invalid proxy URL: {reason}. Set HTTPS_PROXY, or proxy-url in the kubeconfig, to"
        " an http, https or socks5 URL such as http://192.0.2.1:3128, or add the API server to"
        " NO_PROXY"
    )
