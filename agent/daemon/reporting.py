"""Build the components that report on the agent: metrics, health checks, status and Events."""

import contextlib
import functools
import os
import platform
from collections.abc import Iterator
from typing import TYPE_CHECKING

import msgspec

from agent import logs
from agent.addresses import Family
from agent.build import build_version
from agent.daemon.preflight import PreparedNode
from agent.daemon.watchdog import Watchdog
from agent.linux.capabilities import missing_capabilities
from agent.linux.subprocess_runner import SubprocessRunner
from agent.linux.sysctl import TCP_BE_LIBERAL, read_int
from agent.modes import installed_rules
from agent.proxy.cluster.event_recorder import EventRecorder
from agent.proxy.config.settings import Config, metrics_name_services
from agent.proxy.state.model import FailoverLevel
from agent.proxy.state.store import Store
from agent.proxy.sync.progress import Progress
from agent.report.checks.rules_check import find_service_rules
from agent.report.health.agent_health import HealthState, health_routes
from agent.report.health.node_ports import HealthCheckServer
from agent.report.http.file_descriptors import max_listeners, raise_open_files_limit
from agent.report.http.http_server import HttpServer, Limits
from agent.report.http.responses import constant
from agent.report.metrics.catalog import Metrics
from agent.report.metrics.route import MetricsRoute
from agent.report.metrics.watches import WatchMetrics
from agent.report.reporters.reporter import Reporter
from agent.report.service_events import count_nodes
from agent.report.status import agent_socket
from agent.report.status.audit_report import AgentReport, FamilyAudit
from agent.report.status.document import status_address
from agent.report.status.page import status_routes
from agent.text import truncate

if TYPE_CHECKING:
    from agent.proxy.cluster.client import Client

#: The metrics server's timeout. It is generous because the status page reads every Service's rules.
_RESPONSE_TIMEOUT_SECONDS = 60.0
#: A full sync can write megabytes, which would push everything else out of the container's log.
_MAX_LOGGED_CHARS = 64_000
#: As in kube-proxy, the agent is unhealthy once a change has been pending this many sync periods.
_MAX_PENDING_SYNC_PERIODS = 2


def health_timeout(config: Config) -> float:
    """Return how many seconds a change may be pending before the agent is unhealthy."""
    return config.sync_period * _MAX_PENDING_SYNC_PERIODS


