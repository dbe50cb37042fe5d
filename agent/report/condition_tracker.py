"""Keep the list of the conditions that hold, and log how it changes."""

from collections.abc import Callable, Iterator, Mapping
from itertools import islice

from agent import logs
from agent.addresses import Family
from agent.conditions import Cases, Condition
from agent.proxy.cluster.event_recorder import NodeEvent
from agent.report.conditions import CONDITIONS, ProxyCondition
from agent.report.status.document import MAX_ERROR_CHARS, MAX_LISTED, ActiveCondition
from agent.text import abbreviate_list

log = logs.get()

#: A condition holds for the whole node (None), or for an IP family.
_SCOPES = (None, *Family)


class ConditionTracker:
    """Holds the current cases of each condition. ``record`` is ``Journal.record``."""

    def __init__(
        self, record: Callable[..., None], create_event: Callable[[NodeEvent], None]
    ) -> None:
        self._record = record
        self._create_event = create_event
        self._cases: dict[tuple[Condition, Family | None], Cases] = {}

    def set(
        self,
        condition: Condition,
        cases: Cases,
        family: Family | None = None,
        *,
        log_again: bool = False,
    ) -> None:
        """Replace a condition's cases. Log each new one, or that the last one has ended."""
        declared = condition.value
        scopes = _SCOPES if declared.is_shared else (family,)
        known = {name for scope in scopes for name in self.cases(condition, scope)}
        where = {"family": family.value} if family else {}

        before = self.cases(condition, family)
        self._cases[condition, family] = cases
        if before and not cases:
            self._record(log.info, declared.resolved, **where, condition=declared.reason)

        for name, case in cases.items():
            if name in known and not log_again:
                continue
            fields = {**({} if declared.is_shared else where), **case}
            self._record(getattr(log, declared.level), declared.message, **_shortened(fields))
            if declared.event:
                reason, note = declared.event
                note = _fill(note, {"message": declared.message, **fields})
                self._create_event(NodeEvent(reason, "Sync", note))

    def cases(self, condition: Condition, family: Family | None) -> Cases:
        """Return a condition's cases in an IP family or, with None, on the node. Thread-safe."""
        return self._cases.get((condition, family), {})

    def active(self) -> Iterator[ActiveCondition]:
        """Yield the conditions that hold, most urgent first.

        Nothing degrades the agent in an IP family that fails to sync but has no Services.
        """
        for condition in CONDITIONS:
            for family in _SCOPES:
                is_unused = self.cases(ProxyCondition.UNUSED_FAMILY_FAILING, family)
                is_moot = is_unused and condition.value.impact.degrades
                if (cases := self.cases(condition, family)) and not is_moot:
                    yield _describe(condition, cases, family.value if family else "")


def _describe(condition: Condition, cases: Cases, family: str) -> ActiveCondition:
    declared = condition.value
    listed = [{"family": family, **case} for case in islice(cases.values(), MAX_LISTED)]
    return ActiveCondition(
        reason=declared.reason,
        summary=_fill(declared.summary, listed[0]),
        degrades=declared.impact.degrades,
        family=family,
        label=declared.label,
        details=tuple(_fill(declared.detail, case) for case in listed),
        digest=_fill(declared.digest, {**listed[0], "names": abbreviate_list(list(cases))}),
    )


def _shortened(fields: Mapping[str, object]) -> dict[str, object]:
    """Truncate the errors, which can quote a whole transaction."""
    return {
        name: str(value)[:MAX_ERROR_CHARS] if name == "error" else value
        for name, value in fields.items()
    }


def _fill(template: str, fields: Mapping[str, object]) -> str:
    texts = {
        name: ", ".join(value) if isinstance(value, list) else value
        for name, value in _shortened(fields).items()
    }
    return template.format_map(texts)
