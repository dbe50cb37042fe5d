"""All metrics of the agent, declared in one table.

Names that kube-proxy 1.36 has (pkg/proxy/metrics/metrics.go) keep its types, labels and buckets, so
that dashboards and alerts for it keep working. The names of all others begin with ``onenth_``.
"""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Literal

import msgspec
from prometheus_client import (
    CollectorRegistry,
    Counter,
    Gauge,
    GCCollector,
    Histogram,
    Metric,
    PlatformCollector,
    ProcessCollector,
    disable_created_metrics,
)
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.registry import Collector

from agent import logs
from agent.cluster.objects import Kind
from agent.cluster.source import ApiError, WatchEnd, WatchObserver
from agent.serve.health import ApiFailure

if TYPE_CHECKING:
    from agent.state.model import Family
    from agent.sync.events import Synced
    from agent.sync.family_syncer import FamilySyncer

Type = Literal["counter", "gauge", "histogram"]
Reader = Callable[[], float | Mapping[tuple[str, ...], float] | None]


class Declaration(msgspec.Struct, frozen=True):
    """Type, name, labels and help text of a metric.

    The series of a label's listed values start at 0. ``read`` marks a metric whose values come from
    a function at each scrape (``Metrics.read``).
    """

    type: Type
    name: str
    labels: dict[str, tuple[str, ...]]
    help: str
    read: bool = False


_FAMILY: dict[str, tuple[str, ...]] = {"ip_family": ("IPv4", "IPv6")}
_KIND = {"kind": tuple(kind.value for kind in Kind)}
_SERVICE: dict[str, tuple[str, ...]] = {"ip_family": (), "service": (), "protocol": ()}
SYNC = "kubeproxy_sync_proxy_rules"

