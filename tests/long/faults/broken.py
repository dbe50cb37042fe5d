"""Deliberate bugs to monkeypatch into the agent, to verify that the fault tests detect them.

Usage: ``python -m tests.long.faults.broken [BUG ...]``, where each name is a key of ``BUGS``.
"""

import dataclasses
import subprocess
import sys
from collections.abc import Callable
from typing import Any

from agent.errors import ReadError, RestoreError
from agent.failover.ejection import state_machine
from agent.failover.table.auditor import TableAuditor
from agent.nftables.sync.syncer import NftablesSyncer
from agent.proxy.cluster import api_source, client
from agent.proxy.cluster.source import ListReplaced, Upserted
from agent.proxy.iptables.kernel.iptables import Iptables
from agent.proxy.iptables.sync import audit
from agent.proxy.iptables.sync.syncer import IptablesSyncer
from agent.proxy.state.store import Store
from agent.proxy.sync import controller, family_loop, family_syncer, takeover


def _replace(owner: object, name: str, value: object) -> None:
    if not hasattr(owner, name):
        raise AttributeError(f"{owner} no longer has {name}: update the bug that patches it")
    setattr(owner, name, value)


def _forgets_to_repair() -> None:
    """Disable polls and audits, so outside changes to the rules go undetected."""
    _replace(family_loop.FamilyLoop, "can_check", property(lambda _self: False))


def _only_retries_failed_checks() -> None:
    """Let one unreadable chain fail the whole check, and never do more about it than to retry."""

    def fail(*_: Any) -> None:
        raise ReadError("cannot list the chain")

    _replace(Iptables, "_approximate", fail)
    _replace(audit, "_check_each_table", lambda _, check: [*check("filter"), *check("nat")])
    _replace(family_syncer.FamilySyncer, "distrust_rules", lambda _self: None)


def _loses_failed_changes() -> None:
    """Treat a failed sync in iptables mode as successful, and discard its pending changes."""
    sync = IptablesSyncer.sync

    def forgetful(self: IptablesSyncer, store: Store) -> family_syncer.SyncResult:
        try:
            return sync(self, store)
        except RestoreError:
            self._dirty_chains.clear()
            self.needs_full = False
            return family_syncer.SyncResult(full=False)

    _replace(IptablesSyncer, "sync", forgetful)


def _loses_failed_changes_nftables() -> None:
    """Record a failed nftables sync's changes as applied, while still raising the error."""
    sync = NftablesSyncer.sync

    def forgetful(self: NftablesSyncer, store: Store) -> family_syncer.SyncResult:
        try:
            return sync(self, store)
        except RestoreError:
            self.rules.accept()
            self.needs_full = False
            raise

    _replace(NftablesSyncer, "sync", forgetful)
    # Unless audits happen to be paused, one of them would restore the lost changes.
    _replace(NftablesSyncer, "audit", lambda _self: iter(()))


def _clears_before_relist() -> None:
    """Drop all objects after a failed watch, until the next list."""
    back_off = api_source._Reflector._back_off

    def clear_and_back_off(self: api_source._Reflector, *args: Any, **options: Any) -> None:
        self._source.put(ListReplaced(self.kind, ()))
        back_off(self, *args, **options)

    _replace(api_source._Reflector, "_back_off", clear_and_back_off)


def _merges_lists() -> None:
    """Merge relisted objects into the existing state, so that deleted objects are kept."""

    def replace(self: controller.Controller, event: Any) -> None:
        for obj in event.objects:
            self.handle(Upserted(event.kind, obj))
        self._finish_list(event, {})

    _replace(controller.Controller, "_replace", replace)


def _waits_on_stalled_server() -> None:
    """Wait an hour for an unresponsive API server."""
    request = client.Client._request

    def patient(self: Any, method: str, path: str, timeouts: Any, **parameters: Any) -> Any:
        return request(self, method, path, (timeouts[0], 3600.0), **parameters)

    _replace(client.Client, "_request", patient)


def _hides_conflicts() -> None:
    """Never report that another program keeps changing the rules."""
    _replace(takeover.ConflictDetector, "update", lambda _self, **_: False)


def _forgets_to_repair_failover() -> None:
    """Disable drift detection for the ``onenth-failover`` nftables table."""
    _replace(TableAuditor, "check", lambda _self: None)


def _never_restores_nodes() -> None:
    """Never recheck a node that was found unreachable, so its endpoints stay out of rotation."""
    state_machine._EJECTED_INTERVAL_SECONDS = float("inf")


@dataclasses.dataclass(frozen=True)
class Bug:
    """A deliberate bug, and the faults that must reveal it.

    Attributes:
        inject: Patches the bug into the current process.
        revealed_by: Selects the faults to inject, by a substring of their names.
        backend: An iptables backend (``legacy`` or ``nft``), or ``nftables`` for nftables mode.
    """

    inject: Callable[[], None]
    revealed_by: str
    backend: str = "nft"


BUGS = {
    "forgets-to-repair": Bug(_forgets_to_repair, "tables: flushed"),
    "only-retries-failed-checks": Bug(
        _only_retries_failed_checks, "recovery: reload with an unknown match", backend="legacy"
    ),
    "loses-what-failed": Bug(_loses_failed_changes, "tools: missing"),
    "forgets-to-repair-nftables": Bug(
        _forgets_to_repair, "tables: nftables elements added", backend="nftables"
    ),
    "loses-what-failed-nftables": Bug(
        _loses_failed_changes_nftables, "tools: missing", backend="nftables"
    ),
    "empties-before-it-lists": Bug(_clears_before_relist, "API server: connections cut"),
    "merges-lists": Bug(_merges_lists, "API server: objects missing"),
    "trusts-silence": Bug(_waits_on_stalled_server, "API server: silent"),
    "keeps-quiet": Bug(_hides_conflicts, "others: a kube-proxy"),
    "forgets-to-repair-failover": Bug(_forgets_to_repair_failover, "failover: rule deleted"),
    "never-returns-endpoints": Bug(_never_restores_nodes, "failover: endpoint silent"),
}


def break_it(bug: str) -> None:
    """Inject the named bug into this process. An empty name does nothing."""
    if bug:
        BUGS[bug].inject()


def main(names: list[str]) -> int:
    """Run the fault tests once per named bug (default: all). Return 1 if any goes undetected."""
    undetected = []
    for name in names or BUGS:
        bug = BUGS[name]
        command = [sys.executable, "-m", "tests.long.faults", "--seed", "1", "--runs", "1"]
        command += ["--only", bug.revealed_by, "--broken", name, "--patience", "12"]
        command += ["--backend", bug.backend, "--failover", "full"]
        output = subprocess.run(command, capture_output=True, text=True, check=False).stdout
        detected = "\nFAILED seed" in output and "\n  step " in output
        verdict = "detected" if detected else "NOT DETECTED"
        print(f"{verdict}: {name}", flush=True)
        if not detected:
            undetected.append(name)
            print(output)
    return int(bool(undetected))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
