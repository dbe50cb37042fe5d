"""Reduce the agent's conditions and progress to its overall state and a one-line summary."""

from collections.abc import Sequence
from typing import NamedTuple

from agent.conditions import Impact
from agent.report.conditions import CONDITIONS, ProxyCondition
from agent.report.status.document import ActiveCondition, AgentState, FamilyStatus


class Summary(NamedTuple):
    """The agent's overall state, with a one-line explanation such as its most urgent problem."""

    state: AgentState
    text: str


def summarize(families: Sequence[FamilyStatus], conditions: Sequence[ActiveCondition]) -> Summary:
    """Determine the agent's overall state. ``conditions`` starts with the most urgent."""
    if conditions and conditions[0].degrades:
        return Summary(AgentState.DEGRADED, conditions[0].summary)

    reason = ProxyCondition.UNUSED_FAMILY_FAILING.value.reason
    unused = {condition.family for condition in conditions if condition.reason == reason}
    families = [each for each in families if each.family not in unused]
    if not all(family.last_sync for family in families):
        return Summary(AgentState.STARTING, "Starting")
    if any(family.pending_seconds is not None for family in families):
        return Summary(AgentState.HEALTHY, "Changes are pending")

    caveats = {each.value.reason for each in CONDITIONS if each.value.impact is Impact.CAVEAT}
    texts = (condition.summary for condition in conditions if condition.reason in caveats)
    return Summary(AgentState.HEALTHY, next(texts, "Healthy: rules are up to date"))
