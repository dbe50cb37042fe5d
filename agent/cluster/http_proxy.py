"""Chooses a proxy from the environment as Go programs do (golang.org/x/net/http/httpproxy).

kubectl and kube-proxy follow these rules, so that the variables of a node mean the same to onenth.
"""

from __future__ import annotations

import ipaddress
import re
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

if TYPE_CHECKING:
    from collections.abc import Mapping

    Address = ipaddress.IPv4Address | ipaddress.IPv6Address

_PORTS = {"http": 80, "https": 443}
#: ``host:port`` or ``[address]:port``.
_HOST_AND_PORT = re.compile(r"(\[.*\]|[^:]*):([^:\]]*)")


def choose_proxy(url: str, environment: Mapping[str, str]) -> str:
    """Return the URL of the proxy for requests to a URL; empty for a direct connection.

    The variables are ``HTTPS_PROXY``, ``HTTP_PROXY`` and ``NO_PROXY``, also in lower case.
    """
    parts = urlsplit(url)
    proxy = _variable(environment, f"{parts.scheme}_proxy")
    port = parts.port or _PORTS[parts.scheme]
    if not proxy or _is_direct(parts.hostname or "", port, _variable(environment, "no_proxy")):
        return ""
    return proxy if "://" in proxy else f"http://{proxy}"


def _variable(environment: Mapping[str, str], name: str) -> str:
    return environment.get(name.upper()) or environment.get(name, "")


def _is_direct(host: str, port: int, no_proxy: str) -> bool:
    address = _parse_address(host)
    if host == "localhost" or (address is not None and address.is_loopback):
        return True
    entries = (entry.strip().lower() for entry in no_proxy.split(","))
    return any(_matches(entry, host, address, port) for entry in entries if entry)


def _matches(entry: str, host: str, address: Address | None, port: int) -> bool:
    """Return whether an entry of ``NO_PROXY`` is about a host, which may be an address."""
    if entry == "*":
        return True
    if "/" in entry:
        try:
            return address is not None and address in ipaddress.ip_network(entry, strict=False)
        except ValueError:
            return False
    split = _HOST_AND_PORT.fullmatch(entry)
    name, wanted_port = (split[1].strip("[]"), split[2]) if split else (entry, "")
    if not name or wanted_port not in {"", str(port)}:
        return False
    wanted = _parse_address(name)
    if wanted is not None or address is not None:
        return wanted == address
    # "example.com" is about this name and all below it, ".example.com" only about those below.
    name = name.removeprefix("*") if name.startswith("*.") else name
    return host == name or host.endswith(name if name.startswith(".") else f".{name}")


def _parse_address(text: str) -> Address | None:
    try:
        address = ipaddress.ip_address(text)
    except ValueError:
        return None
    return getattr(address, "ipv4_mapped", None) or address
