"""A controller in memory with the agent's real reports."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from agent.serve.health import HealthState
from agent.serve.metrics import Metrics
from agent.serve.reporter import Reporter
from agent.state.model import Family
from tests.support.fakes.controller_harness import ControllerHarness

if TYPE_CHECKING:
    from agent.cluster.event_recorder import NodeEvent
    from agent.serve.agent_status import Status

FACTS = {"node": "node-a", "agent": "onenth 0.1.0, Python 3.11", "iptables": "nft 1.8.9"}


class ReportingHarness(ControllerHarness):
    """A controller harness that reports as in the daemon.

    Attributes:
        notices: requested Kubernetes Events.
    """

    def __init__(self) -> None:
        super().__init__()
        self.notices: list[NodeEvent] = []
        self._metrics = Metrics(Family)
        self.reporter = Reporter(
            metrics=self._metrics,
            health=HealthState(
                60.0,
                Family,
                monotonic=lambda: self.now,
                wall=lambda: 1_700_000_000 + self.now,
            ),
            create_event=self.record,
            facts=FACTS,
            mode="iptables",
            node="node-a",
            watches_node=False,
        )
        self.controller.report = self.reporter.observe

    def record(self, notice: NodeEvent) -> None:
        """Keep a requested Event."""
        self.notices.append(notice)

    def metric(self, name: str, **labels: str) -> float | None:
        """A sample; None if it is absent."""
        return self._metrics.registry.get_sample_value(name, labels)

    def events(self, name: str) -> list[dict[str, Any]]:
        """The details of the events of a name in the status, newest first."""
        return [event.details for event in self.status.events if event.event == name]

    @property
    def status(self) -> Status:
        """The present status."""
        return self.reporter.status()
