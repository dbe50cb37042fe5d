"""A harness for testing the metrics, status and Events that result from the controller's syncs."""

from typing import Any

from agent.addresses import Family
from agent.conditions import Condition
from agent.proxy.cluster.event_recorder import NodeEvent
from agent.proxy.sync.events import SyncEvent
from agent.report.health.agent_health import HealthState
from agent.report.metrics.catalog import Metrics
from agent.report.reporters.reporter import Reporter
from agent.report.status.document import Status
from tests.support.fakes.controller_harness import ControllerHarness

FACTS = {"node": "node-a", "agent": "onenth 0.1.0, Python 3.11", "iptables": "nft 1.8.9"}


class ReportingHarness(ControllerHarness):
    """A controller with fake kernels and a manual clock, wired to the agent's real ``Reporter``.

    ``reporter`` holds additional arguments for that.

    Attributes:
        notices: The Kubernetes Events that the reporter has asked to create.
        has_rules: What the health checks find if they look for Service rules in the kernel.
    """

    def __init__(self, reporter: dict[str, Any] | None = None, **settings: Any) -> None:
        super().__init__(**settings)
        self.notices: list[NodeEvent] = []
        self.has_rules = False
        self._metrics = Metrics(Family)
        self.reporter = Reporter(
            metrics=self._metrics,
            health=HealthState(
                60.0, self.progress, find_rules=lambda: self.has_rules, watches_node=False
            ),
            create_event=self.record,
            facts=FACTS,
            mode="iptables",
            store=self.store,
            **{"node": "node-a"} | (reporter or {}),
        )

    def publish(self, event: SyncEvent) -> None:
        """Pass an event to both observers, in the opposite order to the daemon's."""
        self.reporter.health.observe(event)
        self.reporter.observe(event)

    def record(self, notice: NodeEvent) -> None:
        """Collect a Kubernetes Event in ``notices`` instead of sending it to an API server."""
        self.notices.append(notice)

    def details(self, condition: Condition) -> tuple[str, ...]:
        """Return the text of each case that a condition has in IPv4."""
        return self.status.details(condition, "IPv4")

    def metric(self, name: str, **labels: str) -> float | None:
        """Return the value of a Prometheus sample, or None if there is no such sample."""
        return self._metrics.registry.get_sample_value(name, labels)

    def events(self, name: str) -> list[dict[str, Any]]:
        """Return the details of each event called ``name`` in the agent's status, newest first.

        These are entries in the agent's own history, not Kubernetes Events.
        """
        return [event.details for event in self.status.events if event.event == name]

    @property
    def status(self) -> Status:
        """The agent's current status, as served at ``/statusz``."""
        return self.reporter.status()
