"""Measure the first full sync of a node, and a full sync over existing rules.

The results compare CPU time (see ``bench.harness.timing``). The agent is measured from compiled
rules until the kernel accepts them; ``bench.cases.startup`` measures the compilation. A bare
restore gets prepared input.

The baseline for nft is one restore of all rules in kube-proxy's order. At the full size it runs on
legacy, because it takes too long on nft. The baseline for legacy is a bare restore of the agent's
own input, whose order is faster to restore.
"""

from __future__ import annotations

import functools
from collections import defaultdict
from typing import TYPE_CHECKING, Any, NamedTuple

from agent.errors import ToolTimeoutError
from agent.modes.iptables.kernel.backend_choice import Backend
from agent.modes.iptables.rules.ruleset import RuleSet
from bench import limits
from bench.harness.empty_testbed import TIMEOUT, VIEW, EmptyTestbed, Recording, store, syncer
from bench.harness.figures import Figure
from bench.harness.kubeproxy import one_restore
from bench.harness.timing import Spent, median, spend

if TYPE_CHECKING:
    from collections.abc import Iterator

    from bench.harness.daemon import Clusters
    from bench.harness.scale import Scale


#: Times on nft by number of Services: first syncs, and full syncs over existing rules.
#: ``bench.cases.audit`` runs the same syncs and adds its samples.
FIRST: defaultdict[int, list[Spent]] = defaultdict(list)
AGAIN: defaultdict[int, list[Spent]] = defaultdict(list)


class Written(NamedTuple):
    """The times of a first sync and of a full sync over its rules."""

    first: Spent
    again: Spent


class Legacy(NamedTuple):
    """Times on the legacy backend.

    Attributes:
        agent: the agent's first sync.
        same: a bare restore of the agent's input.
        theirs: a bare restore in kube-proxy's order.
    """

    agent: Spent
    same: Spent
    theirs: Spent


def measure(scale: Scale, _clusters: Clusters) -> Iterator[Figure]:
    """Measure how full syncs scale, and compare them with bare restores on both backends."""
    size = f"{scale.services} x {scale.endpoints}"
    yield _growth(scale)
    yield _against_single(scale)
    figure, legacy = _legacy(scale)
    yield figure
    first, again = _nft(scale.services, scale.endpoints, scale.runs)
    hint = "; 4.65 x at 5000, where legacy takes ten times as long" if scale.quick else ""
    for order, bare, target in (
        ("in kube-proxy's order", legacy.theirs, scale.legacy_times),
        ("in our order", legacy.same, None),
    ):
        yield Figure(
            f"first sync, nft, {size}, over legacy {order}",
            first.cpu / bare.cpu,
            "x",
            target,
            note=f"{first.cpu:.2f} s of CPU over {bare.cpu:.2f} s; {first.wall:.2f} s passed{hint}",
            details=_details(agent=first, bare=bare),
        )
    yield Figure(
        f"full sync over live rules, nft, {size}, over the first",
        again.cpu / first.cpu,
        "x",
        limits.RESYNC_OVER_FIRST,
        note=f"{again.cpu:.2f} s of CPU, {again.wall:.2f} s passed",
        details=_details(first=first, again=again),
    )


def _against_single(scale: Scale) -> Figure:
    size = f"{scale.single} x {scale.endpoints}"
    first_sync = _nft(scale.single, scale.endpoints, scale.runs).first
    text = _as_kube_proxy(scale.single, scale.endpoints)
    with EmptyTestbed(Backend.NFT) as testbed:
        has_finished, single = testbed.call(spend, lambda: _ends(testbed, text), tidy=False)
    note = f"{single.cpu:.1f} s of CPU over {first_sync.cpu:.2f} s"
    if not has_finished:
        note += f"; it did not end in {TIMEOUT:.0f} s"
    if scale.quick:
        note += "; 9.7 x at 2000, where one takes 6 times as long"
    return Figure(
        f"first sync, nft, {size}, times faster than one restore",
        single.cpu / first_sync.cpu,
        "x",
        scale.single_times,
        least=True,
        note=note,
        details=_details(agent=first_sync, single=single),
    )


