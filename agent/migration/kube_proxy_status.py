"""Ask the kube-proxy on this node which IP families it has synced.

The answer comes from kube-proxy's metrics. Finding its rules in the kernel wouldn't prove a sync:
rules outlive the process that wrote them, and onenth writes the same iptables chains. ``/healthz``
doesn't help either, because it returns 200 even before the first sync.
"""

from typing import NamedTuple

from prometheus_client.parser import text_string_to_metric_families

from agent.addresses import Family
from agent.migration.kube_proxy_process import KubeProxyMode, MetricsServer
from agent.report.http.local_http import LocalHttpError

#: kube-proxy sets this gauge at the end of each successful sync (pkg/proxy/*/proxier.go).
_LAST_SYNC_METRIC = "kubeproxy_sync_proxy_rules_last_timestamp_seconds"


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
    server = MetricsServer(metrics_port)
    mode = server.proxy_mode()
    metrics = server.get("/metrics")
    if "\nonenth_build_info" in metrics:
        raise LocalHttpError(f"the server at {server.url} is not kube-proxy")
    return KubeProxyStatus(mode, synced_families(metrics))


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
