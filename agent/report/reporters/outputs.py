"""The places that the reporters write to."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from agent.addresses import Family
from agent.proxy.cluster.event_recorder import NodeEvent
from agent.report.condition_tracker import ConditionTracker
from agent.report.metrics.catalog import Metrics
from agent.report.service_events import ServiceEvents
from agent.report.status.document import FamilyStatus


@dataclass(frozen=True, kw_only=True)
class Outputs:
    """Shared by the parts of the ``Reporter``, whose lock guards it.

    Attributes:
        statuses: Each IP family's part of the status, which is updated in place.
        record: ``Journal.record``.
        create_event: Posts a Kubernetes Event about the node.
    """

    statuses: Mapping[Family, FamilyStatus]
    conditions: ConditionTracker
    metrics: Metrics
    record: Callable[..., None]
    create_event: Callable[[NodeEvent], None]
    service_events: ServiceEvents
