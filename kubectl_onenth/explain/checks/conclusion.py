"""The result type shared by all checks of ``kubectl onenth explain``.

The *verdict* is the one-line summary at the top of the output. It is based on the most severe
conclusion.
"""

from __future__ import annotations

import enum
from typing import TYPE_CHECKING

import msgspec

from agent.state.model import Family
from kubectl_onenth.objects.readiness import why_not_ready
from kubectl_onenth.reports.lines import pod_list

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from kubectl_onenth.objects.pod_object import PodObject


class Severity(enum.Enum):
    """How a conclusion affects the client, most severe first. The values appear in JSON output."""

    #: A client that should be able to connect can't. Only this severity causes exit code 1.
    FAULT = "fault"
    #: We can't rule out that every connection fails, so the verdict must not claim success.
    INCONCLUSIVE = "inconclusive"
    NOTE = "note"


class Conclusion(msgspec.Struct, frozen=True):
    """A reason why connections fail or might fail, or another observation worth reporting.

    Attributes:
        text: A phrase that can serve as the verdict, such as "the pods have no IPv6 address".
        notes: Sentences that give the evidence, and a suggested fix if the evidence supports one.
        family: The affected IP family, or None if the conclusion isn't specific to one.
    """

    text: str
    notes: tuple[str, ...] = ()
    severity: Severity = Severity.FAULT
    family: Family | None = None

    @property
    def is_fault(self) -> bool:
        """Whether this is a definite failure, as opposed to a possible one or a note."""
        return self.severity is Severity.FAULT

    def downgraded(self) -> Conclusion:
        """Return this conclusion with FAULT lowered to NOTE. Other severities are unchanged."""
        return msgspec.structs.replace(self, severity=Severity.NOTE) if self.is_fault else self

    def with_unready_pods(self, pods: Sequence[PodObject]) -> Conclusion:
        """Add that these failing pods, if any, are endpoints even though they aren't ready.

        Such a pod may be misconfigured or merely starting, so neither is given as the cause.
        """
        if not pods:
            return self
        names = pod_list(pod.name for pod in pods)
        text = f"{self.text}; publishNotReadyAddresses sends connections to the unready {names}"
        note = f"Pod {pods[0].name} is not ready: {why_not_ready(pods[0])}."
        return msgspec.structs.replace(self, text=text, notes=(*self.notes, note))


def has_fault(conclusions: Iterable[Conclusion]) -> bool:
    """Return whether any of the conclusions is a definite failure."""
    return any(conclusion.is_fault for conclusion in conclusions)
