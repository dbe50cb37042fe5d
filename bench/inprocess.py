"""The agent's controller in this process, wired as in the daemon."""

from __future__ import annotations

import contextlib
import io
import time
from typing import TYPE_CHECKING

import msgspec

from agent import logs
from agent.cluster.event_recorder import EventRecorder
from agent.cluster.objects import Kind, Node, decode
from agent.cluster.source import ListReplaced
from agent.cluster.watch_decoder import read_line
from agent.serve.health import HealthCheckServer, HealthState
from agent.serve.metrics import Metrics
from agent.serve.reporter import Reporter
from agent.state.endpoint_slices import PendingTriggerTimes
from agent.state.model import Family
from agent.state.node import KernelFacts, NodeSettings
from agent.state.store import Store
from agent.sync.controller import Controller, FamilySync
from agent.sync.scheduler import SyncPeriods, SyncScheduler
from agent.sync.takeover import Takeover
from bench import objects
from bench.bed import Recording, syncer
from tests.fakes.world import FakeLeftovers

if TYPE_CHECKING:
    from collections.abc import Iterator

    from agent.cluster.source import Event
    from agent.kernel.backend_choice import Backend
    from agent.sync.kernel_interface import Kernel
    from bench.bed import Layout

_SETTINGS = NodeSettings(
    name=objects.NODE, cluster_cidrs=(objects.CLUSTER_CIDR,), detect_mode="ClusterCIDR"
)
_NEVER = 86_400.0
_FACTS = KernelFacts(addresses=(f"{objects.NODE_IP}/24",))


class InProcess:
    """A controller of one family that syncs at once whenever something changes.

    Attributes:
        kernel: records what is restored.
        syncer: writes the rules.
        controller: it.
    """

    def __init__(self, kernel: Kernel, backend: Backend, layout: Layout = "auto") -> None:
        """Nothing is written before ``list_all``."""
        families = (Family.V4,)
        metrics = Metrics(families)
        self._ports = HealthCheckServer(lambda: True, lambda _port, _reason: None)
        reporter = Reporter(
            metrics=metrics,
            health=HealthState(60.0, families),
            ports=self._ports,
            flows=lambda _family, _table: None,
            create_event=EventRecorder(None, "node-1").record,
            facts={},
            node=objects.NODE,
            watches_node=True,
        )
        self.kernel = Recording(kernel)
        self.syncer = syncer(self.kernel, backend, layout)
        # A change that meets an audit waits for it; audits are measured apart.
        periods = SyncPeriods(min_period=0.0, audit_period=_NEVER, full_period=_NEVER)
        scheduler = SyncScheduler(periods, time.monotonic, lambda: 0.0)
        triggers, takeover = PendingTriggerTimes(time.time()), Takeover(FakeLeftovers())
        family = FamilySync(Family.V4, self.syncer, scheduler, triggers, takeover)
        self.controller = Controller(
            store=Store(objects.NODE),
            families=[family],
            settings=_SETTINGS,
            facts=lambda _family: _FACTS,
            report=reporter,
            clock=time.monotonic,
        )

    def list_all(self, services: int, endpoints: int) -> None:
        """Take in the made-up cluster, and write it."""
        node = decode(Kind.NODE, msgspec.json.encode(objects.node()))
        if not isinstance(node, Node):
            raise TypeError(node)
        self.handle(ListReplaced(Kind.NODE, (node,)))
        listed, slices = objects.decoded(services, endpoints)
        self.handle(ListReplaced(Kind.SERVICE, listed))
        self.handle(ListReplaced(Kind.SLICE, slices))

    def start(self) -> None:
        """Start the thread."""
        self._ports.start()

    def stop(self) -> None:
        """End the thread."""
        self._ports.stop()

    def take_in(self, line: tuple[Kind, bytes]) -> None:
        """A line of a watch; nothing is written yet."""
        found = read_line(*line)
        if found.event is not None:
            self.controller.handle(found.event)

    def settle(self) -> None:
        """Write what was taken in."""
        self.controller.step()

    def handle(self, event: Event) -> None:
        """One event, and all that it leads to."""
        self.controller.handle(event)
        self.controller.step()


@contextlib.contextmanager
def running(kernel: Kernel, backend: Backend, layout: Layout = "auto") -> Iterator[InProcess]:
    """A controller whose log goes nowhere, with its thread for health check ports."""
    logs.setup("json", stream=io.StringIO())
    made = InProcess(kernel, backend, layout)
    made.start()
    try:
        yield made
    finally:
        made.stop()
