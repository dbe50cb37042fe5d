"""Record progress behind a ``HealthState`` as the main loop would."""

from agent.addresses import Family
from agent.report.health.agent_health import HealthState


def finish_lists(state: HealthState) -> None:
    state.progress.unlisted.clear()


def request_sync(state: HealthState, family: Family) -> None:
    state.progress.families[family].requested(has_services=True)


def finish_sync(state: HealthState, family: Family) -> None:
    state.progress.families[family].succeeded(has_quarantined=False)


def fail_sync(state: HealthState, family: Family, *, has_services: bool = True) -> None:
    state.progress.families[family].requested(has_services=has_services)
    state.progress.families[family].failed()
