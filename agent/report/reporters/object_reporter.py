"""Report the API objects that are invalid or too large."""

import itertools
from collections.abc import Collection, Iterable, Sequence

from agent import logs
from agent.proxy.cluster.objects import Key, Kind
from agent.proxy.cluster.source import ObjectRejected
from agent.proxy.state.external_addresses import ClosedFamily, IgnoredAddress, Refusal, Unserved
from agent.proxy.state.services import WHOLE_OBJECT
from agent.proxy.state.store import Oversized
from agent.proxy.sync import events
from agent.report.conditions import ProxyCondition
from agent.report.reporters.outputs import Outputs
from agent.report.status.document import MAX_ERROR_CHARS, MAX_LISTED, InvalidObject, UnservedPart

log = logs.get()


class ObjectReporter:
    """Tracks invalid API objects until they are fixed or deleted, and logs each problem once."""

    def __init__(self, outputs: Outputs) -> None:
        self._out = outputs
        self._objects: dict[tuple[Kind, Key | None], InvalidObject] = {}
        self._unserved: dict[tuple[Kind, Key | None], list[UnservedPart]] = {}

    def observe(self, event: events.SyncEvent) -> None:
        """Report an event, or ignore it if it isn't the result of a validation."""
        service_events = self._out.service_events
        match event:
            case ObjectRejected(kind=kind, key=key, reason=reason):
                has_ports = kind in {Kind.SERVICE, Kind.SLICE}
                whole = (
                    [Unserved(WHOLE_OBJECT, f"the {kind.value} is invalid")] if has_ports else []
                )
                self._update(kind, key, [reason], "invalid object ignored", whole)
            case events.ObjectChecked(kind, key, problems):
                texts = [problem.text for problem in problems]
                refusals = [problem.refusal for problem in problems if problem.refusal]
                self._update(kind, key, texts, "invalid part of object ignored", refusals)
                if kind is Kind.SERVICE:
                    service_events.set_problems(key, problems)
            case events.ListChecked(kind, invalid):
                self._keep(kind, invalid)
                if kind is Kind.SERVICE:
                    service_events.keep_problems(invalid)
            case events.OversizedChanged(services):
                self._oversized_changed(services)

    def invalid_objects(self, about: str = "") -> tuple[InvalidObject, ...]:
        """Return up to 100 invalid objects for the status document.

        If ``about`` is a ``namespace/name`` or an IP, the objects that have this name, or on which
        this IP is ignored, come first.
        """
        objects: Iterable[InvalidObject] = self._objects.values()
        if about:
            objects = sorted(objects, key=lambda invalid: not invalid.is_about(about))
        return tuple(itertools.islice(objects, MAX_LISTED))

    def unserved(self) -> tuple[UnservedPart, ...]:
        """Return up to 100 parts that clients can't use, with the objects taking turns."""
        turns = itertools.zip_longest(*self._unserved.values())
        return tuple(itertools.islice(filter(None, itertools.chain(*turns)), MAX_LISTED))

    def _update(
        self,
        kind: Kind,
        key: Key | None,
        reasons: Sequence[str],
        event: str = "",
        refusals: Sequence[Refusal] = (),
    ) -> None:
        """Replace the recorded problems of one object, and log a warning for each new one.

        Args:
            kind: The object's kind.
            key: The object's namespace and name, or None if they are unknown.
            reasons: All of its current problems; empty if it is now valid or has been deleted.
            event: The log message for the warnings.
            refusals: Those of its parts that clients can't use.
        """
        before = self._objects.pop((kind, key), None)
        if not before and not reasons:
            return
        name = str(key or "(no name)")
        self._unserved.pop((kind, key), None)
        known = before.reasons if before else ()
        reasons = [reason[:MAX_ERROR_CHARS] for reason in reasons]
        new = [reason for reason in reasons if reason not in known]
        if reasons:
            self._objects[kind, key] = InvalidObject(
                kind.value,
                name,
                tuple(reasons),
                tuple(each for each in refusals if isinstance(each, IgnoredAddress)),
                tuple(each for each in refusals if isinstance(each, ClosedFamily)),
            )
        if refusals:
            self._unserved[kind, key] = [
                UnservedPart(name, each.subject, str(each)[:MAX_ERROR_CHARS]) for each in refusals
            ]

        for reason in new:
            log.warning(event, kind=kind.value, object=name, reason=reason)
        if not reasons:
            log.info("invalid object fixed or deleted", kind=kind.value, object=name)

        if bool(known) != bool(reasons):
            self._out.metrics.invalid_objects.labels(kind.value).inc(1 if reasons else -1)

    def _keep(self, kind: Kind, invalid: Collection[Key | None]) -> None:
        """Keep tracking the objects in ``invalid``, and forget all other objects of this kind."""
        for known, key in list(self._objects):
            if known is kind and key not in invalid:
                self._update(kind, key, [])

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
