"""Hand a node back to kube-proxy (``onenth cleanup --keep-kube-proxy``).

kube-proxy doesn't know about onenth's nftables tables. These take precedence over kube-proxy's
rules, and go stale once the agent has stopped. They must therefore be deleted as soon as kube-proxy
has synced, but no earlier, because until then they are all that keeps Services working.

The public functions raise HostError without CAP_NET_ADMIN. Without CAP_NET_RAW, they can't read
iptables-legacy, and leave it alone.
"""

import functools
import itertools
import time
from collections.abc import Callable, Sequence

from prometheus_client.parser import text_string_to_metric_families

from agent.addresses import Family
from agent.errors import HostError, KernelError, PrivilegeError
from agent.linux import conntrack, sysctl
from agent.linux.subprocess_runner import SubprocessRunner
from agent.migration.cleanup import find_kept_guard, merge_results
from agent.migration.kube_proxy_process import KubeProxyMode, MetricsServer
from agent.migration.leftovers import list_own_table
from agent.modes import installed_rules
from agent.proxy.installed_rules import InstalledRules
from agent.proxy.state.model import FAILOVER_TABLE, TRACE_TABLE, Proxy
from agent.proxy.sync.takeover import CleanupResult, LeftoverList
from agent.report.http.local_http import LocalHttpError
from agent.report.status.agent_socket import agent_is_running
from agent.text import pluralize

_POLL_INTERVAL_SECONDS = 0.5
#: kube-proxy sets this gauge at the end of each successful sync (pkg/proxy/*/proxier.go).
_LAST_SYNC_METRIC = "kubeproxy_sync_proxy_rules_last_timestamp_seconds"


class KubeProxyNotReadyError(Exception):
    """kube-proxy hasn't taken over the node. The message gives the reason."""


def wait_for_kube_proxy(metrics_port: int, timeout: float, report: Callable[[str], None]) -> str:
    """Wait until the agent has stopped and a running kube-proxy has synced, and return its mode.

    Args:
        metrics_port: The port of kube-proxy's ``metricsBindAddress``.
        timeout: In seconds. With 0, check only once.
        report: Called with the reason for waiting whenever that reason changes.

    Raises:
        KubeProxyNotReadyError: The timeout expired.
    """
    deadline = time.monotonic() + timeout
    reason = ""
    while True:
        try:
            return _require_kube_proxy(metrics_port)
        except HostError:
            raise
        except (KubeProxyNotReadyError, LocalHttpError, KernelError) as error:
            if time.monotonic() >= deadline:
                raise KubeProxyNotReadyError(str(error)) from error
            if str(error) != reason:
                reason = str(error)
                report(reason)
        time.sleep(_POLL_INTERVAL_SECONDS)


def _require_kube_proxy(metrics_port: int) -> str:
    """Return kube-proxy's mode if it has taken over every IP family that has Services.

    Otherwise, raise KubeProxyNotReadyError.
    """
    if agent_is_running():
        raise KubeProxyNotReadyError("the onenth agent is still running")

    # Only kube-proxy's metrics prove a sync. Rules outlive the process that wrote them, and onenth
    # writes the same iptables chains. ``/healthz`` returns 200 even before the first sync.
    server = MetricsServer(metrics_port)
    mode = server.proxy_mode()
    metrics = server.get("/metrics")
    if "\nonenth_build_info" in metrics:
        raise KubeProxyNotReadyError(f"the server at {server.url} is not kube-proxy")
    if not (synced := synced_families(metrics)):
        raise KubeProxyNotReadyError("kube-proxy has not finished its first sync")

    # Check that kube-proxy's rules are really in the kernel, because the agent may have deleted
    # them before it stopped. If kube-proxy is in iptables or IPVS mode, settle for rules that
    # either proxy could have written (Proxy.EITHER), since both use a KUBE-SERVICES chain.
    expected_owner = Proxy.KUBE_PROXY if mode == KubeProxyMode.NFTABLES else Proxy.EITHER
    modes = installed_rules(SubprocessRunner())
    for family in Family:
        owners = {owner for rules in modes for owner in _rule_owners(rules, family)}
        if family in synced and expected_owner in owners:
            continue
        # kube-proxy skips IPv6 on a node that has it turned off, even in a dual-stack cluster.
        if family is Family.V6 and sysctl.read_int("net/ipv6/conf/all/disable_ipv6"):
            continue
        # Only wait for a family that has Services. In a single-stack cluster, kube-proxy may never
        # sync the unused family.
        if owners and any(rules.installed_services(family).destinations for rules in modes):
            raise KubeProxyNotReadyError(f"kube-proxy has not written its {family.value} rules")
    return mode


