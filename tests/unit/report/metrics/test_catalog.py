"""Test the agent's Prometheus metrics, including their compatibility with kube-proxy's."""

import weakref

import pytest
import structlog.testing
from prometheus_client.exposition import generate_latest

from agent.addresses import Family
from agent.errors import RestoreError, RestoreErrorKind
from agent.nftables.mode import NftablesMode
from agent.proxy.cluster.api_errors import StatusError, UnreachableError
from agent.proxy.cluster.objects import Kind
from agent.proxy.cluster.source import WatchEndReason
from agent.report.metrics.catalog import Metrics
from agent.report.metrics.watches import WatchMetrics

V4, V6 = Family.V4, Family.V6

#: Type and labels of each metric shared with kube-proxy 1.36 (pkg/proxy/metrics/metrics.go).
KUBE_PROXY_METRICS = {
    "kubeproxy_sync_proxy_rules_duration_seconds": ("histogram", {"ip_family"}),
    "kubeproxy_sync_full_proxy_rules_duration_seconds": ("histogram", {"ip_family"}),
    "kubeproxy_sync_partial_proxy_rules_duration_seconds": ("histogram", {"ip_family"}),
    "kubeproxy_sync_proxy_rules_last_timestamp_seconds": ("gauge", {"ip_family"}),
    "kubeproxy_sync_proxy_rules_last_queued_timestamp_seconds": ("gauge", {"ip_family"}),
    "kubeproxy_network_programming_duration_seconds": ("histogram", {"ip_family"}),
    "kubeproxy_sync_proxy_rules_endpoint_changes_pending": ("gauge", set()),
    "kubeproxy_sync_proxy_rules_endpoint_changes_total": ("counter", set()),
    "kubeproxy_sync_proxy_rules_service_changes_pending": ("gauge", set()),
    "kubeproxy_sync_proxy_rules_service_changes_total": ("counter", set()),
    "kubeproxy_sync_proxy_rules_iptables_restore_failures_total": ("counter", {"ip_family"}),
    "kubeproxy_sync_proxy_rules_iptables_partial_restore_failures_total": (
        "counter",
        {"ip_family"},
    ),
    "kubeproxy_sync_proxy_rules_nftables_sync_failures_total": ("counter", {"ip_family"}),
    "kubeproxy_sync_proxy_rules_nftables_cleanup_failures_total": ("counter", {"ip_family"}),
    "kubeproxy_sync_proxy_rules_iptables_total": ("gauge", {"table", "ip_family"}),
    "kubeproxy_sync_proxy_rules_iptables_last": ("gauge", {"table", "ip_family"}),
    "kubeproxy_sync_proxy_rules_no_local_endpoints_total": (
        "gauge",
        {"traffic_policy", "ip_family"},
    ),
    "kubeproxy_proxy_healthz_total": ("counter", {"code"}),
    "kubeproxy_proxy_livez_total": ("counter", {"code"}),
    "kubeproxy_iptables_ct_state_invalid_dropped_packets_total": ("counter", set()),
    "kubeproxy_iptables_localhost_nodeports_accepted_packets_total": ("counter", set()),
    "kubeproxy_conntrack_reconciler_sync_duration_seconds": ("histogram", {"ip_family"}),
    "kubeproxy_conntrack_reconciler_deleted_entries_total": ("counter", {"ip_family"}),
    "rest_client_requests_total": ("counter", {"code", "method", "host"}),
    "rest_client_request_duration_seconds": ("histogram", {"verb", "host"}),
}


@pytest.fixture(name="metrics")
def _metrics() -> Metrics:
    return Metrics([V4, V6])


def value(metrics: Metrics, name: str, **labels: str) -> float | None:
    """Collect the metrics, and return the value of one series, or None if it is absent."""
    return metrics.registry.get_sample_value(name, labels)