# fmt: off
METRICS = tuple(itertools.starmap(Declaration, (
    # Syncs.
    ("histogram", f"{SYNC}_duration_seconds", _FAMILY,
     "Duration of a sync in seconds."),
    ("histogram", "kubeproxy_sync_full_proxy_rules_duration_seconds", _FAMILY,
     "Duration of a full sync in seconds."),
    ("histogram", "kubeproxy_sync_partial_proxy_rules_duration_seconds", _FAMILY,
     "Duration of a partial sync in seconds."),
    ("gauge", f"{SYNC}_last_timestamp_seconds", _FAMILY,
     "Time of the last successful sync, in seconds since 1970."),
    ("gauge", f"{SYNC}_last_queued_timestamp_seconds", _FAMILY,
     "Time of the last request for a sync, in seconds since 1970."),
    ("histogram", "kubeproxy_network_programming_duration_seconds", _FAMILY,
     "Time in seconds from a change of endpoints in the cluster to its rules in the kernel."),
    ("counter", f"{SYNC}_endpoint_changes_total", {},
     "Total number of changes of EndpointSlices."),
    ("gauge", f"{SYNC}_endpoint_changes_pending", {},
     "Number of changes of EndpointSlices whose rules are not in the kernel yet."),
    ("counter", f"{SYNC}_service_changes_total", {},
     "Total number of changes of Services."),
    ("gauge", f"{SYNC}_service_changes_pending", {},
     "Number of changes of Services whose rules are not in the kernel yet."),
    ("counter", f"{SYNC}_iptables_restore_failures_total", _FAMILY,
     "Total number of failed runs of iptables-restore."),
    ("counter", f"{SYNC}_iptables_partial_restore_failures_total", _FAMILY,
     "Total number of failed partial syncs. A full sync follows each of them."),
    ("gauge", f"{SYNC}_iptables_total", {"table": ()} | _FAMILY,
     "Number of onenth's rules in a table (a gauge, in spite of its name)."),
    ("gauge", f"{SYNC}_iptables_last", {"table": ()} | _FAMILY,
     "Number of rules that the last sync wrote to a table."),
    ("gauge", f"{SYNC}_no_local_endpoints_total",
     {"traffic_policy": ("internal", "external")} | _FAMILY,
     "Number of Service ports with a Local traffic policy and no endpoint on this node (a gauge)."),
    ("counter", "onenth_restore_transactions_total", _FAMILY | {"result": ("accepted", "refused")},
     "Total number of runs of iptables-restore, by result."),
    ("counter", "onenth_restore_bytes_total", _FAMILY,
     "Total size of the input of iptables-restore in bytes."),
    ("histogram", "onenth_restore_duration_seconds", _FAMILY,
     "Duration of one run of iptables-restore in seconds."),
    ("gauge", "onenth_set_aside_services", _FAMILY,
     "Number of quarantined Services, which have no rules because the kernel rejected them."),
    # Audits.
    ("counter", "onenth_audit_rounds_total", _FAMILY | {"result": ("same", "different", "failed")},
     "Total number of audits of the kernel's rules, by result."),
    ("counter", "onenth_audit_differences_total", _FAMILY,
     "Total number of differences that audits found between the kernel's and the expected rules."),
    ("gauge", "onenth_rules_contested", _FAMILY,
     "1 while another program keeps changing onenth's rules, otherwise 0."),
    # Connection tracking.
    ("histogram", "kubeproxy_conntrack_reconciler_sync_duration_seconds", _FAMILY,
     "Duration of a search for stale connection tracking entries in seconds."),
    ("counter", "kubeproxy_conntrack_reconciler_deleted_entries_total", _FAMILY,
     "Total number of deleted stale connection tracking entries."),
    ("counter", "kubeproxy_iptables_ct_state_invalid_dropped_packets_total", {},
     "Total number of packets dropped because connection tracking found them invalid.", True),
    ("counter", "kubeproxy_iptables_localhost_nodeports_accepted_packets_total", {},
     "Total number of packets accepted for node ports on 127.0.0.1.", True),
    ("gauge", "onenth_conntrack_tcp_be_liberal", {},
     "Value of net.netfilter.nf_conntrack_tcp_be_liberal. Invalid packets are dropped if it is 0.",
     True),
    # Servers.
    ("counter", "kubeproxy_proxy_healthz_total", {"code": ()},
     "Total number of responses of /healthz, by status code."),
    ("counter", "kubeproxy_proxy_livez_total", {"code": ()},
     "Total number of responses of /livez, by status code."),
    ("counter", "onenth_readyz_total", {"code": ()},
     "Total number of responses of /readyz, by status code."),
    ("counter", "onenth_bind_failures_total", {"server": ()},
     "Total number of failed attempts to bind a server's address.", True),
    ("counter", "onenth_health_check_port_failures_total", {},
     "Total number of health check node ports that could not be bound."),
    ("gauge", "onenth_health_check_ports_open", {},
     "Number of open health check node ports.", True),
    ("gauge", "onenth_health_check_ports_failing", {},
     "Number of health check node ports that cannot be bound at present.", True),
    # The agent and its state.
    ("gauge", "onenth_build_info", {"version": (), "python": ()},
     "Always 1; the labels have the versions of onenth and Python."),
    ("gauge", "onenth_iptables_backend_info", {"backend": (), "version": ()},
     "Always 1; the labels have the backend and version of iptables."),
    ("gauge", "onenth_unusable_objects", _KIND,
     "Number of objects that are invalid as a whole or in part."),
    ("gauge", "onenth_services", {}, "Number of Services."),
    ("gauge", "onenth_endpoints", {}, "Number of endpoints of all Services."),
    ("counter", "onenth_store_rebuilds_total", {},
     "Always 0. Older versions counted rebuilds of the object store here."),
    # The API server.
    ("gauge", "onenth_source_last_contact_seconds", {"kind": ()},
     "Time in seconds since the API server last sent data about a kind of object.", True),
    ("gauge", "onenth_api_credentials_rejected_seconds", {},
     "Time in seconds for which the API server has denied access, or had an untrusted certificate.",
     True),
    ("counter", "onenth_source_lists_total", _KIND | {"result": ("complete", "failed")},
     "Total number of lists requested from the API server, by result."),
    ("histogram", "onenth_source_list_duration_seconds", {"kind": ()},
     "Duration of a complete list in seconds."),
    ("gauge", "onenth_source_listed_objects", {"kind": ()}, "Number of objects in the last list."),
    ("counter", "onenth_source_watches_total", _KIND,
     "Total number of watches that the API server accepted."),
    ("counter", "onenth_source_watch_ends_total",
     _KIND | {"reason": tuple(end.value for end in WatchEnd)},
     "Total number of watches that ended, by reason."),
    ("counter", "onenth_source_events_total", {"kind": (), "type": ()},
     "Total number of watch events received from the API server, by type."),
    ("counter", "rest_client_requests_total", {"code": (), "method": (), "host": ()},
     "Total number of requests to the API server, by status code."),
    ("histogram", "rest_client_request_duration_seconds", {"verb": (), "host": ()},
     "Time in seconds until the API server began to respond."),
    # Connections, if metrics.connections is service or endpoint.
    ("counter", "onenth_service_new_connections_total", _SERVICE,
     "Total number of new connections to a Service. Requires metrics.connections.", True),
    ("gauge", "onenth_service_established_connections", _SERVICE,
     "Number of established connections to a Service. Requires metrics.connections.", True),
    ("gauge", "onenth_service_split_p_value", _SERVICE | {"scope": ()},
     "P-value of a chi-square test for an even split. Requires metrics.connections.", True),
    ("counter", "onenth_endpoint_new_connections_total", _SERVICE | {"endpoint": ()},
     "Total number of new connections to an endpoint. Requires metrics.connections: endpoint.",
     True),
    ("gauge", "onenth_endpoint_established_connections", _SERVICE | {"endpoint": ()},
     "Number of established connections to an endpoint. Requires metrics.connections: endpoint.",
     True),
)))
# fmt: on

