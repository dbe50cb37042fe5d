"""Detect whether kube-proxy is running on this node, and in which proxy mode."""

from __future__ import annotations

from typing import NamedTuple

from agent.linux.agent_socket import kube_proxy_is_running
from agent.linux.local_http import LocalHttpError, fetch, local_url

_METRICS_ADDRESS = "127.0.0.1:10249"
_TIMEOUT_SECONDS = 1.0
_MAX_MODE_NAME_BYTES = 32


class KubeProxy(NamedTuple):
    """Whether kube-proxy is running, and its mode (such as ``iptables``) if that is known."""

    is_running: bool
    mode: str | None = None


def detect_kube_proxy() -> KubeProxy:
    """Look for kube-proxy, and ask ``/proxyMode`` at its default metrics address for its mode."""
    if not kube_proxy_is_running():
        return KubeProxy(is_running=False)
    try:
        _, body = fetch(local_url(_METRICS_ADDRESS), "/proxyMode", _TIMEOUT_SECONDS)
    except LocalHttpError:
        return KubeProxy(is_running=True)
    mode = body[:_MAX_MODE_NAME_BYTES].decode(errors="replace").strip()
    return KubeProxy(is_running=True, mode=mode)
