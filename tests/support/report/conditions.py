"""Make any declared condition hold, with a made-up case."""

import re

from agent.addresses import Family
from agent.proxy.cluster.source import ApiFailure
from agent.proxy.sync.events import ConditionChecked
from agent.report.condition_tracker import ConditionTracker
from agent.report.conditions import ProxyCondition


def example_case(condition):
    """Return a value for each placeholder in the declaration, such as ``some error``."""
    names = set(re.findall(r"{(\w+)}", repr(condition.value))) - {"family", "message", "names"}
    case = {name: f"some {name}" for name in names}
    return case | {"count": 1} if condition is ProxyCondition.PODS_UNRECOGNIZED else case


def provoke(harness, condition):
    """Make a condition hold in a ``ReportingHarness``."""
    if condition is ProxyCondition.WATCH_FAILING:
        harness.reporter.health.api_failure = lambda: ApiFailure(
            is_denied=False, seconds=9, error="some error"
        )
    elif condition is ProxyCondition.CHANGES_OVERDUE:
        harness.progress.families[Family.V4].requested(has_services=True)
        harness.now += 3600
    else:
        # An unused IP family hides its other conditions.
        family = Family.V6 if condition is ProxyCondition.UNUSED_FAMILY_FAILING else Family.V4
        harness.publish(ConditionChecked(condition, {"one": example_case(condition)}, family))


def active(condition, name="", **fields):
    """Return ``Status.conditions`` for an agent that has just this condition, with one case."""
    tracker = ConditionTracker(lambda *_args, **_fields: None, lambda _event: None)
    tracker.set(condition, {name: example_case(condition) | fields}, Family.V4)
    return tuple(tracker.active())
