"""Build the failover components and connect them to the agent's main loop.

Failover has its own nftables table in each IP family. When a TCP handshake fails, that table's
rules let the client's retransmitted SYN go to another endpoint. They also count the connections
that fail, which a thread reads.

If the ``failover`` setting is ``eject`` or ``full``, background threads also probe other nodes to
detect dead ones, and reset connections to dead endpoints.
"""

import functools
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import TYPE_CHECKING

from agent.addresses import Family
from agent.failover.counting.failure_reader import FailureReader
from agent.failover.ejection.detector_thread import DetectorThread
from agent.failover.ejection.local_ips import LocalIPs
from agent.failover.ejection.node_directory import NodeDirectory
from agent.failover.ejection.peers import NodePeers
from agent.failover.resets.policy import ResetPolicy
from agent.failover.resets.removed_endpoints import RemovedEndpoints
from agent.failover.resets.resetter import Resetter, has_raw_sockets
from agent.failover.table.features import Feature
from agent.failover.table.reader import fast_open_connections
from agent.failover.table.rules import RECOVERED_COUNTER, RETRIES_COUNTER
from agent.failover.table.sets import SetKey
from agent.failover.table.syncer import TableSyncer
from agent.failover.table.writer import TableWriter
from agent.linux.nftables_netlink import read_counter
from agent.linux.ruleset import RulesetPoller
from agent.linux.subprocess_runner import Runner
from agent.linux.worker import Worker, lasting_cases
from agent.proxy.cluster.objects import Key, Node
from agent.proxy.config.settings import Config
from agent.proxy.state.destinations import PortEndpoints
from agent.proxy.state.model import FAILOVER_TABLE, FailoverLevel
from agent.proxy.sync.events import (
    ConditionChecked,
    DestinationsChanged,
    DestinationsChanging,
    FailoverChecked,
    NodesProbed,
    ReportEvent,
    SyncEvent,
    WorkerEvent,
)
from agent.report.conditions import FailoverCondition
from agent.report.metrics.catalog import Metrics

if TYPE_CHECKING:
    from agent.proxy.cluster.client import Client