def _ends(testbed: EmptyTestbed, text: str) -> bool:
    """Run a bare restore. Return False if it times out."""
    try:
        testbed.bare(text)
    except ToolTimeoutError:
        return False
    return True


@functools.cache
def _as_kube_proxy(services: int, endpoints: int) -> str:
    """Return restore input with all rules, in kube-proxy's flat layout and order."""
    rules, state = RuleSet(VIEW), store(services, endpoints)
    rules.update(state, state)
    return one_restore(rules)


def _legacy(scale: Scale) -> tuple[Figure, Legacy]:
    """Compare a first sync on legacy with the bare restore after it, as the median of all rounds.

    Also return the fastest times.
    """
    samples = [_written_in_turns(scale) for _ in range(scale.legacy_runs)]
    legacy = Legacy(*[min(times, key=_cpu) for times in zip(*samples, strict=True)])
    name = f"first sync, legacy, {scale.services} x {scale.endpoints}, over the bare restore"
    note = f"{legacy.agent.cpu:.2f} s of CPU over {legacy.same.cpu:.2f} s, at best"
    if scale.quick:
        note += f"; {limits.FIRST_SYNC_OVER_BARE} x at 5000; reading three tables is constant"
    details = _details(agent=legacy.agent, bare=legacy.same)
    ratio = median([sample.agent.cpu / sample.same.cpu for sample in samples])
    return Figure(name, ratio, "x", scale.bare_times, note=note, details=details), legacy


def _written_in_turns(scale: Scale) -> Legacy:
    state = store(scale.services, scale.endpoints)
    with EmptyTestbed(Backend.LEGACY) as testbed:
        kernel = Recording(testbed.kernel)
        agent = syncer(kernel, Backend.LEGACY)
        agent.prepare(state)
        first_sync = testbed.call(spend, lambda: agent.sync(state))[1]
    texts = "".join(kernel.texts), _as_kube_proxy(scale.services, scale.endpoints)
    return Legacy(first_sync, *[_bare(Backend.LEGACY, text) for text in texts])


def _bare(backend: Backend, text: str) -> Spent:
    """Measure a bare restore in an empty namespace."""
    with EmptyTestbed(backend) as testbed:
        return testbed.call(spend, lambda: testbed.bare(text), tidy=False)[1]


def _nft(services: int, endpoints: int, runs: int) -> Written:
    """Return the fastest first sync and the fastest later full sync of at least ``runs`` runs."""
    while len(AGAIN[services]) < runs:
        _run(services, endpoints)
    return Written(min(FIRST[services], key=_cpu), min(AGAIN[services], key=_cpu))


def _run(services: int, endpoints: int, *, again: bool = True) -> Spent:
    """Record and return the time of a first sync. With ``again``, also record a second sync."""
    state = store(services, endpoints)
    with EmptyTestbed(Backend.NFT) as testbed:
        agent = syncer(testbed.kernel, Backend.NFT)
        agent.prepare(state)
        first = testbed.call(spend, lambda: agent.sync(state))[1]
        FIRST[services].append(first)
        if again:
            resync = testbed.call(spend, lambda: agent.sync(state, full=True))[1]
            AGAIN[services].append(resync)
    return first


def _growth(scale: Scale) -> Figure:
    """Compare one large first sync with several small syncs of the same total size.

    The speed of a shared machine varies over minutes. So half of the small syncs run before the
    large sync, and half after it.
    """
    few, many = scale.growth
    halves = many // few // 2
    small = [_run(few, scale.endpoints, again=False) for _ in range(halves)]
    large = _run(many, scale.endpoints, again=False)
    small += [_run(few, scale.endpoints, again=False) for _ in range(halves)]
    mean = sum(map(_cpu, small)) / len(small)
    return Figure(
        f"first sync, nft, {few} to {many} Services, over linear growth",
        large.cpu / mean * few / many,
        "x",
        limits.FIRST_SYNC_GROWTH,
        note=f"{mean:.2f} s of CPU in the mean of {len(small)}, then {large.cpu:.2f} s",
        details=_details(large=large) | {"small": [sample.cpu for sample in small]},
    )


def _cpu(spent: Spent) -> float:
    return spent.cpu


def _details(**spent: Spent) -> dict[str, Any]:
    return {name: sample._asdict() for name, sample in spent.items()}
