"""Report the API objects that are invalid or too large."""

from agent.proxy.cluster.objects import Kind
from agent.proxy.cluster.source import ObjectRejected
from agent.proxy.state.external_addresses import Unserved
from agent.proxy.state.services import WHOLE_OBJECT
from agent.proxy.state.store import Oversized
from agent.proxy.sync import events
from agent.report.conditions import ProxyCondition
from agent.report.reporters.invalid_objects import InvalidObjects
from agent.report.reporters.outputs import Outputs


class ObjectReporter:
    """Handles the results of validating objects. ``invalid`` holds those that have problems."""

    def __init__(self, outputs: Outputs) -> None:
        self.invalid = InvalidObjects(
            lambda kind, number: outputs.metrics.invalid_objects.labels(kind.value).set(number)
        )
        self._out = outputs

    def observe(self, event: events.SyncEvent) -> None:
        """Report an event, or ignore it if it isn't the result of a validation."""
        service_events = self._out.service_events
        match event:
            case ObjectRejected(kind=kind, key=key, reason=reason):
                has_ports = kind in {Kind.SERVICE, Kind.SLICE}
                whole = (
                    [Unserved(WHOLE_OBJECT, f"the {kind.value} is invalid")] if has_ports else []
                )
                self.invalid.update(kind, key, [reason], "invalid object ignored", whole)
            case events.ObjectChecked(kind, key, problems):
                texts = [problem.text for problem in problems]
                refusals = [problem.refusal for problem in problems if problem.refusal]
                self.invalid.update(kind, key, texts, "invalid part of object ignored", refusals)
                if kind is Kind.SERVICE:
                    service_events.set_problems(key, problems)
            case events.ListChecked(kind, invalid):
                self.invalid.keep(kind, invalid)
                if kind is Kind.SERVICE:
                    service_events.keep_problems(invalid)
            case events.OversizedChanged(services):
                self._oversized_changed(services)

    def _oversized_changed(self, services: Oversized) -> None:
        remedy = "split the Service"
        self._out.service_events.set_oversized(
            {key: f"{reason}; {remedy}" for key, (_, reason) in services.items()}
        )
        for family in self._out.statuses:
            cases = {
                str(key): {"service": str(key), "reason": reason, "remedy": remedy}
                for key, (families, reason) in sorted(services.items())
                if family in families
            }
            self._out.conditions.set(ProxyCondition.SERVICES_OVERSIZED, cases, family)
