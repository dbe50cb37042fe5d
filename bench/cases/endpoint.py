"""Measure a single change in iptables mode, from its watch event until the rules are applied.

The measurement includes decoding the event. After each change, the benchmark times a baseline
called a *bare restore*: running iptables-restore without the agent, to rewrite one KUBE-SVC chain
with its existing rules. That chain is as large as the changed Service's. Results compare CPU time,
including child processes (see ``bench.harness.timing``). The elapsed time is printed alongside.

The agent's *own CPU time*, which it spends before starting iptables-restore, is also reported.
"""

import dataclasses
import itertools
import time
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from agent.proxy.cluster.watch_decoder import read_line
from agent.proxy.iptables.kernel.backend_choice import Backend
from agent.proxy.iptables.rules.ruleset import iter_chains
from bench import limits
from bench.harness import changes
from bench.harness.changes import Change, Line
from bench.harness.empty_testbed import EmptyTestbed, NoKernel
from bench.harness.figures import Figure
from bench.harness.inprocess import InProcess, running
from bench.harness.scale import Scale
from bench.harness.timing import children_cpu, median, median_ratio, percentile

_MS_PER_SECOND = 1000.0
_WARMUP_ROUNDS = 2


class Duration(NamedTuple):
    """CPU time (including child processes) and elapsed time, in milliseconds."""

    cpu: float
    wall: float


class Pair(NamedTuple):
    """The times of one change by the agent and of the bare restore that followed it."""

    agent: Duration
    bare: Duration


def measure(scale: Scale) -> Iterator[Figure]:
    """Compare changes with a bare restore, then measure the agent's own CPU time.

    Every kind of change is measured on iptables-nft, but only an endpoint change on
    iptables-legacy.
    """
    with EmptyTestbed(Backend.NFT) as testbed, running(testbed.kernel) as agent:
        testbed.call(agent.list_all, scale.services, scale.endpoints)
        for kind in changes.ALL:
            samples = scale.samples if kind is changes.Endpoint else scale.other_samples
            yield from testbed.call(_compare, scale, testbed, agent, kind(scale), samples)
    with EmptyTestbed(Backend.LEGACY) as testbed, running(testbed.kernel) as agent:
        testbed.call(agent.list_all, scale.services, scale.endpoints)
        change = changes.Endpoint(scale)
        yield from testbed.call(_compare, scale, testbed, agent, change, scale.legacy_samples)
    yield from _own_cpu_figures(scale)


def _compare(
    scale: Scale, testbed: EmptyTestbed, agent: InProcess, change: Change, samples: int
) -> Sequence[Figure]:
    """Compare a change with a bare restore, alternating between the two."""
    for line in change.before():
        agent.handle_without_sync(line)
    agent.settle()
    turns = itertools.count()
    for _ in range(_WARMUP_ROUNDS):
        _measure_pair(testbed, agent, change, next(turns))
    pairs = [_measure_pair(testbed, agent, change, next(turns)) for _ in range(samples)]
    return list(_ratio_figures(scale, testbed.backend, change, pairs))


def _measure_pair(testbed: EmptyTestbed, agent: InProcess, change: Change, turn: int) -> Pair:
    line = change.line(turn)
    agent_time = _time(lambda: _process_event(agent, line))
    text = _bare_restore_input(agent, change.written(turn))
    bare_time = _time(lambda: testbed.bare(text))
    return Pair(agent_time, bare_time)


def _time(function: Callable[[], object]) -> Duration:
    children, own, wall = children_cpu(), time.process_time(), time.perf_counter()
    function()
    elapsed, own_cpu = time.perf_counter() - wall, time.process_time() - own
    return Duration(
        (children_cpu() - children + own_cpu) * _MS_PER_SECOND, elapsed * _MS_PER_SECOND
    )


