"""An ``IptablesSyncer`` with a store, a fake kernel and a manual clock."""

import contextlib
import math
from typing import Any

from agent.addresses import Family
from agent.errors import RestoreError
from agent.proxy.iptables.rules.ruleset import Layout, RuleSet
from agent.proxy.iptables.sync.syncer import IptablesSyncer
from agent.proxy.state.model import NodeConfig
from agent.proxy.state.store import Store
from agent.proxy.sync.drift import Drift
from agent.proxy.sync.family_syncer import SyncResult
from tests.support.clock import Clock
from tests.support.decoded import NODE, endpoint_slice, service
from tests.support.fakes.kernel import FakeKernel, without_stamp
from tests.support.fakes.walk import Packet, outcome_probabilities

#: The chains of the Service port shop/web:http and of its endpoint 10.0.0.1.
SVC, SEP = "KUBE-SVC-67NZLRHBNDSAWJRO", "KUBE-SEP-CABXVTEVWWXCT3SI"
_DEFAULT_NODE = NodeConfig(Family.V4, NODE)


class IptablesNode:
    """A node with ``services`` unsynced Services: ``sN`` leads from 10.96.0.N to 10.0.0.N."""

    def __init__(
        self,
        services: int = 0,
        *,
        batch: float = math.inf,
        layout: Layout = "flat",
        config: NodeConfig = _DEFAULT_NODE,
    ) -> None:
        self.clock = Clock()
        self.store = Store(NODE)
        self.kernel = FakeKernel(batch_characters=batch)
        self.syncer = IptablesSyncer(RuleSet(config, layout), self.kernel, self.clock)
        self._services = services
        self._layout: Layout = layout
        for number in range(1, services + 1):
            self.put(f"s{number}", number, f"10.0.0.{number}")

    def put(self, name: str = "web", number: int = 1, *ips: str, **spec: Any) -> None:
        """Store a Service at ``10.96.0.{number}``, and replace its endpoints if given ``ips``."""
        self.store.put_service(service(name, f"10.96.0.{number}", **spec))
        if ips:
            self.store.put_slice(endpoint_slice(*ips, service=name))

    def restart(self) -> None:
        """Replace the syncer with one that knows nothing of earlier syncs."""
        rules = RuleSet(self.syncer.node, self._layout)
        self.syncer = IptablesSyncer(rules, self.kernel, self.clock)

    def sync(self, *, full: bool = False, attempts: int = 1) -> SyncResult:
        """Sync, ignoring a RestoreError in all but the last of the attempts."""
        if full:
            self.syncer.distrust_rules()
        for _ in range(attempts - 1):
            with contextlib.suppress(RestoreError):
                return self.syncer.sync(self.store)
        return self.syncer.sync(self.store)

    def audit(self) -> list[Drift]:
        return [item for drift in self.syncer.audit() for item in drift]

    def tables(self) -> dict[str, dict[str, list[str]]]:
        """Return the kernel's rules by table and chain, without the write stamp."""
        return {
            name: without_stamp(self.kernel.texts(name)) for name in ("nat", "filter", "mangle")
        }

    def matches_full_sync(self) -> bool:
        """Return whether syncing the same state into an empty kernel produces the same rules."""
        other = IptablesNode(layout=self._layout, config=self.syncer.node)
        other.store = self.store
        other.syncer.rules.quarantined = set(self.syncer.rules.quarantined)
        other.sync()
        return self.tables() == other.tables()

    def broken(self) -> set[int]:
        """Return the numbers of the Services ``sN`` whose traffic doesn't reach their endpoint."""
        return {
            n
            for n in range(1, self._services + 1)
            if outcome_probabilities(self.kernel, Packet(f"10.96.0.{n}", 80))
            != {f"to 10.0.0.{n}:8080": 1}
        }