def synced_families(metrics: str) -> frozenset[Family]:
    """Return the IP families with a nonzero last sync time, given kube-proxy's ``/metrics``.

    Older versions have a single gauge without an ``ip_family`` label, which counts for both.
    """
    lines = (line for line in metrics.splitlines() if line.startswith(_LAST_SYNC_METRIC))
    labels = {
        sample.labels.get("ip_family")
        for metric in text_string_to_metric_families("\n".join(lines))
        for sample in metric.samples
        if sample.value > 0
    }
    return frozenset(family for family in Family if family.value in labels or None in labels)


def _rule_owners(rules: InstalledRules, family: Family) -> set[Proxy]:
    """Return the proxies that have rules in a mode, assuming that unreadable iptables rules exist.

    An agent that couldn't read iptables-legacy can't have deleted kube-proxy's rules there either,
    so kube-proxy's metrics are proof enough.
    """
    try:
        return rules.proxies([family])
    except PrivilegeError:
        if rules.mode != KubeProxyMode.IPTABLES:
            raise
        return {Proxy.EITHER}


def remove_onenth_rules(kube_proxy_mode: str | None, *, dry_run: bool) -> list[CleanupResult]:
    """Remove onenth's rules, keep kube-proxy's, and return what was removed.

    Args:
        kube_proxy_mode: The result of ``wait_for_kube_proxy``. With None, the mode is unknown, and
            only onenth's nftables tables are removed.
        dry_run: Change nothing.
    """
    modes = installed_rules(SubprocessRunner())
    # Both proxies use the same iptables chains (Proxy.EITHER). Remove them only if kube-proxy is in
    # nftables mode, because kube-proxy needs these chains in iptables and IPVS modes.
    uses_nftables = kube_proxy_mode == KubeProxyMode.NFTABLES
    owners = {Proxy.ONENTH, Proxy.EITHER} if uses_nftables else {Proxy.ONENTH}
    results = []
    for family in Family:
        lists = [
            LeftoverList(functools.partial(rules.leftovers, family, owners)) for rules in modes
        ]
        lists.append(list_own_table(family, FAILOVER_TABLE))
        lists.append(list_own_table(family, TRACE_TABLE))
        results += [leftovers.clean(family.value, dry_run=dry_run) for leftovers in lists]
    results.append(find_kept_guard(dry_run=dry_run))

    # Delete stale UDP conntrack entries last. Finding them means reading the rules, which can be
    # slow on large nodes and would delay the removals above.
    same_mode = next((rules for rules in modes if rules.mode == kube_proxy_mode), None)
    if same_mode and not dry_run and any(result.items for result in results):
        results += _delete_stale_udp_flows(same_mode)
    if kube_proxy_mode in {KubeProxyMode.IPTABLES, KubeProxyMode.IPVS}:
        results += [_check_single_backend(family, modes) for family in Family]
    return merge_results(results)


def _check_single_backend(family: Family, modes: Sequence[InstalledRules]) -> CleanupResult:
    """Report a problem if both iptables backends (legacy and nft) have Service rules.

    This happens if kube-proxy chose a different backend than onenth, and so didn't overwrite
    onenth's chains. We leave the fix to the user: there is no telling whose rules are whose, and
    removing the wrong ones would break every Service.
    """
    rule_sets = [item for rules in modes for item in rules.leftovers(family, {Proxy.EITHER})]
    if len(rule_sets) <= 1:
        return CleanupResult(family.value)
    problem = (
        "both iptables backends have Service rules, and kube-proxy updates only one. Run"
        " 'onenth cleanup --backend' with the other one, or drain and reboot the node"
    )
    return CleanupResult(family.value, problems=(problem,))


def _delete_stale_udp_flows(rules: InstalledRules) -> list[CleanupResult]:
    """Delete the UDP conntrack entries that still send Service traffic to former endpoints.

    kube-proxy deleted such entries when it synced. But onenth's stale rules were still in place, so
    each client's next packet recreated its entry. An entry never expires as long as the client
    keeps sending.
    """
    try:
        return [_delete_flows_to_unknown_endpoints(rules, family) for family in Family]
    except KernelError as error:
        problem = f"cannot delete stale UDP flows: {error}. Restart kube-proxy to delete them"
        return [CleanupResult("conntrack", problems=(problem,))]


def _delete_flows_to_unknown_endpoints(rules: InstalledRules, family: Family) -> CleanupResult:
    installed = rules.installed_services(family)
    destinations = installed.udp_destinations
    endpoint_ips = installed.endpoint_ips(destinations)

    flows = conntrack.connections(family, destinations=destinations)
    translated = (flow for flow in flows if flow.endpoint != flow.destination)
    stale = (flow for flow in translated if flow.endpoint[0] not in endpoint_ips)
    batches = itertools.batched(stale, conntrack.DELETIONS_PER_BATCH, strict=False)
    deleted = sum(conntrack.delete(family, batch) for batch in batches)
    items = (pluralize(deleted, "stale UDP flow"),) if deleted else ()
    return CleanupResult(family.value, items)