#: 1 ms, doubled up to 16 s.
_BUCKETS = tuple(0.001 * 2**power for power in range(15))
_OTHER_BUCKETS: dict[str, tuple[float, ...]] = {
    "kubeproxy_network_programming_duration_seconds": (
        *(0.25, 0.5),
        *map(float, range(1, 60)),
        *map(float, range(60, 120, 5)),
        *map(float, range(120, 301, 30)),
    ),
    "onenth_source_list_duration_seconds": (0.01, 0.03, 0.1, 0.3, 1.0, 3.0, 10.0, 30.0, 100.0),
    "rest_client_request_duration_seconds": (
        *(0.005, 0.025, 0.1, 0.25, 0.5, 1.0, 2.0, 4.0, 8.0, 15.0, 30.0, 60.0),
    ),
}


class Metrics(Collector):
    """The metrics of one agent. Every method may be called by any thread."""

    def __init__(self, families: Iterable[Family]) -> None:
        # Otherwise each counter and histogram has one more series, with its creation time.
        disable_created_metrics()  # type: ignore[no-untyped-call]
        self.registry = CollectorRegistry()  # also has the metrics of the process
        for collector in (ProcessCollector, GCCollector, PlatformCollector):
            collector(registry=self.registry)
        served = {family.value for family in families}
        self._readers: dict[str, Reader] = {}
        self._metrics = {row.name: self._create(row, served) for row in METRICS if not row.read}
        self.registry.register(self)

    def _create(self, row: Declaration, families: set[str]) -> Counter | Gauge | Histogram:
        """Create a metric, and all series whose label values are known."""
        options: dict[str, Any] = {"registry": self.registry}
        if row.type == "histogram":
            options["buckets"] = _OTHER_BUCKETS.get(row.name, _BUCKETS)
        create = {"counter": Counter, "gauge": Gauge, "histogram": Histogram}[row.type]
        metric: Counter | Gauge | Histogram = create(row.name, row.help, [*row.labels], **options)
        known = [
            [value for value in values if label != "ip_family" or value in families]
            for label, values in row.labels.items()
        ]
        for values in itertools.product(*known) if known else ():
            metric.labels(*values)
        return metric

    def update(self, name: str, value: float = 1.0, *labels: str) -> None:
        """Increase a counter, set a gauge, or add an observation to a histogram."""
        metric = self._metrics[name]
        series = metric.labels(*labels) if labels else metric
        match series:
            case Counter():
                series.inc(value)
            case Gauge():
                series.set(value)
            case Histogram():
                series.observe(value)

    def read(self, name: str, function: Reader) -> None:
        """Read a metric from a function at each scrape.

        The function returns one value, or values by labels. None leaves the metric out.
        """
        self._readers[name] = function

    def collect(self) -> Iterator[Metric]:
        """Read the metrics that have a function. One that fails is absent, the others are not."""
        for metric in METRICS:
            if metric.name not in self._readers:
                continue
            try:
                values = self._readers[metric.name]()
            except Exception:  # noqa: BLE001  logged, and the other metrics are served
                logs.get(component="metrics").exception("cannot read metric", metric=metric.name)
                continue
            if values is None:
                continue
            create = CounterMetricFamily if metric.type == "counter" else GaugeMetricFamily
            family = create(metric.name, metric.help, labels=[*metric.labels])
            for labels, value in (values if isinstance(values, Mapping) else {(): values}).items():
                family.add_metric(labels, value)
            yield family


