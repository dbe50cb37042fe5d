"""The tables of onenth and kube-proxy, and the names in kube-proxy's table."""

from __future__ import annotations

import re

from agent.modes.nftables.rules import chains
from agent.state.model import Proxy

#: The proxy that writes each table.
PROXIES = {chains.TABLE: Proxy.ONENTH, chains.KUBE_PROXY_TABLE: Proxy.KUBE_PROXY}
#: kube-proxy's maps that translate destinations (pkg/proxy/nftables/proxier.go).
KUBE_PROXY_MAPS = ("service-ips", "service-nodeports")
#: A chain of kube-proxy, such as ``service-ULMVA6XW-shop/web/tcp/http``.
_CHAIN = re.compile(r"(?:service|local|external)-[A-Z0-9]{8}-(.+)/(?:tcp|udp|sctp)/(.*)")


def service_of_chain(chain: str) -> str:
    """Return the Service port in the name of a chain of kube-proxy; empty for another chain."""
    match = _CHAIN.fullmatch(chain)
    return f"{match[1]}:{match[2]}".removesuffix(":") if match else ""
