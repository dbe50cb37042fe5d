"""The functions through which the node checks read the live kernel's settings and routes."""

from __future__ import annotations

from pathlib import Path

from agent.kernel.interface_addresses import pod_networks, port_without_hairpin
from agent.kernel.route_table import list_routes
from agent.kernel.routes import egress_interfaces, is_source_accepted
from agent.kernel.sysctl import read_int
from agent.node.kernel_settings import AFFINITY_LIMIT_PATH, KernelQueries

_XT_RECENT_DIR = Path("/proc/thread-self/net/xt_recent")


def full_affinity_lists() -> set[str]:
    """Return the names of the ``xt_recent`` lists that have reached their size limit.

    For session affinity, iptables mode keeps one such list of client IPs per endpoint. Returns an
    empty set if the module isn't loaded or the lists can't be read.
    """
    limit = read_int(AFFINITY_LIMIT_PATH)
    if limit is None:
        return set()
    try:
        lists = list(_XT_RECENT_DIR.iterdir())
        return {path.name for path in lists if path.read_bytes().count(b"\n") >= limit}
    except OSError:  # there are no lists, or one was deleted while we were reading
        return set()


LIVE_KERNEL = KernelQueries(
    setting=read_int,
    routes=egress_interfaces,
    is_source_accepted=is_source_accepted,
    pod_networks=pod_networks,
    port_without_hairpin=port_without_hairpin,
    full_affinity_lists=full_affinity_lists,
    route_table=list_routes,
)
