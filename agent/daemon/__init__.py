"""``onenth run``: the main loop, and the construction of everything that it needs.

There is a thread for each watch (``cluster``), each HTTP server (``serve``), and the cleanup of
UDP entries (``kernel``). They put events on a queue or read numbers. Only
the main loop uses state, rules and the kernel's tables. If a thread dies, the process exits and is
restarted, because without that thread it would do nothing unnoticed.
"""

from __future__ import annotations

import contextlib
import functools
import os
import platform
import queue
import random
import threading
import time
from typing import TYPE_CHECKING

import click
import msgspec

from agent import __version__, logs
from agent.cluster.api_source import ApiSource, WatchSettings
from agent.cluster.client import Client, make_client
from agent.cluster.event_recorder import EventRecorder
from agent.cluster.manifest_source import ManifestSource, check_watchable
from agent.cluster.source import Source, SourceError, SourceFailed
from agent.config.file_watch import FileWatch
from agent.config.node_settings import address_policy, node_settings
from agent.daemon import preflight
from agent.daemon.event_queue import EventQueue
from agent.daemon.kernel_check import KernelCheck
from agent.daemon.nftables_mode import detect_nftables, nftables_parts
from agent.daemon.shutdown import CancellableRunner, Signals, StoppedError
from agent.kernel import agent_socket, capabilities, nfacct
from agent.kernel.backend_choice import Backend
from agent.kernel.connection_meter import ConnectionMeter
from agent.kernel.conntrack_cleaner import ConntrackCleaner
from agent.kernel.iptables import Capabilities, Iptables
from agent.kernel.leftovers import KernelLeftovers
from agent.kernel.nft_program import NftCapabilities
from agent.kernel.nftables_netlink import ForeignChangeDetector, read_counter
from agent.kernel.subprocess_runner import SubprocessRunner
from agent.kernel.table_monitor import TableMonitor
from agent.nftables.chains import TABLE
from agent.rules.base_chains import COUNTER_INVALID
from agent.rules.ruleset import RuleSet
from agent.rules.service_chains import COUNTER_LOCALHOST
from agent.serve.connection_metrics import ConnectionMetrics
from agent.serve.health import HealthState
from agent.serve.health_check_server import HealthCheckServer
from agent.serve.http_message import Response
from agent.serve.http_routes import metrics_route, probe_routes
from agent.serve.http_server import BindError, HttpServer, Limits
from agent.serve.metrics import Metrics, WatchMetrics
from agent.serve.reporter import Reporter
from agent.serve.status_page import status_routes
from agent.serve.sync_metrics import measure_restore
from agent.state.node import NodeInfo, node_view
from agent.state.programming_latency import PendingTriggerTimes
from agent.state.store import Store
from agent.sync.controller import Controller, FamilySync, SourceFailedError
from agent.sync.scheduler import SyncPeriods, SyncScheduler
from agent.sync.syncer import Syncer
from agent.sync.takeover import Takeover

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from agent.cluster.watch_observer import WatchObserver
    from agent.config.loader import LoadedConfig
    from agent.config.settings import Config
    from agent.state.model import Family, NodeConfig
    from agent.sync.family_syncer import FamilySyncer

#: Number of chains in one transaction. The time of iptables-nft-restore grows with the cube of it,
#: and the kernel checks all other chains at each commit. On legacy each commit copies the table.
MAX_CHAINS = {Backend.NFT: 1000, Backend.LEGACY: None}
#: Part of a core that scrapes may take: one of many series costs tens of milliseconds.
SCRAPE_SHARE = 0.25
#: The status page reads the rules of all Services.
RESPONSE_SECONDS = 60.0
#: A syncPeriod's worth of waiting is normal; twice that is not (as in kube-proxy).
_LATE = 2
_MAX_EVENTS = 10_000
#: Metrics with the packets of nfacct counters, by counter.
PACKET_COUNTERS = {
    COUNTER_INVALID: "kubeproxy_iptables_ct_state_invalid_dropped_packets_total",
    COUNTER_LOCALHOST: "kubeproxy_iptables_localhost_nodeports_accepted_packets_total",
}


def find_objects(config: Config) -> Client | None:
    """Return the API server that Services and endpoints come from; None for manifests.

    Raises:
        click.UsageError: the node's name is unknown, or there is nothing to read.
    """
    if not config.hostname_override:
        raise click.UsageError(
            "unknown node name; use --node-name, the variable ONENTH_HOSTNAME_OVERRIDE or"
            " NODE_NAME, or hostnameOverride in the configuration file"
        )
    try:
        if config.manifests:
            check_watchable(config.manifests)
            return None
        return make_client(
            config.client_connection.kubeconfig,
            api_server=config.api_server,
            tls_server_name=config.tls_server_name,
        )
    except SourceError as error:
        raise click.UsageError(str(error)) from error


