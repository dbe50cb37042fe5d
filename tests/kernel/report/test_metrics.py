"""Test the metrics that a running agent exports to Prometheus."""

import time

import pytest

from tests.support import objects
from tests.support.netns.running import BACKENDS, NFTABLES, Host, RunningAgent
from tests.support.objects import OTHER_NODE, endpoint, endpoint_slice, port, service
from tests.support.wait import until

CLUSTER_IP, POD, REMOTE = "10.96.0.1", "10.0.0.1", "10.0.1.1"

#: Metric names inherited from kube-proxy, which existing dashboards and alerts depend on.
KUBE_PROXY_METRICS = {
    "kubeproxy_sync_proxy_rules_duration_seconds_bucket",
    "kubeproxy_sync_full_proxy_rules_duration_seconds_count",
    "kubeproxy_sync_partial_proxy_rules_duration_seconds_count",
    "kubeproxy_sync_proxy_rules_last_timestamp_seconds",
    "kubeproxy_sync_proxy_rules_last_queued_timestamp_seconds",
    "kubeproxy_network_programming_duration_seconds_count",
    "kubeproxy_sync_proxy_rules_endpoint_changes_pending",
    "kubeproxy_sync_proxy_rules_endpoint_changes_total",
    "kubeproxy_sync_proxy_rules_service_changes_pending",
    "kubeproxy_sync_proxy_rules_service_changes_total",
    "kubeproxy_sync_proxy_rules_iptables_restore_failures_total",
    "kubeproxy_sync_proxy_rules_iptables_partial_restore_failures_total",
    "kubeproxy_sync_proxy_rules_iptables_total",
    "kubeproxy_sync_proxy_rules_iptables_last",
    "kubeproxy_sync_proxy_rules_no_local_endpoints_total",
    "kubeproxy_proxy_healthz_total",
    "kubeproxy_proxy_livez_total",
    "kubeproxy_iptables_ct_state_invalid_dropped_packets_total",
    "kubeproxy_iptables_localhost_nodeports_accepted_packets_total",
    "kubeproxy_conntrack_reconciler_sync_duration_seconds_count",
    "process_resident_memory_bytes",
}


def proxy_rule_count(agent: RunningAgent, table: str, family: str) -> int:
    """Count the rules that the kernel has in a table's ``KUBE-*`` chains."""
    chains = agent.tables(family)[table]
    return sum(len(rules) for chain, rules in chains.items() if chain.startswith("KUBE-"))


@pytest.mark.usefixtures("counters")
@pytest.mark.parametrize("backend", BACKENDS)
def test_metrics_have_kube_proxy_names_and_match_the_kernel(host: Host, backend: str) -> None:
    host.api.put(
        service("a", CLUSTER_IP, "fd00:96::1", type="NodePort", ports=[port(node_port=30001)]),
        endpoint_slice("a", endpoint(POD), endpoint("10.0.0.2"), suffix="4"),
        endpoint_slice("a", endpoint("fd00::1"), suffix="6"),
        service(
            "away", "10.96.0.2", type="NodePort", ports=[port(node_port=30002)],
            externalTrafficPolicy="Local",
        ),
        endpoint_slice("away", endpoint(REMOTE, OTHER_NODE)),
        service("empty", "10.96.0.3"),
    )  # fmt: skip
    agent = host.agent(backend=backend).start()
    agent.get("/healthz")
    agent.get("/livez")
    metrics = agent.metrics()
    total = "kubeproxy_sync_proxy_rules_iptables_total"
    rule_counts = {
        (table, family): agent.metric(total, table=table, ip_family=family)
        for table in ("nat", "filter")
        for family in objects.FAMILIES
    }

    assert {name for name, _ in metrics} >= KUBE_PROXY_METRICS
    assert rule_counts == {where: proxy_rule_count(agent, *where) for where in rule_counts}
    assert agent.metric(
        "kubeproxy_sync_proxy_rules_no_local_endpoints_total",
        traffic_policy="external", ip_family="IPv4",
    ) == 1  # fmt: skip
    assert agent.metric("kubeproxy_proxy_healthz_total", code="200") == 1
    assert agent.metric("onenth_services") == 3
    assert agent.metric("onenth_endpoints") == 4
    version = agent.logged("iptables")[0]["version"]
    assert agent.metric("onenth_iptables_backend_info", backend=backend, version=version) == 1


@pytest.mark.parametrize(("backend", "listed"), [("nft", True), (NFTABLES, False)])
def test_programming_latency_is_measured_from_the_change(
    host: Host, backend: str, *, listed: bool
) -> None:
    """Latency runs from the EndpointSlice's trigger time annotation until the rules are applied.

    A change yields exactly one sample, whether it arrives through the watch or through a relist.
    """
    host.api.put(service("a", CLUSTER_IP), endpoint_slice("a", endpoint(POD)))
    agent = host.agent(backend=backend).start()
    changed = endpoint_slice("a", endpoint("10.0.0.2"))
    started = time.monotonic()
    moment = host.namespace.run(["date", "-u", "+%Y-%m-%dT%H:%M:%S.%NZ"]).stdout.strip()
    key = "endpoints.kubernetes.io/last-change-trigger-time"
    changed["metadata"]["annotations"] = {key: moment}
    with host.api.store.condition:  # holding this lock keeps the watch from sending events
        host.api.put(changed)
        if listed:
            host.api.compact()
            host.api.cut()
    name = "kubeproxy_network_programming_duration_seconds"
    until(lambda: agent.metric(f"{name}_count", ip_family="IPv4") == 1)

    seconds = agent.metric(f"{name}_sum", ip_family="IPv4")
    assert seconds is not None
    assert 0 < seconds < time.monotonic() - started
    assert agent.logged("synced")[-1]["latency"] == pytest.approx(seconds, abs=0.01)


@pytest.mark.parametrize("backend", ["nft", NFTABLES])
def test_sync_durations_match_the_log(host: Host, backend: str) -> None:
    host.api.put(service("a", CLUSTER_IP), endpoint_slice("a", endpoint(POD)))
    agent = host.agent(backend=backend).start()
    host.api.put(endpoint_slice("a", endpoint("10.0.0.2")))
    agent.wait_logged("synced", full=False)
    name = "kubeproxy_sync_proxy_rules_duration_seconds"
    until(lambda: agent.metric(f"{name}_count", ip_family="IPv4") == 2, what=agent.recent_log)

    logged = sum(line["seconds"] for line in agent.logged("synced", family="IPv4"))
    assert agent.metric(f"{name}_sum", ip_family="IPv4") == pytest.approx(logged, abs=0.01)
