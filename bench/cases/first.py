"""Measure a node's first sync in iptables mode, and the sync after a restart.

Each takes turns with its baseline, and the result is the median ratio of their CPU times (see
``bench.harness.timing``). The time to compile the rules is excluded. On iptables-legacy ("legacy"),
the baseline is a *bare restore*: iptables-restore run on the same input, without the agent.
``bench.cases.mixed`` compares a start on iptables-nft ("nft") with kube-proxy's.
"""

from collections.abc import Iterator, Sequence

from agent.proxy.iptables.kernel.backend_choice import Backend
from agent.proxy.iptables.sync.syncer import IptablesSyncer
from agent.proxy.state.store import Store
from bench import limits
from bench.harness.empty_testbed import EmptyTestbed, Recording, store, syncer
from bench.harness.figures import Figure
from bench.harness.scale import Scale
from bench.harness.timing import median, median_ratio, run_interleaved, time_call


def measure(scale: Scale) -> Iterator[Figure]:
    """Measure how first syncs scale, and compare them with a bare restore and with a restart."""
    yield _growth(scale)
    yield _legacy(scale)
    yield _restart(scale)


def _growth(scale: Scale) -> Figure:
    """Compare one large first sync with several small syncs of the same total size."""
    few, many = scale.growth
    large, small = run_interleaved(
        scale.runs,
        lambda: _first_sync(Backend.NFT, many, scale.endpoints),
        lambda: sum(_first_sync(Backend.NFT, few, scale.endpoints) for _ in range(many // few)),
    )
    name = f"first sync, nft, {few} to {many} Services, vs. linear growth"
    return _ratio(name, large, small, limits.FIRST_SYNC_GROWTH)


def _legacy(scale: Scale) -> Figure:
    own_input = _own_input(scale)
    agent, bare = run_interleaved(
        scale.legacy_runs,
        lambda: _first_sync(Backend.LEGACY, scale.services, scale.endpoints),
        lambda: _bare_legacy(own_input),
    )
    name = f"first sync, legacy, {scale.services} x {scale.endpoints}, vs. bare restore"
    return _ratio(name, agent, bare, scale.bare_times)


def _restart(scale: Scale) -> Figure:
    first, again = zip(*[_two_syncs(scale) for _ in range(scale.runs)], strict=True)
    name = f"restart, nft, {scale.services} x {scale.endpoints}, vs. first sync"
    limit = limits.RESTART_OVER_FIRST_QUICK if scale.quick else limits.RESTART_OVER_FIRST
    return _ratio(name, again, first, limit)


def _ratio(
    name: str, seconds: Sequence[float], baseline: Sequence[float], limit: float | None
) -> Figure:
    note = f"{median(seconds):.2f} s of CPU vs. {median(baseline):.2f} s; {len(seconds)} rounds"
    details = {"seconds": seconds, "baseline": baseline}
    return Figure(name, median_ratio(seconds, baseline), "x", limit, note=note, details=details)


def _own_input(scale: Scale) -> str:
    """Return the restore input of the agent's first sync on legacy."""
    with EmptyTestbed(Backend.LEGACY) as testbed:
        restores = Recording()
        agent = syncer(testbed.kernel, measure=restores)
        testbed.call(agent.sync, store(scale.services, scale.endpoints))
    return "".join(restores.texts)


def _bare_legacy(text: str) -> float:
    """Return the CPU seconds of a bare restore in an empty namespace."""
    with EmptyTestbed(Backend.LEGACY) as testbed:
        return testbed.call(time_call, lambda: testbed.bare(text), tidy=False)[1].cpu


def _compiled(testbed: EmptyTestbed, state: Store) -> IptablesSyncer:
    """Return a syncer that has compiled the rules of ``state``, but not written them."""
    agent = syncer(testbed.kernel)
    agent.rules.update(agent.take_changed(state), state)
    return agent


def _start(testbed: EmptyTestbed, state: Store) -> float:
    """Return the CPU seconds of a new syncer's first sync."""
    agent = _compiled(testbed, state)
    return testbed.call(time_call, lambda: agent.sync(state))[1].cpu


def _first_sync(backend: Backend, services: int, endpoints: int) -> float:
    """Return the CPU seconds of a first sync in an empty namespace."""
    with EmptyTestbed(backend) as testbed:
        return _start(testbed, store(services, endpoints))


def _two_syncs(scale: Scale) -> tuple[float, float]:
    """Return the CPU seconds of a first sync on nft, and of a restart over its rules."""
    state = store(scale.services, scale.endpoints)
    with EmptyTestbed(Backend.NFT) as testbed:
        return _start(testbed, state), _start(testbed, state)