class FailoverComponents:
    """Owns the failover components, and updates them as the Service rules change.

    At the level ``none``, ``agent.daemon.failover.NoFailover`` stands in for this class.

    Args:
        client: Looks up the IPs of other nodes. None if they come from ``set_nodes`` instead.
        ruleset: Counts the commits to nftables, including those made here.
        report: Publishes an event to the agent's observers, for logs, metrics and status.
        submit: Queues a worker's event for the main loop. Passing None just wakes the loop.
    """

    def __init__(
        self,
        config: Config,
        families: Sequence[Family],
        *,
        client: Client | None,
        runner: Runner,
        ruleset: RulesetPoller,
        metrics: Metrics,
        report: ReportEvent,
        submit: Callable[[WorkerEvent | None], None],
    ) -> None:
        self._level = level = config.failover_level
        self._ejects = level >= FailoverLevel.EJECT
        self._metrics = metrics
        self._report = report
        self._wake = functools.partial(submit, None)

        missing = [Feature.RAW_SOCKETS] if self._ejects and not has_raw_sockets() else []
        self._tables = [TableWriter(family, runner, ruleset, self._wake) for family in families]
        self._syncers = {
            table.family: TableSyncer(
                table,
                report=report,
                clock=time.monotonic,
                audit_period=config.sync_period,
                missing=missing,
            )
            for table in self._tables
        }

        self._full_services: set[tuple[Family, Key]] = set()
        self._directory = NodeDirectory(client)
        self._peers = NodePeers(
            config.hostname_override, self._directory, time.monotonic, LocalIPs().read
        )
        self._detector = DetectorThread(level, self._peers, submit, self._count_probe)
        self._removed = RemovedEndpoints(self._peers.endpoints, time.monotonic)
        self._resetters = {
            family: Resetter(
                family,
                ResetPolicy(level, self._removed),
                dead_nodes=lambda: self._detector.confirmed_dead,
                can_reset=functools.partial(self._can_reset, family),
                submit=submit,
            )
            for family in families
            if self._ejects
        }

        self._failure_readers = {
            table.family: FailureReader(
                table.family, functools.partial(self._handle_if_intact, table), submit
            )
            for table in self._tables
        }

        self._threads: list[NodeDirectory | Worker] = [*self._failure_readers.values()]
        if self._ejects:
            self._threads += [self._directory, *self._resetters.values(), self._detector]

        metrics.failover_retries.read_from(lambda: self._read_counter(RETRIES_COUNTER))
        metrics.failover_recovered.read_from(lambda: self._read_counter(RECOVERED_COUNTER))

    def start(self) -> None:
        """Start the threads that read failures, look up and probe nodes, and reset connections."""
        for thread in self._threads:
            thread.start()

    def observe(self, event: SyncEvent) -> None:
        """Forward an event, such as an endpoint change, to the components that depend on it."""
        if isinstance(event, DestinationsChanging):
            self._syncers[event.family].withdraw(event)
        if isinstance(event, FailoverChecked) and not event.error:
            self._detector.watch(event.family)
            self._failure_readers[event.family].wake()
        if isinstance(event, NodesProbed) and self._detector.confirmed_dead:
            for resetter in self._resetters.values():
                resetter.wake()

        if not isinstance(event, DestinationsChanged):
            return
        self._syncers[event.family].update(event)
        reader = self._failure_readers[event.family]
        reader.handovers.record(event.changes)
        reader.destinations = event.destinations
        if self._ejects:
            self._update_workers(event)

    def step(self) -> None:
        """Do the next batch of work on the failover tables: updating or repairing them.

        Between syncs, the main loop calls this twice a second. If work remains, wake the main loop
        so that it calls this again without waiting.
        """
        self._removed.expire()
        for syncer in self._syncers.values():
            if syncer.step():
                self._wake()

        deciders = self._detector, *self._resetters.values()
        self._report(ConditionChecked(FailoverCondition.WORKER_FAILING, lasting_cases(deciders)))
        readers = self._failure_readers.values()
        self._report(ConditionChecked(FailoverCondition.FAILURES_UNCOUNTED, lasting_cases(readers)))

    def close(self) -> None:
        """Stop the threads, and delete the alternates, which would go stale. The rules stay."""
        for thread in reversed(self._threads):
            thread.stop()
        for table in self._tables:
            self._syncers[table.family].stop()
            table.close()

    def set_nodes(self, nodes: Iterable[Node]) -> None:
        """Take the other nodes' IPs from these objects, instead of looking them up."""
        self._directory.replace(nodes)

    def table(self, family: Family) -> TableSyncer:
        """Return the syncer of an IP family's failover table."""
        return self._syncers[family]

    def fast_open_connections(self, family: Family) -> Collection[SetKey]:
        """Return the TCP Fast Open connections whose SYN carried data and has had no reply yet.

        Thread-safe.
        """
        return fast_open_connections(family)

    def _update_workers(self, event: DestinationsChanged) -> None:
        """Tell the threads that probe nodes and reset connections about a sync."""
        at_full = [change for change in event.changes if self._resets_on_death(change.after)]
        self._full_services -= {(event.family, change.service) for change in event.changes}
        self._full_services |= {(event.family, change.service) for change in at_full}

        removed_ips = self._removed.record(at_full)
        self._peers.endpoints.update(event.family, event.changes)
        self._detector.confirms_deaths = bool(self._full_services)
        self._detector.update(removed_ips)

        resetter = self._resetters[event.family]
        resetter.destinations = event.destinations
        if any(change.before and not self._resets_on_death(change.before) for change in at_full):
            resetter.rescan()
        if any(change.after and not change.before for change in event.changes):
            resetter.wake()

    def _resets_on_death(self, destinations: Iterable[PortEndpoints]) -> bool:
        """Return whether a Service with these ports loses its connections to a dead node."""
        return any(
            destination.port.failover_on(self._level) is FailoverLevel.FULL
            for destination in destinations
        )

    def _can_reset(self, family: Family) -> bool:
        return self._syncers[family].can_reset

    def _handle_if_intact(self, table: TableWriter) -> int | None:
        return table.handle if self._syncers[table.family].is_intact else None

    def _count_probe(self, ip: str) -> None:
        family = Family.of(ip)
        self._metrics.failover_probes.labels(family.value).inc()

    def _read_counter(self, name: str) -> dict[tuple[str, ...], float]:
        families = [table.family for table in self._tables]
        counts = {family.value: read_counter([family], FAILOVER_TABLE, name) for family in families}
        return {(family,): count for family, count in counts.items() if count is not None}
