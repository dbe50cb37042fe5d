"""The agent's Prometheus metrics, exposed as attributes of ``Metrics``.

Metrics that also exist in kube-proxy 1.36 (pkg/proxy/metrics/metrics.go) keep their names, types,
labels and buckets, so existing dashboards and alerts still work. The rest start with ``onenth_``.
"""

import contextlib
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Any

from agent.addresses import Family
from agent.conditions import Cases, Condition
from agent.errors import RestoreError, RestoreErrorKind
from agent.proxy.cluster.objects import REQUIRED_KINDS, Kind
from agent.proxy.cluster.source import WatchEndReason
from agent.proxy.state.model import COUNTER_INVALID, COUNTER_LOCALHOST
from agent.proxy.sync.events import Synced, SyncFailed
from agent.proxy.sync.family_syncer import RuleStatistics
from agent.report.conditions import FailoverCondition, ProxyCondition
from agent.report.metrics.metric_set import MetricSet

_KINDS = tuple(kind.value for kind in REQUIRED_KINDS)
_WATCH_ENDS = tuple(end.value for end in WatchEndReason)
#: Upper bounds of histogram buckets, in seconds.
_PROGRAMMING_BUCKETS = (0, 0.25, 0.5, *range(1, 60), *range(60, 120, 5), *range(120, 301, 30))
_LIST_BUCKETS = (0.01, 0.03, 0.1, 0.3, 1.0, 3.0, 10.0, 30.0, 100.0)
_REQUEST_BUCKETS = (0.005, 0.025, 0.1, 0.25, 0.5, 1.0, 2.0, 4.0, 8.0, 15.0, 30.0, 60.0)
_RESTORE_FAILURES = "kubeproxy_sync_proxy_rules_iptables_restore_failures_total"
_PARTIAL_FAILURES = "kubeproxy_sync_proxy_rules_iptables_partial_restore_failures_total"
#: Help text for kube-proxy's failure counters. As in kube-proxy, only the counters that belong to
#: the active proxy mode export any series.
_FAILURE_HELP = {
    _RESTORE_FAILURES: "Total number of failed iptables-restore runs.",
    _PARTIAL_FAILURES: "Total number of failed partial syncs. Each is followed by a full sync.",
    "kubeproxy_sync_proxy_rules_nftables_sync_failures_total": (
        "Total number of failed nft transactions."
    ),
    "kubeproxy_sync_proxy_rules_nftables_cleanup_failures_total": (
        "Always 0. Unused chains are deleted during syncs, so errors count as sync failures."
    ),
}


