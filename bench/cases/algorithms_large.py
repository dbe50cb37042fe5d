"""Measure the load-balancing algorithms in nftables mode, with thousands of Services.

Each algorithm gets its own node, on which every Service uses it. The results cover full syncs,
endpoint changes, the agent's memory, and the diagnostic commands.
"""

import contextlib
import functools
import io
import sys
from collections.abc import Iterator, Mapping

from agent import logs
from agent.proxy.state.model import Algorithm, FailoverLevel
from bench import limits
from bench.harness import changes, objects
from bench.harness.daemon import Cluster, resident, time_verify
from bench.harness.empty_testbed import TIMEOUT
from bench.harness.figures import Figure
from bench.harness.scale import Scale
from bench.harness.timing import time_call
from bench.harness.variants import VariantNode, change_rounds, compared, one_round
from tests.support.netns.running import NFTABLES

_RANDOM, _ROUND_ROBIN, _SOURCE_HASH = Algorithm
_OTHER_ALGORITHMS = (_ROUND_ROBIN, _SOURCE_HASH)
_COMMAND_ROUNDS = 3
#: How many times to measure a full sync. The timings vary by a factor of two and the result is
#: close to its pass/fail limit, so this needs more samples than the CLI commands do.
_SYNC_ROUNDS = 7


def measure(scale: Scale) -> Iterator[Figure]:
    """Compare round robin and source-hash with ``random``."""
    logs.setup("json", stream=io.StringIO())
    size = f"{scale.services} x {scale.endpoints}"
    with contextlib.ExitStack() as stack:
        nodes = {
            algorithm: VariantNode(stack, NFTABLES, FailoverLevel.NONE, algorithm)
            for algorithm in Algorithm
        }
        first = {
            algorithm: node.first_sync(scale.services, scale.endpoints)
            for algorithm, node in nodes.items()
        }
        yield from _compare_with_random(f"first sync, {size}", [first], limits.ALGORITHM_FULL_SYNC)
        syncs = {algorithm: node.full_sync for algorithm, node in nodes.items()}
        rounds = [one_round(turn, syncs) for turn in range(_SYNC_ROUNDS)]
        yield from _compare_with_random(
            f"later full sync, {size}", rounds, limits.ALGORITHM_FULL_SYNC
        )
        yield from _changes(nodes, scale, size)
    yield from _memory_and_commands(scale)


def _compare_with_random(
    name: str, rounds: list[dict[Algorithm, float]], limit: float | None
) -> Iterator[Figure]:
    for algorithm in _OTHER_ALGORITHMS:
        yield compared(name, rounds, (algorithm, _RANDOM), limit=limit)


def _changes(nodes: Mapping[Algorithm, VariantNode], scale: Scale, size: str) -> Iterator[Figure]:
    for kind in (changes.Endpoint, changes.RemovedEndpoint):
        name = f"one {kind.name}, {size}"
        rounds = change_rounds(nodes, kind(scale), scale.turns // 2)
        # limits.ROUND_ROBIN_CHANGE is meant for 1,000 Services, so it isn't enforced here. A change
        # costs more in a larger cluster, because each round-robin Service port has its own chains
        # and nft reads all chains on every run.
        yield from _compare_with_random(name, rounds, None)


def _memory_and_commands(scale: Scale) -> Iterator[Figure]:
    """Measure an agent process's memory, then time the CLI commands on its rules."""
    size = f"{scale.services} x {scale.endpoints}"
    with contextlib.ExitStack() as stack:
        clusters = {}
        for algorithm in Algorithm:
            cluster = Cluster(scale.services, scale.endpoints, NFTABLES, ("--algorithm", algorithm))
            clusters[algorithm] = stack.enter_context(contextlib.closing(cluster))
            cluster.testbed.namespace.run(["ip", "route", "add", "default", "dev", "lo"])
            agent = cluster.agent()
            name = f"RSS after the first sync, {size}, {algorithm}"
            yield Figure(name, resident(agent), "MB", limits.ALGORITHM_MEMORY)
        for command in ("verify", "explain", "top"):
            runs = {
                algorithm: functools.partial(_time_command, cluster, command)
                for algorithm, cluster in clusters.items()
            }
            rounds = [one_round(turn, runs) for turn in range(_COMMAND_ROUNDS)]
            yield from _compare_with_random(f"{command}, {size}", rounds, limits.ALGORITHM_COMMAND)


def _time_command(cluster: Cluster, command: str) -> float:
    """Run ``onenth COMMAND`` on the cluster's node, and return its CPU seconds.

    A nonzero exit status raises, so the benchmark also fails if ``verify`` finds a problem.
    """
    if command == "verify":
        return time_verify(cluster).cpu
    arguments = {
        "explain": (f"{objects.cluster_ip(0)}:{objects.PORT}",),
        "top": ("--once", "--interval", "0"),
    }
    argv = [sys.executable, "-m", "agent", command, *arguments[command]]
    return time_call(lambda: cluster.testbed.namespace.run(argv, timeout=TIMEOUT))[1].cpu
