"""Leave a node alone for as long as kube-proxy serves it.

onenth's nftables tables take precedence over kube-proxy's rules, and outlive the agent. If an agent
that was installed alongside kube-proxy wrote them, uninstalling it would leave the node sending
traffic to pods that no longer exist. That mistake is easy to make where kube-proxy has no pod, as
on k3s.

A migration doesn't wait here, because the scheduler starts the agent only after kube-proxy's pod is
gone (``deploy/kube-proxy-patch.yaml``).
"""

import contextlib
import time
from collections.abc import Callable

from agent import logs
from agent.addresses import Family, split_endpoint
from agent.linux.nftables_netlink import has_table
from agent.migration.kube_proxy_process import DEFAULT_METRICS_PORT, MetricsServer
from agent.proxy.config.settings import Config
from agent.proxy.state.model import FAILOVER_TABLE, NFTABLES_MODE_TABLE
from agent.report.http.local_http import LocalHttpError
from agent.report.status.agent_socket import agent_is_running

#: How long kube-proxy must stay away, so that a restart isn't mistaken for its removal.
_ABSENCE_SECONDS = 60.0
_POLL_INTERVAL_SECONDS = 1.0
#: The tables that go stale without an agent. The others don't show that an agent has served the
#: node: ``onenth-loopback`` survives a cleanup, and probes create ``onenth-trace`` on any node.
_AGENT_TABLES = (NFTABLES_MODE_TABLE, FAILOVER_TABLE)


def belongs_to_kube_proxy(config: Config) -> bool:
    """Return whether kube-proxy is running on a node that has none of the agent's nftables tables.

    If one of these exists, the agent has to keep it up to date even alongside kube-proxy.

    Raises:
        KernelError: kube-proxy is running, and the tables can't be looked up.
    """
    return _kube_proxy_responds(config) and not any(
        has_table(family, table) for family in Family for table in _AGENT_TABLES
    )


def wait_for_kube_proxy_to_leave(
    config: Config, is_stopping: Callable[[], bool], absence: float = _ABSENCE_SECONDS
) -> bool:
    """If ``belongs_to_kube_proxy``, wait until kube-proxy has been gone for ``absence`` seconds.

    Returns False if the wait was cut short because ``is_stopping`` returned True.
    """
    if not belongs_to_kube_proxy(config):
        return True

    log = logs.get()
    log.warning(
        "kube-proxy is running, waiting for it to stop",
        effect=f"no rules are written or ports opened until it has been gone for {absence:g} s",
        remedy="follow docs/migrate.md, or uninstall onenth",
    )
    last_seen = time.monotonic()
    while time.monotonic() - last_seen < absence:
        time.sleep(_POLL_INTERVAL_SECONDS)
        if is_stopping():
            return False
        if _kube_proxy_responds(config):
            last_seen = time.monotonic()
    log.info("kube-proxy is gone, taking over the node")
    return True


def _kube_proxy_responds(config: Config) -> bool:
    """Return whether kube-proxy answers ``/proxyMode`` on its default metrics port or on ours.

    Our port may be kube-proxy's too, because the agent usually reuses its configuration file.
    """
    if agent_is_running():  # another agent would answer just like kube-proxy
        return False

    ports = {DEFAULT_METRICS_PORT}
    if config.metrics_bind_address:
        ports.add(split_endpoint(config.metrics_bind_address)[1])
    for port in ports:
        with contextlib.suppress(LocalHttpError):
            MetricsServer(port).proxy_mode()
            return True
    return False