def test_inherited_metrics_match_kube_proxy_in_name_type_and_labels() -> None:
    described = {
        metric.name: (metric.type, set(metric.labels))
        for metric in Metrics([]).declarations
        if metric.name.startswith(("kubeproxy_", "rest_client_"))
    }
    assert described == KUBE_PROXY_METRICS


def test_metrics_follow_the_naming_and_help_conventions() -> None:
    names = [metric.name for metric in Metrics([]).declarations]
    assert len(names) == len(set(names))
    for metric in Metrics([]).declarations:
        assert metric.name in KUBE_PROXY_METRICS or metric.name.startswith("onenth_")
        assert metric.help.endswith(".")
        assert metric.name.endswith("_total") or metric.type != "counter"


def test_histogram_buckets_match_kube_proxy(metrics: Metrics) -> None:
    """Sync buckets double from 1 ms to 16 s. Network programming buckets span 0 to 5 min."""
    text = generate_latest(metrics.registry).decode()
    sync = [
        line.split('le="')[1].split('"')[0]
        for line in text.splitlines()
        if line.startswith('kubeproxy_sync_proxy_rules_duration_seconds_bucket{ip_family="IPv4"')
    ]
    assert sync[:3] == ["0.001", "0.002", "0.004"]
    assert sync[-2:] == ["16.384", "+Inf"]
    assert len(sync) == 16
    programming = [
        line.split('le="')[1].split('"')[0]
        for line in text.splitlines()
        if line.startswith('kubeproxy_network_programming_duration_seconds_bucket{ip_family="IPv4"')
    ]
    assert len(programming) == 3 + 59 + 12 + 7 + 1
    assert programming[:5] == ["0", "0.25", "0.5", "1", "2"]
    assert programming[-2:] == ["300", "+Inf"]


@pytest.mark.parametrize(("kind", "failures"), [("broken", 1), ("too large", 0)])
def test_failures_are_counted_only_in_the_metric_of_the_active_proxy_mode(
    kind: str, failures: int
) -> None:
    """In nftables mode, a failed transaction counts as an nftables failure, not an iptables one.

    A transaction that was merely too large isn't counted, because the agent goes on to write the
    rules in smaller ones.
    """
    metrics = Metrics([V4], NftablesMode.failure_metrics)
    with pytest.raises(RestoreError), metrics.measure_transaction(V4, ""):
        raise RestoreError("refused", RestoreErrorKind(kind))

    prefix = "kubeproxy_sync_proxy_rules"
    assert value(metrics, f"{prefix}_nftables_sync_failures_total", ip_family="IPv4") == failures
    assert value(metrics, f"{prefix}_iptables_restore_failures_total", ip_family="IPv4") is None


def test_known_series_start_at_zero() -> None:
    """Without an initial zero, an alert on ``increase()`` would miss the first event.

    An IP family that the agent doesn't serve gets no series at all.
    """
    metrics = Metrics([V4])
    for name, labels in [
        ("kubeproxy_sync_proxy_rules_iptables_restore_failures_total", {"ip_family": "IPv4"}),
        ("onenth_audit_rounds_total", {"ip_family": "IPv4", "result": "failed"}),
        ("onenth_source_watch_ends_total", {"kind": "Node", "reason": "expired"}),
        ("onenth_health_check_port_failures_total", {}),
    ]:
        assert value(metrics, name, **labels) == 0, name
    assert b"IPv6" not in generate_latest(metrics.registry)


def test_last_contact_metric_counts_seconds_since_the_last_contact(metrics: Metrics) -> None:
    """A resource kind has no series until the agent first hears from the API server about it."""
    now = [50.0]
    source = WatchMetrics(metrics, lambda: now[0])
    age = "onenth_source_last_contact_seconds"
    assert value(metrics, age, kind="Service") is None
    source.contact(Kind.SERVICE)
    now[0] = 57.0
    assert value(metrics, age, kind="Service") == 7.0
    source.contact(Kind.SERVICE)
    assert value(metrics, age, kind="Service") == 0.0