class WatchMetrics(WatchObserver):
    """Counts requests to the API server, and what they deliver."""

    def __init__(self, metrics: Metrics, clock: Callable[[], float] = time.monotonic) -> None:
        self._metrics = metrics
        self._clock = clock
        self._contacts: dict[Kind, float] = {}
        self._failures: dict[Kind, tuple[float, ApiError]] = {}
        metrics.read("onenth_source_last_contact_seconds", self._last_contacts)
        metrics.read("onenth_api_credentials_rejected_seconds", self._denied_seconds)

    def _last_contacts(self) -> dict[tuple[str, ...], float]:
        now = self._clock()
        return {(kind.value,): now - contact for kind, contact in self._contacts.copy().items()}

    def measure(self, metric: str, value: float, *labels: str) -> None:
        """See ``WatchObserver``."""
        self._metrics.update(metric, value, *labels)

    def contact(self, kind: Kind) -> None:
        """See ``WatchObserver``."""
        self._contacts[kind] = self._clock()
        self._failures.pop(kind, None)

    def retrying(self, kind: Kind, error: ApiError) -> None:
        """See ``WatchObserver``. Denied access is another failure than an outage before it."""
        since, before = self._failures.get(kind, (0.0, None))
        if before is None or before.is_denied != error.is_denied:
            since = self._clock()
        self._failures[kind] = since, error

    def api_failure(self) -> ApiFailure | None:
        """Return why changes do not arrive at present. Denied access comes first."""
        now = self._clock()
        failures = [
            ApiFailure(error.is_denied, now - since, str(error))
            for since, error in self._failures.copy().values()
        ]
        return max(failures, default=None)

    def _denied_seconds(self) -> float:
        failure = self.api_failure()
        return failure.seconds if failure is not None and failure.is_denied else 0.0


@contextlib.contextmanager
def measure_restore(metrics: Metrics, family: Family, text: str) -> Iterator[None]:
    """Measure the restore of an input."""
    started = time.monotonic()
    result = "refused"
    try:
        yield
        result = "accepted"
    finally:
        seconds = time.monotonic() - started
        metrics.update("onenth_restore_transactions_total", 1, family.value, result)
        metrics.update("onenth_restore_bytes_total", len(text), family.value)
        metrics.update("onenth_restore_duration_seconds", seconds, family.value)
        if result == "refused":
            metrics.update(f"{SYNC}_iptables_restore_failures_total", 1, family.value)


def measure_duration(metrics: Metrics, family: Family, seconds: float, *, full: bool) -> None:
    """Measure the duration of a sync. Failed ones count, as in kube-proxy."""
    for name in (SYNC, f"kubeproxy_sync_{'full' if full else 'partial'}_proxy_rules"):
        metrics.update(f"{name}_duration_seconds", seconds, family.value)


def measure_sync(
    metrics: Metrics,
    event: Synced,
    now: float,
    counts: Mapping[str, int],
    syncers: Collection[FamilySyncer],
) -> None:
    """Measure a successful sync; ``counts`` are the numbers of rules by table."""
    rules, outcome = event.syncer.rules, event.outcome
    family = event.family.value
    update = metrics.update
    update(f"{SYNC}_last_timestamp_seconds", now, family)
    for moment in event.triggers:
        seconds = max(now - moment, 0.0)
        update("kubeproxy_network_programming_duration_seconds", seconds, family)
    for table, total in counts.items():
        update(f"{SYNC}_iptables_total", total, table, family)
        update(f"{SYNC}_iptables_last", outcome.lines.get(table, 0), table, family)
    update(f"{SYNC}_no_local_endpoints_total", rules.no_local_internal, "internal", family)
    update(f"{SYNC}_no_local_endpoints_total", rules.no_local_external, "external", family)
    update("onenth_set_aside_services", len(event.syncer.quarantine.entries), family)
    services = [syncer.rules.services.keys() for syncer in syncers]
    largest = max(services, key=len)  # so that a family without Services costs nothing
    additional = sum(len(keys - largest) for keys in services if keys is not largest)
    update("onenth_services", len(largest) + additional)
    update("onenth_endpoints", sum(syncer.rules.total_endpoints for syncer in syncers))