class Metrics(MetricSet):
    """All of an agent's metrics. They may be updated from any thread.

    Args:
        families: The IP families that the agent serves, used for the ``ip_family`` label.
        failure_metrics: The names of the proxy mode's failure counters, the first of which counts
            failed transactions. Defaults to those of iptables mode.
    """

    def __init__(
        self,
        families: Iterable[Family],
        failure_metrics: Sequence[str] = (_RESTORE_FAILURES, _PARTIAL_FAILURES),
    ) -> None:
        super().__init__()
        self._families = tuple(family.value for family in families)
        #: Returns a condition's cases, for the gauges that follow from them. The reporter sets it.
        self.read_cases: Callable[[Condition, Family], Cases] = lambda _condition, _family: {}
        self._declare_failures(failure_metrics)
        self._declare_syncs()
        self._declare_changes()
        self._declare_rules()
        self._declare_transactions()
        self._declare_audits()
        self._declare_conntrack()
        self._declare_failover()
        self._declare_servers()
        self._declare_agent()
        self._declare_api_server()
        self._declare_requests()

        self.changes = {Kind.SERVICE: self.service_changes, Kind.SLICE: self.endpoint_changes}
        self.pending = {
            Kind.SERVICE: self.service_changes_pending,
            Kind.SLICE: self.endpoint_changes_pending,
        }
        #: Packet metrics, keyed by the name of the kernel counter that each one exports.
        self.packets = {
            COUNTER_INVALID: self.invalid_packets,
            COUNTER_LOCALHOST: self.localhost_packets,
        }

    # Measurements that update several metrics ---------------------------------------------

    @contextlib.contextmanager
    def measure_transaction(self, family: Family, text: str) -> Iterator[None]:
        """Record the size, duration and result of the transaction run in the ``with`` block.

        ``text`` is the input to iptables-restore or nft. If the block raises, the transaction is
        counted as rejected and the exception propagates.

        A rejection also increments the ``kubeproxy_*`` failure counter, unless the transaction was
        just too large. In that case, the sync can still succeed by using smaller transactions.
        """
        started = time.monotonic()
        result = "rejected"
        is_too_large = False
        try:
            yield
            result = "accepted"
        except RestoreError as error:
            is_too_large = error.kind is RestoreErrorKind.TOO_LARGE
            raise
        finally:
            self.restore_transactions.labels(family.value, result).inc()
            self.restore_bytes.labels(family.value).inc(len(text))
            self.restore_duration.labels(family.value).observe(time.monotonic() - started)
            if result == "rejected" and not is_too_large:
                self.restore_failures.labels(family.value).inc()

    def measure_failure(self, event: SyncFailed) -> None:
        """Update the failure counters after a sync has failed.

        If the sync failed because a transaction was too large, count the failure here, since
        ``measure_transaction`` skips that case. In iptables mode, also increment the separate
        counter for failed partial syncs if this sync was partial.
        """
        family = event.family.value
        error = event.error
        if isinstance(error, RestoreError) and error.kind is RestoreErrorKind.TOO_LARGE:
            self.restore_failures.labels(family).inc()
        if not event.full and _PARTIAL_FAILURES in self._failures:
            self._failures[_PARTIAL_FAILURES].labels(family).inc()

    def measure_duration(self, family: Family, seconds: float, *, full: bool) -> None:
        """Record the duration of a sync. As in kube-proxy, failed syncs are included."""
        self.sync_duration.labels(family.value).observe(seconds)
        histogram = self.full_sync_duration if full else self.partial_sync_duration
        histogram.labels(family.value).observe(seconds)

    def measure_sync(self, event: Synced, statistics: RuleStatistics, now: float) -> None:
        """Record a successful sync's latency and rule counts. ``now`` is a Unix timestamp."""
        family = event.family.value
        self.last_sync.labels(family).set(now)
        for changed_at in event.triggers:
            self.programming_duration.labels(family).observe(max(now - changed_at, 0.0))
        for table, total in statistics.rules.items():
            self.rules.labels(table, family).set(total)
            self.last_written_rules.labels(table, family).set(event.outcome.lines.get(table, 0))
        self.no_local_endpoints.labels("internal", family).set(statistics.no_local_internal)
        self.no_local_endpoints.labels("external", family).set(statistics.no_local_external)

    def measure_totals(self, families: Collection[RuleStatistics]) -> None:
        """Set the Service and endpoint totals across families. Dual-stack Services count once."""
        services = [statistics.services for statistics in families]

        # Avoid a union or a difference of dictionary views, which both visit every key. If only one
        # IP family has Services, this takes constant time.
        largest = max(services, key=len)
        additional = sum(k not in largest for keys in services if keys is not largest for k in keys)
        self.services.set(len(largest) + additional)
        self.endpoints.set(sum(statistics.endpoints for statistics in families))

    def measure_conntrack_pass(self, family: Family, seconds: float, deleted: int) -> None:
        """Record how long a scan for stale conntrack entries took, and how many it deleted."""
        self.conntrack_duration.labels(family.value).observe(seconds)
        self.conntrack_deleted.labels(family.value).inc(deleted)

    # Declarations --------------------------------------------------------------------------

    def _condition_gauge(
        self, name: str, text: str, *conditions: Condition, measure: Callable[[Any], int] = len
    ) -> None:
        """Declare a gauge that measures each IP family's list of cases at each scrape."""

        def read(family: Family) -> int:
            found = (self.read_cases(condition, family) for condition in conditions)
            return measure([case for cases in found for case in cases.values()])

        gauge = self._scraped_gauge(name, text, ("ip_family",))
        gauge.read_from(lambda: {(each,): read(Family(each)) for each in self._families})

    def _declare_syncs(self) -> None:
        self.sync_duration = self._histogram(
            "kubeproxy_sync_proxy_rules_duration_seconds",
            "Duration of a sync in seconds.",
            ip_family=self._families,
        )
        self.full_sync_duration = self._histogram(
            "kubeproxy_sync_full_proxy_rules_duration_seconds",
            "Duration of a full sync in seconds.",
            ip_family=self._families,
        )
        self.partial_sync_duration = self._histogram(
            "kubeproxy_sync_partial_proxy_rules_duration_seconds",
            "Duration of a partial sync in seconds.",
            ip_family=self._families,
        )
        self.last_sync = self._gauge(
            "kubeproxy_sync_proxy_rules_last_timestamp_seconds",
            "Unix timestamp of the last successful sync.",
            ip_family=self._families,
        )
        self.last_sync_request = self._gauge(
            "kubeproxy_sync_proxy_rules_last_queued_timestamp_seconds",
            "Unix timestamp of the last sync request, or the current time while a sync is due.",
            ip_family=self._families,
        )
        self.programming_duration = self._histogram(
            "kubeproxy_network_programming_duration_seconds",
            "Time in seconds from an endpoint change in the cluster until it is programmed.",
            _PROGRAMMING_BUCKETS,
            ip_family=self._families,
        )

    def _declare_changes(self) -> None:
        self.endpoint_changes = self._counter(
            "kubeproxy_sync_proxy_rules_endpoint_changes_total",
            "Total number of EndpointSlice changes.",
        )
        self.endpoint_changes_pending = self._gauge(
            "kubeproxy_sync_proxy_rules_endpoint_changes_pending",
            "Number of EndpointSlice changes not yet synced to the kernel.",
        )
        self.service_changes = self._counter(
            "kubeproxy_sync_proxy_rules_service_changes_total",
            "Total number of Service changes.",
        )
        self.service_changes_pending = self._gauge(
            "kubeproxy_sync_proxy_rules_service_changes_pending",
            "Number of Service changes not yet synced to the kernel.",
        )

    def _declare_failures(self, names: Sequence[str]) -> None:
        counters = {
            name: self._counter(name, text, ip_family=self._families if name in names else ())
            for name, text in _FAILURE_HELP.items()
        }
        self._failures = {name: counters[name] for name in names}
        self.restore_failures = counters[names[0]]

    def _declare_rules(self) -> None:
        self.rules = self._gauge(
            "kubeproxy_sync_proxy_rules_iptables_total",
            "Number of onenth's rules in a table (a gauge, despite its name).",
            table=(),
            ip_family=self._families,
        )
        self.last_written_rules = self._gauge(
            "kubeproxy_sync_proxy_rules_iptables_last",
            "Number of rules that the last sync wrote to a table.",
            table=(),
            ip_family=self._families,
        )
        self.no_local_endpoints = self._gauge(
            "kubeproxy_sync_proxy_rules_no_local_endpoints_total",
            "Number of Service ports with a Local traffic policy but no endpoints on this node "
            "(a gauge, despite its name).",
            traffic_policy=("internal", "external"),
            ip_family=self._families,
        )

    def _declare_transactions(self) -> None:
        self.restore_transactions = self._counter(
            "onenth_restore_transactions_total",
            "Total number of iptables-restore or nft runs, by result.",
            ip_family=self._families,
            result=("accepted", "rejected"),
        )
        self.restore_bytes = self._counter(
            "onenth_restore_bytes_total",
            "Total number of bytes passed to iptables-restore or nft.",
            ip_family=self._families,
        )
        self.restore_duration = self._histogram(
            "onenth_restore_duration_seconds",
            "Duration of an iptables-restore or nft run in seconds.",
            ip_family=self._families,
        )
        self._condition_gauge(
            "onenth_quarantined_services",
            "Number of Services that are quarantined because the kernel rejected their rules.",
            ProxyCondition.SERVICES_QUARANTINED,
        )
        self._condition_gauge(
            "onenth_oversized_services",
            "Number of Services that exceed a size limit and are only partially served.",
            ProxyCondition.SERVICES_OVERSIZED,
        )
        self._condition_gauge(
            "onenth_unreachable_local_services",
            "Number of Services with externalTrafficPolicy: Local while pods are not recognized.",
            ProxyCondition.PODS_UNRECOGNIZED,
            measure=lambda cases: sum(case["count"] for case in cases),
        )

    def _declare_audits(self) -> None:
        self.audit_rounds = self._counter(
            "onenth_audit_rounds_total",
            "Total number of checks for drift, by result. Every audit counts, even if no rules had"
            " to be read. A poll only counts if it fails or finds drift.",
            ip_family=self._families,
            result=("same", "different", "failed"),
        )
        self.audit_differences = self._counter(
            "onenth_audit_differences_total",
            "Total number of differences that polls and audits found in the kernel's rules.",
            ip_family=self._families,
        )
        self._condition_gauge(
            "onenth_kernel_problems",
            "Number of kernel settings and missing routes that affect connections to Services.",
            ProxyCondition.KERNEL_PROBLEM,
        )
        self._condition_gauge(
            "onenth_rules_contested",
            "1 while another program keeps changing onenth's rules, otherwise 0.",
            ProxyCondition.RULES_CONTESTED,
            ProxyCondition.KUBE_PROXY_RUNNING,
            measure=any,
        )

    def _declare_conntrack(self) -> None:
        self.conntrack_duration = self._histogram(
            "kubeproxy_conntrack_reconciler_sync_duration_seconds",
            "Duration of a scan for stale conntrack entries in seconds.",
            ip_family=self._families,
        )
        self.conntrack_deleted = self._counter(
            "kubeproxy_conntrack_reconciler_deleted_entries_total",
            "Total number of stale conntrack entries deleted.",
            ip_family=self._families,
        )
        self.invalid_packets = self._scraped_counter(
            "kubeproxy_iptables_ct_state_invalid_dropped_packets_total",
            "Total number of packets dropped because conntrack marked them invalid.",
        )
        self.localhost_packets = self._scraped_counter(
            "kubeproxy_iptables_localhost_nodeports_accepted_packets_total",
            "Total number of packets accepted for node ports on 127.0.0.1.",
        )
        self.tcp_be_liberal = self._scraped_gauge(
            "onenth_conntrack_tcp_be_liberal",
            "Value of net.netfilter.nf_conntrack_tcp_be_liberal. Invalid packets are "
            "dropped if it is 0.",
        )

    def _declare_failover(self) -> None:
        self._condition_gauge(
            "onenth_failover_available",
            "0 while the failover table cannot be written, otherwise 1.",
            FailoverCondition.UNAVAILABLE,
            ProxyCondition.FAILOVER_TABLE_LEFT,
            measure=lambda cases: not cases,
        )
        self._condition_gauge(
            "onenth_failover_full_sets",
            "Number of full sets that left a connection without failover in the last minute.",
            FailoverCondition.SETS_FULL,
            measure=lambda cases: sum(len(case["sets"]) for case in cases),
        )
        self.failover_retries = self._scraped_counter(
            "onenth_failover_retries_total",
            "Total number of TCP connection retries after a refused or unanswered SYN.",
            ("ip_family",),
        )
        self.failover_recovered = self._scraped_counter(
            "onenth_failover_recovered_connections_total",
            "Total number of TCP connections that succeeded after a retry.",
            ("ip_family",),
        )
        self.service_failures = self._scraped_counter(
            "onenth_service_failures_total",
            "Total number of connection attempts to a Service that failed, or needed a retry.",
            ("service_namespace", "service_name", "service_port", "reason"),
        )
        self.failover_ejections = self._counter(
            "onenth_failover_ejections_total",
            "Total number of times that this agent ejected another node.",
        )
        self.failover_nodes = self._gauge(
            "onenth_failover_nodes",
            "Number of other nodes with endpoints, by state. Answering nodes are ejected if they go"
            " down. Unanswered nodes cannot be reached by probes, so they cannot be ejected.",
            state=("answering", "ejected", "unanswered"),
        )
        self.failover_ejected = self._gauge(
            "onenth_failover_ejected_endpoints",
            "Number of endpoints ejected by this agent. An IP in several Services counts once.",
            ip_family=self._families,
        )
        self.failover_resets = self._counter(
            "onenth_failover_resets_total",
            "Total number of connections that were reset because their endpoint is dead.",
            ip_family=self._families,
        )
        self.failover_probes = self._counter(
            "onenth_failover_probes_total",
            "Total number of probes sent to other nodes.",
            ip_family=self._families,
        )

    def _declare_servers(self) -> None:
        self.healthz = self._counter(
            "kubeproxy_proxy_healthz_total",
            "Total number of /healthz responses, by status code.",
            code=(),
        )
        self.livez = self._counter(
            "kubeproxy_proxy_livez_total",
            "Total number of /livez responses, by status code.",
            code=(),
        )
        self.readyz = self._counter(
            "onenth_readyz_total", "Total number of /readyz responses, by status code.", code=()
        )
        self.bind_failures = self._scraped_counter(
            "onenth_bind_failures_total",
            "Total number of failed attempts to bind a server's address.",
            ("server",),
        )
        self.health_check_port_failures = self._counter(
            "onenth_health_check_port_failures_total",
            "Total number of health check node ports that could not be bound.",
        )
        self.health_check_ports_open = self._scraped_gauge(
            "onenth_health_check_ports_open", "Number of open health check node ports."
        )
        self.health_check_ports_failing = self._scraped_gauge(
            "onenth_health_check_ports_failing",
            "Number of health check node ports that currently cannot be bound.",
        )

    def _declare_agent(self) -> None:
        self.build_info = self._gauge(
            "onenth_build_info",
            "Always 1, labeled with onenth's version and commit, and Python's version.",
            version=(),
            python=(),
        )
        self.backend_info = self._gauge(
            "onenth_iptables_backend_info",
            "Always 1, labeled with the iptables backend and version.",
            backend=(),
            version=(),
        )
        self.invalid_objects = self._gauge(
            "onenth_invalid_objects",
            "Number of API objects that are entirely or partly invalid.",
            kind=_KINDS,
        )
        self.conditions = self._scraped_gauge(
            "onenth_condition",
            "1 while the node has this condition, otherwise 0. If degrades is true, the status"
            " is degraded in the meantime.",
            ("reason", "degrades"),
        )
        self.services = self._gauge("onenth_services", "Number of Services.")
        self.endpoints = self._gauge("onenth_endpoints", "Number of endpoints across all Services.")

    def _declare_api_server(self) -> None:
        self.source_last_contact = self._scraped_gauge(
            "onenth_source_last_contact_seconds",
            "Time in seconds since the API server last sent data, by object kind.",
            ("kind",),
        )
        self.source_failure = self._scraped_gauge(
            "onenth_source_failure_seconds",
            "Time in seconds that lists or watches have been failing, by object kind.",
            ("kind",),
        )
        self.api_credentials_rejected = self._scraped_gauge(
            "onenth_api_credentials_rejected_seconds",
            "Time in seconds that the API server has been denying access or presenting an "
            "untrusted certificate.",
        )
        self.source_lists = self._counter(
            "onenth_source_lists_total",
            "Total number of lists requested from the API server, by result.",
            kind=_KINDS,
            result=("complete", "failed"),
        )
        self.source_list_duration = self._histogram(
            "onenth_source_list_duration_seconds",
            "Duration of a complete list in seconds.",
            _LIST_BUCKETS,
            kind=(),
        )
        self.source_listed_objects = self._gauge(
            "onenth_source_listed_objects", "Number of objects in the last list.", kind=()
        )
        self.source_watches = self._counter(
            "onenth_source_watches_total",
            "Total number of watches that the API server accepted.",
            kind=_KINDS,
        )
        self.source_watch_ends = self._counter(
            "onenth_source_watch_ends_total",
            "Total number of watches that ended, by reason.",
            kind=_KINDS,
            reason=_WATCH_ENDS,
        )
        self.source_events = self._counter(
            "onenth_source_events_total",
            "Total number of watch events received from the API server, by type.",
            kind=(),
            type=(),
        )

    def _declare_requests(self) -> None:
        self.requests = self._counter(
            "rest_client_requests_total",
            "Total number of requests to the API server, by status code.",
            code=(),
            method=(),
            host=(),
        )
        self.request_duration = self._histogram(
            "rest_client_request_duration_seconds",
            "Time in seconds until the API server began to respond.",
            _REQUEST_BUCKETS,
            verb=(),
            host=(),
        )