class Reporting:
    """The components from ``agent.report``, wired to each other and to their HTTP servers."""

    def __init__(
        self,
        node: PreparedNode,
        store: Store,
        progress: Progress,
        client: Client | None,
        watchdog: Watchdog,
    ) -> None:
        self._node = node
        self._store = store
        self._config = config = node.config
        self.metrics = self._make_metrics()
        self.watches = WatchMetrics(self.metrics)
        self.health = self._make_health(progress, watchdog)
        self._recorder = EventRecorder(client, node.settings.name)
        self.reporter = Reporter(
            metrics=self.metrics,
            health=self.health,
            create_event=self._recorder.record,
            facts=self._describe(),
            mode=node.mode.name,
            node=node.settings.name,
            failover=config.failover_level,
            store=store,
            names_services=metrics_name_services(config),
            idle_timeout=self.watches.idle_timeout,
        )
        self.health_ports = HealthCheckServer(
            lambda: self.health.healthy,
            self.reporter.port_failed,
            max_sockets=max_listeners(raise_open_files_limit()),
        )

    def start(self, cleanups: contextlib.ExitStack, health_cleanups: contextlib.ExitStack) -> None:
        """Start the servers' threads, and add their shutdown callbacks to ``cleanups``.

        The callbacks of the servers that answer health checks go to ``health_cleanups`` instead.

        Raises:
            BindError: An address can't be bound, and ``bindAddressHardFail`` is set.
        """
        servers = list(self._servers())
        self.metrics.bind_failures.read_from(
            lambda: {(server.name,): server.bind_failures for server in servers}
        )

        for server in servers:
            (health_cleanups if server.name == "health" else cleanups).callback(server.stop)
            server.start()
        health_cleanups.callback(self.health_ports.stop)
        self.health_ports.start()
        # This is also how ``onenth top`` gets the failures that failover has counted.
        if not self._has_status_page() or self.reporter.failover is not FailoverLevel.NONE:
            agent_socket.serve_status(
                lambda about: msgspec.json.encode(self.reporter.status(about))
            )

    def send_events(self) -> None:
        """Send the Events that are due. Call this from the main loop, once the store is filled."""
        self._recorder.step(self.reporter.is_current, lambda: count_nodes(self._store))

    def transaction(self, family: Family, text: str) -> contextlib.AbstractContextManager[None]:
        """Log the input of iptables-restore or nft at debug level, and measure its run."""
        rules = truncate(text, _MAX_LOGGED_CHARS, keep_end=True)
        logs.get().debug("writing rules", family=family.value, rules=rules)
        return self.metrics.measure_transaction(family, text)

    def audit_report(self, families: list[FamilyAudit]) -> AgentReport:
        """Combine the results of a full audit with the agent's state, for ``onenth verify``."""
        contacts = self.watches.seconds_since_contact()
        return AgentReport(
            families=families,
            # Tenants decide how large these two are, and the report must fit in a datagram.
            status=msgspec.structs.replace(self.reporter.status(), invalid_objects=(), events=()),
            backend=self._node.mode.backend(),
            unserved=self.health.unserved,
            contacts={kind: seconds for (kind,), seconds in contacts.items()},
        )

    def _make_metrics(self) -> Metrics:
        mode, families = self._node.mode, self._node.families
        metrics = Metrics(families, mode.failure_metrics)
        metrics.backend_info.labels(mode.backend(), self._node.capabilities.version).set(1)
        metrics.build_info.labels(build_version(), platform.python_version()).set(1)
        # Export only the counters that this mode's rules use. The others would always read 0.
        for counter, read in mode.packet_counters(families).items():
            metrics.packets[counter].read_from(read)
        metrics.tcp_be_liberal.read_from(lambda: read_int(TCP_BE_LIBERAL))
        metrics.health_check_ports_open.read_from(lambda: len(self.health_ports.sockets))
        metrics.health_check_ports_failing.read_from(lambda: len(self.health_ports.failed))
        return metrics

    def _make_health(self, progress: Progress, watchdog: Watchdog) -> HealthState:
        config, families = self._config, self._node.families
        modes = installed_rules(SubprocessRunner())
        health = HealthState(
            health_timeout(config),
            progress,
            find_rules=functools.partial(find_service_rules, modes, families),
            watches_node=not config.manifests,
            unavailable={} if config.ip_families else self._node.capabilities.missing,
            api_failure=self.watches.api_failure,
            is_hung=watchdog.is_hung,
        )
        health.step()
        return health

    def _describe(self) -> dict[str, str]:
        """Return the versions and settings to show on the status page, keyed by label."""
        description = {
            "node": self._node.settings.name,
            "agent": f"onenth {build_version()}, Python {platform.python_version()}",
            "kernel": f"Linux {os.uname().release}",
            self._node.mode.name: self._node.capabilities.description,
            "Services from": "manifests" if self._config.manifests else "the API server",
        }
        if missing := missing_capabilities():
            description["capabilities"] = f"{', '.join(missing)} is missing"
        return description

    def _has_status_page(self) -> bool:
        """Return whether local clients can get the status over HTTP, rather than netlink."""
        address = status_address(self._config.metrics_bind_address)
        return address not in {"", self._config.healthz_bind_address}

    def _servers(self) -> Iterator[HttpServer]:
        hard_fail = self._config.bind_address_hard_fail
        if address := self._config.healthz_bind_address:
            checks = health_routes(self.health, self.metrics)
            yield HttpServer("health", address, checks, hard_fail=hard_fail)
        if address := self._config.metrics_bind_address:
            routes = status_routes(self.reporter.status)
            limits = Limits(seconds=_RESPONSE_TIMEOUT_SECONDS)
            if self._has_status_page() and (loopback := status_address(address)) != address:
                yield HttpServer("status", loopback, dict(routes), limits=limits)
            routes["/healthz"] = constant("ok")
            routes["/metrics"] = MetricsRoute(self.metrics.registry)
            routes["/proxyMode"] = constant(self._node.mode.name)
            yield HttpServer("metrics", address, routes, hard_fail=hard_fail, limits=limits)