def run(loaded: LoadedConfig) -> int:
    """Run until a signal, a changed configuration or a failure, and return the exit code.

    Raises:
        click.UsageError: the configuration cannot be used.
        HostError: a tool, a privilege or a working family is missing (exit code 3).
        KernelError: the other backend already holds Service rules (exit code 1).
    """
    client = find_objects(loaded.config)
    capabilities.require_net_admin()
    events = EventQueue()
    signals = Signals(lambda: events.put(None), ignore_hangup=loaded.file is not None)
    log = logs.get()
    node = loaded.config.hostname_override
    log.info("starting", version=__version__, node=node, pid=os.getpid())
    log.info("settings that differ from the defaults", **loaded.changed())
    for remark in loaded.ignored:
        log.warning("setting has no effect", setting=remark)
    agent = _Agent(loaded, client, events, signals)
    try:
        return agent.run()
    except BindError as error:
        log.error("cannot bind address, exiting", error=str(error))  # noqa: TRY400  no traceback
        return 1
    finally:
        agent.close()


class _Agent:
    """The parts, made in order and taken down in reverse."""

    def __init__(
        self, loaded: LoadedConfig, client: Client | None, events: EventQueue, signals: Signals
    ) -> None:
        self._config = config = loaded.config
        self._log = logs.get()
        self._events = events
        self._signals = signals
        self._cleanups = contextlib.ExitStack()
        self._cleanups.enter_context(agent_socket.announce())
        self._runner = SubprocessRunner()
        self._settings = node_settings(config)
        self._generations = ForeignChangeDetector()
        self._capabilities = (
            detect_nftables(self._runner)
            if config.mode == "nftables"
            else preflight.detect_iptables(config, self._runner)
        )
        self._families = families = preflight.select_families(config, self._capabilities)
        self._facts = preflight.write_kernel_settings(
            config, self._settings, self._capabilities, self._runner
        )
        self._file = FileWatch(loaded, find_objects)
        self._metrics = self._make_metrics(families)
        watch_metrics = WatchMetrics(self._metrics)
        self._health = HealthState(
            config.iptables.sync_period * _LATE,
            families,
            api_failure=watch_metrics.api_failure,
        )
        self._ports = HealthCheckServer(
            lambda: self._health.healthy,
            lambda port, reason: self._reporter.port_failed(port, reason),  # noqa: PLW0108  made later
        )
        self._conntrack = ConntrackCleaner(lambda event: self._reporter(event))  # noqa: PLW0108  created later
        self._source = self._make_source(client, watch_metrics)
        self._reporter = Reporter(
            metrics=self._metrics,
            health=self._health,
            ports=self._ports,
            flows=self._conntrack.submit,
            create_event=EventRecorder(client, self._settings.name).record,
            facts=self._describe(),
            node=self._settings.name,
            watches_node=not config.manifests,
            unavailable={} if config.ip_families else self._capabilities.missing,
        )
        self._controller = self._make_controller(families)
        self._kernel_check = KernelCheck(
            self._controller.store,
            families,
            self._reporter,
            masquerade_all=config.iptables.masquerade_all,
        )

    def close(self) -> None:
        """Take everything down; rules stay."""
        self._cleanups.close()

    # Parts -------------------------------------------------------------------------------

    def _describe(self) -> dict[str, str]:
        """Return versions and settings for the status."""
        found = self._capabilities
        return {
            "node": self._settings.name,
            "agent": f"onenth {__version__}, Python {platform.python_version()}",
            "kernel": f"Linux {os.uname().release}",
            **found.describe(),
            "Services from": "manifests" if self._config.manifests else "the API server",
            "capabilities": capabilities.describe(),
        }

    def _make_metrics(self, families: tuple[Family, ...]) -> Metrics:
        metrics = Metrics(families)
        found = self._capabilities
        metrics.update("onenth_iptables_backend_info", 1, found.name, found.version)
        metrics.update("onenth_build_info", 1, __version__, platform.python_version())
        # A counter that no rule names would be a metric that says 0 whatever happens.
        for counter, name in PACKET_COUNTERS.items():
            if any(found.counts(family, counter) for family in families):
                metrics.read(name, functools.partial(nfacct.read_packets, counter))
        if isinstance(found, NftCapabilities):
            read = functools.partial(read_counter, families, TABLE, COUNTER_INVALID)
            metrics.read(PACKET_COUNTERS[COUNTER_INVALID], read)
        metrics.read("onenth_conntrack_tcp_be_liberal", self._facts.tcp_be_liberal)
        return metrics

    def _make_source(self, client: Client | None, observer: WatchObserver) -> Source:
        name = self._settings.name
        if client is None:
            return ManifestSource(self._config.manifests, node_name=name)
        settings = WatchSettings(read_timeout=self._config.api_read_timeout)
        return ApiSource(client, node_name=name, settings=settings, observer=observer)

    def _make_controller(self, families: tuple[Family, ...]) -> Controller:
        store = Store(self._settings.name, address_policy(self._config))
        found = self._capabilities
        if isinstance(found, NftCapabilities):
            monitor = TableMonitor(TABLE)
            self._cleanups.callback(monitor.close)
            parts: Callable[[NodeConfig], tuple[FamilySyncer, Takeover]] = functools.partial(
                nftables_parts, found, monitor, CancellableRunner(self._signals), self._metrics
            )
        else:
            parts = functools.partial(self._iptables_parts, found)
        read = self._metrics.read
        read("onenth_health_check_ports_open", lambda: len(self._ports.sockets))
        read("onenth_health_check_ports_failing", lambda: len(self._ports.failed))
        return Controller(
            store=store,
            families=[self._family_sync(family, parts) for family in families],
            settings=self._settings,
            facts=self._facts,
            report=self._reporter,
            clock=time.monotonic,
        )

    def _iptables_parts(self, found: Capabilities, view: NodeConfig) -> tuple[Syncer, Takeover]:
        """Return what writes the rules of a family, and what replaces other proxies."""
        family, runner = view.family, CancellableRunner(self._signals)
        iptables = Iptables(found.tool, family, runner=runner, generations=self._generations)
        syncer = Syncer(
            RuleSet(view, self._config.dispatch),
            iptables,
            time.monotonic,
            max_chains=MAX_CHAINS[found.backend],
            measure=functools.partial(measure_restore, self._metrics, family),
        )
        return syncer, Takeover(KernelLeftovers(family, [iptables], runner))

    def _family_sync(
        self, family: Family, parts: Callable[[NodeConfig], tuple[FamilySyncer, Takeover]]
    ) -> FamilySync:
        periods = self._config.iptables
        syncer, takeover = parts(node_view(family, self._settings, NodeInfo(), self._facts(family)))
        scheduler = SyncScheduler(
            SyncPeriods(periods.min_sync_period, periods.sync_period),
            time.monotonic,
            random.random,
        )
        triggers = PendingTriggerTimes(time.time())
        return FamilySync(family, syncer, scheduler, triggers, takeover)

    # The loop ----------------------------------------------------------------------------

    def run(self) -> int:
        """Start the threads and work until the agent must exit. Return the exit code."""
        self._start()
        try:
            while self._signals.stop is None:
                self._take_events()
                if changed := self._file.changed_settings():
                    self._log.warning("configuration changed, exiting for restart", keys=changed)
                    return 1
                self._controller.step()
                if self._controller.ready:
                    self._kernel_check.step()
        except StoppedError:
            self._log.info("sync interrupted between two transactions")
        except SourceFailedError as error:
            self._log.error("source of objects failed", error=str(error), refused=error.refused)
            return 4 if error.refused else 1
        signal = self._signals.stop
        self._log.info("stopped, the rules stay in place", signal=signal.name if signal else "")
        return 0

    def _start(self) -> None:
        threading.excepthook = self._thread_died
        servers = list(self._servers())
        self._metrics.read(
            "onenth_bind_failures_total",
            lambda: {(server.name,): server.bind_failures for server in servers},
        )
        for server in servers:
            self._cleanups.callback(server.stop)
            server.start()
        self._ports.start()
        self._cleanups.callback(self._ports.stop)
        self._conntrack.start()
        self._cleanups.callback(self._conntrack.stop)
        self._measure_connections()
        self._source.start(self._events.put)
        self._cleanups.callback(self._source.stop)
        self._cleanups.callback(self._events.close)

    def _measure_connections(self) -> None:
        level = self._config.metrics.connections
        found = self._capabilities
        if level != "off":
            tool = found.tool if isinstance(found, Capabilities) else None
            meter = ConnectionMeter(tool, self._families, self._runner, since_written=False)
            connections = ConnectionMetrics(self._metrics, meter, level)
            connections.start()
            self._cleanups.callback(connections.stop)

    def _servers(self) -> Iterator[HttpServer]:
        hard = self._config.bind_address_hard_fail
        if self._config.healthz_bind_address:
            yield HttpServer(
                "health",
                self._config.healthz_bind_address,
                probe_routes(self._health, self._metrics),
                hard_fail=hard,
            )
        if self._config.metrics_bind_address:
            yield HttpServer(
                "metrics",
                self._config.metrics_bind_address,
                {
                    "/healthz": lambda _: Response(200, b"ok"),
                    "/metrics": metrics_route(self._metrics.registry),
                    "/proxyMode": lambda _: Response(200, self._config.mode.encode()),
                    **status_routes(self._reporter.status),
                },
                hard_fail=hard,
                limits=Limits(seconds=RESPONSE_SECONDS, cpu_share=SCRAPE_SHARE),
            )

    def _take_events(self) -> None:
        """Wait for an event or for work, at most a second, and process all events."""
        timeout = min(max(self._controller.wait_until() - time.monotonic(), 0.0), 1.0)
        with contextlib.suppress(queue.Empty):
            # The limit ensures that many events do not delay the sync that they require.
            for count in range(_MAX_EVENTS):
                event = self._events.get(0.0 if count else timeout)
                if event is not None:
                    self._controller.handle(event)
                elif self._signals.stop is not None:
                    return
        if self._signals.log_status:
            self._signals.log_status = False
            self._log.info("status", status=msgspec.to_builtins(self._reporter.status()))

    def _thread_died(self, failure: threading.ExceptHookArgs) -> None:
        self._log.error("thread died", exc_info=failure.exc_value)
        self._events.put(SourceFailed(failure.exc_value or failure.exc_type()))
