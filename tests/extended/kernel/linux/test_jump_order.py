"""Tests for repairing onenth's jumps from built-in chains after another program reorders them."""

from __future__ import annotations

import contextlib
import threading
from typing import TYPE_CHECKING

import pytest

from agent.kernel.subprocess_runner import SubprocessRunner
from agent.kernel.table_monitor import TableMonitor
from agent.modes.iptables.kernel import backend_choice
from agent.modes.iptables.kernel.backend_choice import Backend
from agent.modes.iptables.kernel.iptables import Iptables
from agent.modes.iptables.rules import chain_names
from agent.modes.iptables.rules.ruleset import RuleSet
from agent.modes.iptables.sync.syncer import IptablesSyncer
from agent.state.model import Family, NodeConfig
from agent.state.store import Store
from agent.sync.family_syncer import Drift
from tests.support.decoded import NODE, endpoint_slice, service

if TYPE_CHECKING:
    from agent.testbed.namespaces import Namespace

FOREIGN_RULE = "-s 192.0.2.1/32 -j ACCEPT"


@pytest.mark.parametrize("backend", list(Backend), ids=lambda backend: backend.value)
def test_reordered_jumps_are_repaired_atomically(backend: Backend, namespace: Namespace) -> None:
    """The periodic rule check (``audit``) detects the wrong order, and a full sync repairs it.

    No jump may be missing at any point during the repair.
    """
    with contextlib.closing(TableMonitor()) as monitor:
        namespace.call(_reorder_and_repair, backend, monitor)


def _reorder_and_repair(backend: Backend, monitor: TableMonitor) -> None:
    """Run the body of the test. Must be called inside the test's network namespace."""
    tool = backend_choice.installed(SubprocessRunner())[backend]
    assert tool is not None
    kernel = Iptables(tool, Family.V4, runner=SubprocessRunner(), monitor=monitor)
    store = Store(NODE)
    store.put_service(service("web", "10.96.0.1"))
    store.put_slice(endpoint_slice("10.0.0.1", service="web"))
    rules = RuleSet(NodeConfig(Family.V4, NODE, localhost_node_ports=True))
    syncer = IptablesSyncer(rules, kernel, lambda: 0.0)
    syncer.sync(store)
    original = kernel.chain("filter", "FORWARD")
    assert original is not None
    assert syncer.audit() == []

    first, second, *rest = original
    moved = [second, f"-A FORWARD {FOREIGN_RULE}", *rest, first]
    _write(kernel, "-F FORWARD", *moved)
    assert syncer.audit() == [Drift("filter", "FORWARD", "jump order")]

    seen: list[list[str] | None] = []
    done = threading.Event()

    def poll_chain() -> None:
        while not done.is_set():
            seen.append(kernel.chain("filter", "FORWARD"))

    reader = threading.Thread(target=poll_chain)
    reader.start()
    syncer.sync(store, full=True)
    done.set()
    reader.join()

    assert kernel.chain("filter", "FORWARD") == [*original, f"-A FORWARD {FOREIGN_RULE}"]
    assert syncer.audit() == []
    assert {tuple(sorted(lines or ())) for lines in seen} == {tuple(sorted(moved))}

    # The kubelet also manages the jump to KUBE-FIREWALL, so the audit ignores its position.
    guard = f"-A INPUT -j {chain_names.KUBELET_FIREWALL}"
    _write(kernel, guard.replace("-A", "-D"), guard)
    assert syncer.audit() == []


def _write(kernel: Iptables, *lines: str) -> None:
    """Modify the filter table as another program would, through a separate ``Iptables`` object."""
    other = Iptables(kernel.tool, kernel.family, runner=SubprocessRunner())
    other.restore("\n".join(["*filter", *lines, "COMMIT", ""]))