def _ratio_figures(
    scale: Scale, backend: Backend, change: Change, pairs: list[Pair]
) -> Iterator[Figure]:
    """Yield the median ratio of the agent's CPU time to that of a bare restore.

    For an endpoint change on iptables-nft, also yield a p99 result.
    """
    agent_cpu, bare_cpu = [pair.agent.cpu for pair in pairs], [pair.bare.cpu for pair in pairs]
    elapsed = [pair.agent.wall for pair in pairs], [pair.bare.wall for pair in pairs]
    details = {
        name: {f"p{p}": percentile(values, p) for p in (10, 50, 90, 99)}
        for name, values in (
            ("agent", agent_cpu),
            ("bare", bare_cpu),
            ("agent elapsed", elapsed[0]),
            ("bare elapsed", elapsed[1]),
        )
    }
    size = f"{scale.services} x {scale.endpoints}"
    label = f"one {change.name}, {backend.value}, {size}, vs. bare restore"
    limit = limits.CHANGE_MEDIAN_NFT if backend is Backend.NFT else limits.CHANGE_MEDIAN_LEGACY
    if scale.quick and isinstance(change, changes.WideEndpoint):
        limit = limits.WIDE_CHANGE_MEDIAN_QUICK
    yield Figure(
        f"{label}, median",
        median_ratio(agent_cpu, bare_cpu),
        "x",
        limit,
        note=f"{median(agent_cpu):.1f} ms of CPU vs. {median(bare_cpu):.1f} ms;"
        f" {median(elapsed[0]):.0f} ms elapsed vs. {median(elapsed[1]):.0f} ms",
        details=details,
    )
    if backend is Backend.NFT and isinstance(change, changes.Endpoint):
        agent_p99, bare_ms = percentile(agent_cpu, 99), percentile(bare_cpu, 99)
        note = f"{agent_p99:.1f} ms of CPU vs. {bare_ms:.1f} ms"
        yield Figure(
            f"{label}, p99",
            agent_p99 / bare_ms,
            "x",
            limits.CHANGE_P99_NFT,
            note=note,
            details=details,
        )


def _process_event(agent: InProcess, line: Line) -> float:
    """Process a watch event, and return the CPU milliseconds spent before iptables-restore."""
    agent.restores.began = 0.0
    cpu_start = time.thread_time()
    decoded = read_line(*line)
    if decoded.event is None:
        raise RuntimeError("the watch line contains no event")
    agent.handle(decoded.event)
    if not agent.restores.began:
        raise RuntimeError("the change did not trigger iptables-restore")
    return (agent.restores.began - cpu_start) * _MS_PER_SECOND


def _bare_restore_input(agent: InProcess, service: str) -> str:
    """Return restore input that rewrites a Service's KUBE-SVC chain with its current rules."""
    rules = agent.syncer.rules
    key = next(k for k in rules.services if k.name == service)
    service_chains = dict(iter_chains(rules.services[key]))
    chain = next(chain for chain in service_chains if chain.startswith("KUBE-SVC-"))
    lines = [f"-A {chain} {text}" for text in service_chains[chain]]
    return "\n".join(["*nat", f":{chain} - [0:0]", *lines, "COMMIT", ""])


def _own_cpu_figures(scale: Scale) -> Iterator[Figure]:
    """Measure the agent's own CPU time per change, alternating between two cluster sizes."""
    few, many = scale.python
    sizes = [dataclasses.replace(scale, services=services) for services in scale.python]
    with running(NoKernel()) as small, running(NoKernel()) as large:
        for agent, sized in zip((small, large), sizes, strict=True):
            agent.list_all(sized.services, sized.endpoints)
        for kind in changes.ALL:
            cases = [
                (agent, kind(sized)) for agent, sized in zip((small, large), sizes, strict=True)
            ]
            for agent, change in cases:
                for line in change.before():
                    agent.handle_without_sync(line)
                agent.settle()
            turns = min(scale.turns, few // 2)
            samples = [
                [_process_event(agent, change.line(turn)) for agent, change in cases]
                for turn in range(turns)
            ][_WARMUP_ROUNDS:]
            baseline, own = (median(values) for values in zip(*samples, strict=True))
            label = f"one {kind.name}, agent's own CPU"
            yield Figure(f"{label}, {many} Services", own, "ms")
            yield Figure(
                f"{label}, {many} vs. {few} Services",
                own / baseline,
                "x",
                limits.OWN_CHANGE_GROWTH,
                note=f"{own:.2f} ms vs. {baseline:.2f} ms",
            )
