"""Measure an audit in iptables mode: the periodic check of the kernel's rules for drift.

On the nft backend, netlink notifications tell the agent which chains other programs change, so it
rarely reads a sample of the chains, except after a change that can't be attributed. On legacy,
every audit does, and the agent spaces the audits out to limit their CPU time.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from agent.kernel.subprocess_runner import cpu_seconds_with_children
from agent.modes.iptables.kernel.backend_choice import Backend
from agent.modes.iptables.kernel.iptables import BATCH_SIZES
from agent.modes.iptables.rules.ruleset import RuleSet
from agent.modes.iptables.sync.syncer import IptablesSyncer
from bench import limits
from bench.harness.empty_testbed import VIEW, EmptyTestbed, store, syncer
from bench.harness.figures import Figure
from bench.harness.timing import median, time_call

if TYPE_CHECKING:
    from collections.abc import Iterator

    from agent.state.store import Store
    from bench.harness.scale import Scale

_MS_PER_SECOND = 1000.0
_ROUNDS = 9
#: The simulated seconds over which each backend's share of a core is measured, and its limit.
_IDLE_RUNS = {
    Backend.NFT: (5400, limits.AUDIT_NFT_SHARE),
    Backend.LEGACY: (600, limits.AUDIT_LEGACY_SHARE),
}


def measure(scale: Scale) -> Iterator[Figure]:
    """Measure the CPU time of an audit on nft, and the share of a core that idle audits use."""
    size = f"{scale.services} x {scale.endpoints}"
    state = store(scale.services, scale.endpoints)
    with EmptyTestbed(Backend.NFT) as testbed:
        writer = syncer(testbed.kernel, Backend.NFT)
        testbed.call(writer.sync, state)
        for scenario, change in (
            ("foreign changes", _write_foreign_chain),
            ("unattributed change", rename_foreign_chain),
        ):
            testbed.call(change, testbed)
            cpu_ms = [testbed.call(_audit, writer) * _MS_PER_SECOND for _ in range(_ROUNDS)]
            name = f"audit, nft, {size}, {scenario}"
            yield Figure(name, median(cpu_ms), "ms", details={"ms": cpu_ms})

    if scale.quick:
        return
    for backend, (seconds, limit) in _IDLE_RUNS.items():
        with EmptyTestbed(backend) as testbed:
            share, cpu = testbed.call(_idle_share, testbed, state, seconds)
        name = f"audits, {backend.value}, {size}, share of a core"
        yield Figure(name, share, "x", limit, note=f"up to {cpu:.2f} s per audit")


def _idle_share(testbed: EmptyTestbed, state: Store, seconds: int) -> tuple[float, float]:
    """Return the share of a core that audits use if they are always due, and the seconds for one.

    The syncer's clock skips the idle time between audits.
    """
    skipped = 0.0

    def clock() -> float:
        return time.monotonic() + skipped

    writer = IptablesSyncer(
        RuleSet(VIEW, "auto"),
        testbed.kernel,
        clock,
        batch_characters=BATCH_SIZES[testbed.kernel.tool.backend],
        cpu_clock=cpu_seconds_with_children,
    )
    writer.sync(state)
    started = clock()
    cpu = []
    while skipped < seconds:
        cpu.append(_audit(writer))
        skipped += 1
    return sum(cpu) / (clock() - started), max(cpu)


def _audit(writer: IptablesSyncer) -> float:
    """Run an audit, and return its CPU time in seconds."""
    drift, spent = time_call(writer.audit, tidy=False)
    if drift:
        raise RuntimeError(f"the audit found {drift}")
    return spent.cpu


def _write_foreign_chain(testbed: EmptyTestbed) -> None:
    testbed.bare("*filter\n:OTHERS - [0:0]\n-A OTHERS -j RETURN\nCOMMIT\n")


def rename_foreign_chain(testbed: EmptyTestbed) -> None:
    """Rename another program's chain. The notification doesn't say which chain it was."""
    _write_foreign_chain(testbed)
    testbed.bare("*filter\n-E OTHERS RENAMED\nCOMMIT\n")
