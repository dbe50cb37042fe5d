"""Send a ``HealthState`` the events that the main loop would."""

from agent.addresses import Family
from agent.errors import ReadError
from agent.proxy.cluster.objects import REQUIRED_KINDS
from agent.proxy.iptables.rules.ruleset import RuleSet
from agent.proxy.iptables.sync.syncer import IptablesSyncer
from agent.proxy.state.model import NodeConfig
from agent.proxy.sync import events
from agent.proxy.sync.family_syncer import SyncResult
from agent.report.health.agent_health import HealthState
from tests.support.fakes.kernel import FakeKernel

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
