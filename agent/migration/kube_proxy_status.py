"""Ask the kube-proxy on this node which IP families it has synced.

The answer comes from kube-proxy's metrics. Finding its rules in the kernel wouldn't prove a sync:
rules outlive the process that wrote them, and onenth writes the same iptables chains. ``/healthz``
doesn't help either, because it returns 200 even before the first sync.
"""

from __future__ import annotations

import enum
from http import HTTPStatus
from typing import NamedTuple

from prometheus_client.parser import text_string_to_metric_families

from agent.addresses import Family, bracketed
from agent.linux.listeners import list_listeners
from agent.linux.local_http import LocalHttpError, fetch, is_trusted, local_url

DEFAULT_METRICS_PORT = 10249
#: kube-proxy sets this gauge at the end of each successful sync (pkg/proxy/*/proxier.go).
_LAST_SYNC_METRIC = "kubeproxy_sync_proxy_rules_last_timestamp_seconds"
_TIMEOUT_SECONDS = 10.0


class KubeProxyMode(enum.StrEnum):
    """kube-proxy's modes on Linux, as reported by ``/proxyMode``."""

    IPTABLES = enum.auto()
    NFTABLES = enum.auto()
    IPVS = enum.auto()


class KubeProxyStatus(NamedTuple):
    """What a running kube-proxy reports about itself.

    Attributes:
        synced: The IP families that this process has synced at least once. Older versions have
            a single gauge without an ``ip_family`` label, which counts for both families.
    """

    mode: KubeProxyMode
    synced: frozenset[Family]


def read_kube_proxy_status(metrics_port: int) -> KubeProxyStatus:
    """Query kube-proxy's metrics server, on whichever local IP it is bound to.

    Raises:
        LocalHttpError: Nothing is listening, a request failed, or the server isn't kube-proxy.
    """
    mode = read_kube_proxy_mode(metrics_port)
    url = _server_url(metrics_port)
    metrics = _get(url, "/metrics")
    if "\nonenth_build_info" in metrics:
        raise LocalHttpError(f"the server at {url} is not kube-proxy")
    return KubeProxyStatus(mode, synced_families(metrics))


def read_kube_proxy_mode(metrics_port: int) -> KubeProxyMode:
    """Like ``read_kube_proxy_status``, but only ask ``/proxyMode``, which the agent serves too."""
    url = _server_url(metrics_port)
    mode = _get(url, "/proxyMode").strip()
    if mode not in set(KubeProxyMode):
        raise LocalHttpError(f"the server at {url} is not kube-proxy")
    return KubeProxyMode(mode)


def _server_url(metrics_port: int) -> str:
    listeners = [sock for sock in list_listeners("tcp") if sock.port == metrics_port]
    if not listeners:
        raise LocalHttpError(f"nothing is listening on kube-proxy's metrics port {metrics_port}")

    # A metrics proxy such as kube-rbac-proxy may use the same port on another IP, so prefer a
    # trusted listener, and then one on loopback.
    ip = max(listeners, key=lambda sock: (is_trusted(sock.uid), sock.ip.is_loopback)).ip
    # Use 127.0.0.1 even for a listener on ``::``. Go binds 0.0.0.0 as a dual-stack socket, which
    # shows up as ``::``. Such a socket accepts IPv4, whereas ::1 may not exist on this node.
    host = "127.0.0.1" if ip.is_unspecified else bracketed(str(ip))
    return local_url(f"{host}:{metrics_port}")


def synced_families(metrics: str) -> frozenset[Family]:
    """Return the IP families with a nonzero last sync time, given kube-proxy's ``/metrics``."""
    lines = (line for line in metrics.splitlines() if line.startswith(_LAST_SYNC_METRIC))
    labels = {
        sample.labels.get("ip_family")
        for metric in text_string_to_metric_families("\n".join(lines))
        for sample in metric.samples
        if sample.value > 0
    }
    return frozenset(family for family in Family if family.value in labels or None in labels)


def _get(url: str, path: str) -> str:
    try:
        status, body = fetch(url, path, _TIMEOUT_SECONDS)
    except LocalHttpError as error:
        raise LocalHttpError(f"GET {url}{path} failed: {error.__cause__}") from error
    if status != HTTPStatus.OK:
        raise LocalHttpError(f"GET {url}{path} returned status {status}")
    return body.decode(errors="replace")
