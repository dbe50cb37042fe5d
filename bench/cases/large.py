"""Measure iptables mode with 20,000 Services, to find costs that grow faster than the cluster.

The steps measured are compiling the rules, the first sync, a later full sync, an endpoint change,
and an audit (drift check). Each is also measured with 5,000 Services, and the note next to its
result compares the actual growth with the expected growth. The results have no pass/fail limits.
"""

from __future__ import annotations

import dataclasses
import itertools
from typing import TYPE_CHECKING

from agent.modes.iptables.kernel.backend_choice import Backend
from bench.cases.audit import rename_foreign_chain
from bench.harness import objects
from bench.harness.empty_testbed import EmptyTestbed, store, syncer
from bench.harness.figures import Figure
from bench.harness.timing import median, time_call

if TYPE_CHECKING:
    from collections.abc import Iterator

    from agent.modes.iptables.sync.syncer import IptablesSyncer
    from agent.state.store import Store
    from bench.harness.scale import Scale

_SERVICES, _ENDPOINTS, _SIZE_RATIO = 20_000, 5, 4
_CHANGES = 5
#: Yields numbers for replacement pods. A pod's number determines its IP. Both iptables backends are
#: measured on the same cached Services, so they share this counter. Otherwise, the second run would
#: repeat the first run's updates, which would no longer change anything.
_UNUSED_PODS = itertools.count(_SERVICES * _ENDPOINTS)


@dataclasses.dataclass(frozen=True)
class _StepTimes:
    """The CPU time of each step in seconds."""

    compiled: float
    first: float
    again: float
    endpoint: float
    audit: float


def measure(_scale: Scale) -> Iterator[Figure]:
    """Measure both cluster sizes on both backends."""
    for backend in Backend:
        small = _all_steps(backend, _SERVICES // _SIZE_RATIO)
        large = _all_steps(backend, _SERVICES)
        for step, name, grows in (
            ("compiled", "compiling", True),
            ("first", "first sync", True),
            ("again", "later full sync", True),
            ("endpoint", "one endpoint", False),
            ("audit", "audit, unattributed change", True),
        ):
            seconds, baseline = getattr(large, step), getattr(small, step)
            growth = seconds / baseline / (_SIZE_RATIO if grows else 1)
            yield Figure(
                f"{name}, {backend.value}, {_SERVICES} x {_ENDPOINTS}, CPU",
                seconds,
                "s",
                note=f"{growth:.2f} x the time expected with {'linear' if grows else 'no'} growth"
                f" from {_SERVICES // _SIZE_RATIO} Services ({baseline:.3g} s)",
                details={"growth": growth, "small": baseline},
            )


def _all_steps(backend: Backend, services: int) -> _StepTimes:
    state = store(services, _ENDPOINTS)
    with EmptyTestbed(backend) as testbed:
        writer = syncer(testbed.kernel, backend)
        _, compiled = time_call(lambda: writer.prepare(state))
        return testbed.call(_kernel_steps, testbed, writer, state, compiled.cpu)


def _kernel_steps(
    testbed: EmptyTestbed, writer: IptablesSyncer, state: Store, compiled: float
) -> _StepTimes:
    _, first = time_call(lambda: writer.sync(state))
    _, again = time_call(lambda: writer.sync(state, full=True))
    changes = []
    for number in range(_CHANGES):
        pods = [*objects.pods_of(number, _ENDPOINTS)[1:], next(_UNUSED_PODS)]
        state.put_slice(objects.decoded_slice(objects.endpoint_slice(number, pods)))
        changes.append(time_call(lambda: writer.sync(state))[1].cpu)
    rename_foreign_chain(testbed)
    _, audit = time_call(writer.audit)
    return _StepTimes(compiled, first.cpu, again.cpu, median(changes), audit.cpu)
