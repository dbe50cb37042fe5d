"""Measure an audit in iptables mode: the periodic check of the kernel's rules for drift.

On the nft backend, netlink notifications tell the agent when another program changes any rules. If
there were no such changes, the audit ends early. Otherwise, it hashes a sample of the chains and
compares the hashes with those recorded when the chains were synced.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.modes.iptables.kernel.backend_choice import Backend
from bench import limits
from bench.harness import objects
from bench.harness.empty_testbed import EmptyTestbed, store, syncer
from bench.harness.figures import Figure
from bench.harness.scale import SERVICES
from bench.harness.timing import median, time_call

if TYPE_CHECKING:
    from collections.abc import Iterator

    from bench.harness.scale import Scale

_MS_PER_SECOND = 1000.0
_ROUNDS = 9
#: Number of audits needed to cover every chain. Each samples at least 5% of the chains, but the
#: sample size is rounded down, so 20 audits may not be enough.
_AUDITS_PER_PASS = 21
_LEGACY_ENDPOINTS = 5


def measure(scale: Scale) -> Iterator[Figure]:
    """Measure the CPU time of an audit, with and without rule changes by other programs."""
    size = f"{scale.services} x {scale.endpoints}"
    with EmptyTestbed(Backend.NFT) as testbed:
        writer = syncer(testbed.kernel, Backend.NFT)
        state = store(scale.services, scale.endpoints)
        testbed.call(writer.sync, state)

        def rounds(count: int, *, foreign_changes: bool) -> list[float]:
            cpu_ms = []
            for number in range(count):
                if foreign_changes:
                    _add_foreign_rule(testbed, number)
                differences, spent = time_call(writer.audit, tidy=False)
                if differences:
                    raise RuntimeError(f"the audit found {differences}")
                cpu_ms.append(spent.cpu * _MS_PER_SECOND)
            return cpu_ms

        def figure(scenario: str, count: int, *, foreign_changes: bool) -> Figure:
            cpu_ms = testbed.call(rounds, count, foreign_changes=foreign_changes)
            name = f"audit, nft, {size}, {scenario}"
            return Figure(name, median(cpu_ms), "ms", details={"ms": cpu_ms})

        yield figure("no foreign changes", _ROUNDS, foreign_changes=False)
        yield figure("foreign changes, first pass", _AUDITS_PER_PASS, foreign_changes=True)
        yield figure("foreign changes", _ROUNDS, foreign_changes=True)
        testbed.call(writer.sync, state, full=True)
        yield figure("foreign changes, after a full sync", _ROUNDS, foreign_changes=True)
    if not scale.quick:
        yield _legacy()


def _legacy() -> Figure:
    """Compare reading the rules with python-iptables and with iptables-save, on iptables-legacy.

    Audits alternate between the two methods. One Service's endpoints change before each audit.
    """
    name = f"audit, legacy, {SERVICES} x {_LEGACY_ENDPOINTS}, python-iptables vs. iptables-save"
    spent: dict[bool, list[float]] = {True: [], False: []}
    with EmptyTestbed(Backend.LEGACY) as testbed:
        writer = syncer(testbed.kernel, Backend.LEGACY)
        state = store(SERVICES, _LEGACY_ENDPOINTS)
        writer.prepare(state)
        testbed.call(writer.sync, state)
        testbed.call(writer.audit)  # the first audit after a full sync reads everything

        for number, has_library in enumerate([True, False] * _ROUNDS):
            pods = objects.pods_of(number + 1, _LEGACY_ENDPOINTS)
            state.put_slice(objects.decoded_slice(objects.endpoint_slice(number, pods)))
            testbed.call(writer.sync, state)
            testbed.kernel.has_library = has_library
            drift, cost = testbed.call(time_call, writer.audit)
            if drift or testbed.kernel.has_library != has_library:
                raise RuntimeError(f"the audit failed: {drift}")
            spent[has_library].append(cost.cpu * _MS_PER_SECOND)

    library, text = median(spent[True]), median(spent[False])
    note = f"{library:.0f} ms vs. {text:.0f} ms of CPU"
    return Figure(name, library / text, "x", limits.AUDIT_LEGACY_SHARE, note=note)


def _add_foreign_rule(testbed: EmptyTestbed, number: int) -> None:
    """Add a chain and a rule, as another program would."""
    testbed.bare(f"*filter\n:OTHERS-{number} - [0:0]\n-A OTHERS-{number} -j RETURN\nCOMMIT\n")
