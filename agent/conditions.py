"""The types for declaring conditions: the lasting problems that a node can have.

A condition is the only record of its problem. The log, ``onenth status``, the plugin, the status
page, ``onenth verify`` and the gauges all follow from the conditions that hold. To add one, declare
it in ``agent.report.conditions``, and report its cases in a ``ConditionChecked`` event, or directly
to the ``ConditionTracker``.

Each case consists of the fields to log, which also fill in the ``{placeholders}`` of the
declaration.
"""

import enum
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

#: All current cases of a condition, each under a name. A case is logged when its name is new.
Cases = Mapping[str, Mapping[str, object]]


class Impact(enum.IntEnum):
    """How much a condition matters, most urgent first."""

    #: Services are affected, or can be. The agent is degraded.
    SERVICES = enum.auto()
    #: Services work, but without some of their protection. The agent is degraded.
    PROTECTION = enum.auto()
    #: The agent is healthy, and its summary mentions the condition.
    CAVEAT = enum.auto()
    #: The agent is healthy.
    NOTE = enum.auto()

    @property
    def degrades(self) -> bool:
        """Whether the agent is degraded while such a condition holds."""
        return self <= Impact.PROTECTION


@dataclass(frozen=True, kw_only=True)
class Declaration:
    """How a condition is reported.

    Attributes:
        reason: Identifies the condition in JSON output and in the gauge, so it must remain stable.
        summary: One line that says what is wrong. The first case fills it in.
        label: Up to 13 characters that start each case's row in ``onenth status``.
        detail: The rest of that row.
        digest: One line for all cases, where a row for each would be too much. It can list them
            with ``{names}``.
        message: Logged at ``level`` for each new case.
        resolved: Logged when the last case has ended.
        event: The reason and note of a Kubernetes Event to post for each new case.
        is_shared: Whether a case that both IP families have is logged only once.
    """

    reason: str
    summary: str
    impact: Impact = Impact.SERVICES
    label: str
    detail: str = "{error}"
    digest: str = ""
    message: str
    level: Literal["info", "warning", "error"] = "warning"
    resolved: str = "condition ended"
    event: tuple[str, str] | None = None
    is_shared: bool = False


class Condition(enum.Enum):
    """The base class for a group of conditions. List them with the most urgent first."""

    _value_: Declaration


def case_of(error: str, **fields: object) -> Cases:
    """Return one case, which is logged again if ``error`` changes, or none if that is empty."""
    return {error: {"error": error, **fields}} if error else {}
