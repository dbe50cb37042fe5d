"""Send a ``HealthState`` the events that the main loop would."""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.cluster.objects import REQUIRED_KINDS
from agent.errors import ReadError
from agent.modes.iptables.rules.ruleset import RuleSet
from agent.modes.iptables.sync.syncer import IptablesSyncer
from agent.state.addresses import Family
from agent.state.model import NodeConfig
from agent.sync import events
from agent.sync.family_syncer import SyncResult
from tests.support.fakes.kernel import FakeKernel

if TYPE_CHECKING:
    from agent.serve.health import HealthState

_SYNCER = IptablesSyncer(RuleSet(NodeConfig(Family.V4, "node-a")), FakeKernel(), lambda: 0.0)


def finish_lists(state: HealthState) -> None:
    for kind in REQUIRED_KINDS:
        state.observe(events.ListChecked(kind, ()))


def request_sync(state: HealthState, family: Family) -> None:
    state.observe(events.SyncRequested(family, has_services=True))


def finish_sync(state: HealthState, family: Family) -> None:
    state.observe(events.Synced(family, SyncResult(full=True), _SYNCER, 0.1, ()))


def fail_sync(state: HealthState, family: Family, *, has_services: bool = True) -> None:
    state.observe(events.SyncRequested(family, has_services))
    state.observe(events.SyncFailed(family, ReadError("injected"), 0.1, 1.0, full=True))