def test_rejected_credentials_metric_counts_seconds_since_the_first_denial(
    metrics: Metrics,
) -> None:
    """The timer starts at the first 401 or 403 response, and later ones don't restart it.

    An unreachable API server doesn't start the timer. The metric returns to 0 once a watch of the
    denied resource kind has been open for a second.
    """
    now = [50.0]
    source = WatchMetrics(metrics, lambda: now[0])
    ages = []
    for error in (UnreachableError("refused"), StatusError(403, ""), StatusError(401, ""), None):
        now[0] += 10
        if error is None:
            source.watch_started(Kind.SLICE)
        else:
            source.retrying(Kind.SLICE, error)
        source.contact(Kind.SERVICE)
        now[0] += 1
        ages.append(value(metrics, "onenth_api_credentials_rejected_seconds"))

    assert ages == [0, 1, 12, 0]


def test_failure_metric_grows_until_a_watch_stays_open(metrics: Metrics) -> None:
    """The metric is the number of seconds for which API requests have been failing.

    It drops to 0 once a watch has stayed open for 1 s; a successful list isn't enough. Failures
    less than a minute apart count as one outage, so after a brief recovery the metric resumes
    counting from the first failure.
    """
    now = [50.0]
    source = WatchMetrics(metrics, lambda: now[0])
    ages = []
    for watch_seconds in (0.5, 0.5, 1.0, 0.5, 60.0, 0.5):
        source.retrying(Kind.SERVICE, UnreachableError("broken"))
        now[0] += 10
        source.contact(Kind.SERVICE)
        source.watch_started(Kind.SERVICE)
        now[0] += watch_seconds
        ages.append(value(metrics, "onenth_source_failure_seconds", kind="Service"))
        source.watch_ended(Kind.SERVICE, WatchEndReason.BROKEN)

    assert ages == [10.5, 21, 0, 42.5, 0, 10.5]


def test_the_error_of_a_failed_list_is_not_retained(metrics: Metrics) -> None:
    """Its traceback refers to all the objects that were decoded before the connection broke."""
    source = WatchMetrics(metrics)
    error = UnreachableError("broken")
    source.retrying(Kind.SERVICE, error)
    reference = weakref.ref(error)
    del error

    assert reference() is None


def test_kernel_counters_are_read_on_every_scrape(metrics: Metrics) -> None:
    """If the kernel has no such counter, reading it returns None and the series is omitted."""
    name = "kubeproxy_iptables_ct_state_invalid_dropped_packets_total"
    assert value(metrics, name) is None
    packets: list[float | None] = [3]
    metrics.invalid_packets.read_from(lambda: packets[0])
    assert value(metrics, name) == 3
    packets[0] = 8
    assert value(metrics, name) == 8
    packets[0] = None
    assert value(metrics, name) is None


def test_an_unreadable_metric_is_logged_and_does_not_fail_the_scrape(metrics: Metrics) -> None:

    def fail() -> float:
        raise OSError(1, "netlink")

    broken = "kubeproxy_iptables_localhost_nodeports_accepted_packets_total"
    metrics.localhost_packets.read_from(fail)
    metrics.tcp_be_liberal.read_from(lambda: 1)
    with structlog.testing.capture_logs() as logged:
        assert value(metrics, "onenth_conntrack_tcp_be_liberal") == 1
    assert [line["metric"] for line in logged] == [broken]


def test_each_metrics_object_has_its_own_registry() -> None:
    """Tests run several agents in one process, and their metrics must not mix."""
    first, second = Metrics([V4]), Metrics([V4])
    first.services.set(1)
    assert value(second, "onenth_services") == 0


def test_process_metrics_are_exported_without_creation_times(metrics: Metrics) -> None:
    """prometheus-client adds ``_created`` series by default, but kube-proxy has none."""
    text = generate_latest(metrics.registry).decode()
    for name in ("process_resident_memory_bytes", "process_open_fds", "python_info"):
        assert f"\n{name}" in text
    assert "_created" not in text
