"""Compare the CPU cost of *variants*: different values of ``--failover`` or ``--algorithm``.

Each variant runs on its own simulated node. A *round* takes one sample from every node, and maps
each variant to its CPU seconds (see ``bench.harness.timing``). Only samples from the same round are
compared, because the machine's speed varies over time.
"""

import contextlib
import functools
import random
from collections.abc import Callable, Mapping, Sequence

from agent.addresses import Family
from agent.linux import nftables_netlink
from agent.proxy.iptables.kernel.backend_choice import Backend
from agent.proxy.state.model import FAILOVER_TABLE, Algorithm, FailoverLevel
from bench.harness import changes, objects
from bench.harness.empty_testbed import EmptyTestbed, nftables_syncer, syncer
from bench.harness.figures import Figure
from bench.harness.inprocess import FailoverSetup, InProcessController
from bench.harness.pods import Pods
from bench.harness.timing import median, time_call

#: Connections in one sample.
_BATCH_SIZE = 200
#: The maximum number of Services that a sample's connections are spread over.
_MAX_TARGET_SERVICES = 100
#: Rounds per set of nodes. The results for new connections are close to their pass/fail limits, so
#: it takes many rounds to keep noise from deciding the outcome.
_CONNECTION_ROUNDS = 200
#: How many times to repeat all rounds on a fresh set of nodes. New nodes have all their TCP ports
#: free again. Repeating also averages out the effect of where the rules happen to be in memory.
_CONNECTION_RUNS = 5
#: Number of warm-up rounds, whose results are discarded.
_WARMUP = 2
_UNITS = {"ms": 1e3, "us": 1e6}


class VariantNode:
    """A simulated node: an in-process agent that writes rules to its own network namespace.

    Closing ``stack`` stops the agent and deletes the namespace.
    """

    def __init__(
        self,
        stack: contextlib.ExitStack,
        mode: str,
        level: FailoverLevel,
        algorithm: Algorithm = Algorithm.RANDOM,
    ) -> None:
        self._level = level
        self.testbed = testbed = stack.enter_context(EmptyTestbed(Backend.NFT))
        is_nftables = mode == "nftables"
        writer = nftables_syncer(testbed)[0] if is_nftables else syncer(testbed.kernel)
        self._writer = writer
        failover = FailoverSetup(level, testbed.runner, testbed.ruleset) if level else None
        self._agent = InProcessController(writer, failover, algorithm)
        self._agent.start()
        stack.callback(testbed.call, self._agent.stop)

    def first_sync(self, services: int, endpoints: int) -> float:
        """Load a generated cluster of the given size, and return the CPU seconds to sync it.

        Raises:
            RuntimeError: Failover is enabled, but its nftables table was not created.
        """
        self._agent.load(services, endpoints)
        _, spent = self.testbed.call(time_call, self._agent.settle)
        has_table = self.testbed.call(nftables_netlink.has_table, Family.V4, FAILOVER_TABLE)
        if self._level and not has_table:
            raise RuntimeError("failover is unavailable on this machine")
        return spent.cpu

    def full_sync(self) -> float:
        """Rewrite all Service rules over the existing ones, and return the CPU seconds used."""
        self._writer.distrust_rules()
        sync = functools.partial(self._writer.sync, self._agent.store)
        return self.testbed.call(time_call, sync)[1].cpu

    def change(self, lines: Sequence[changes.Line]) -> float:
        """Apply the watch events in a single sync, and return the CPU seconds used."""

        def sync() -> None:
            for line in lines:
                self._agent.handle_without_sync(line)
            self._agent.settle()

        return self.testbed.call(time_call, sync, tidy=False)[1].cpu


def connection_rounds[Variant](
    new_nodes: Callable[[contextlib.ExitStack], Mapping[Variant, VariantNode]],
    *,
    services: int,
    endpoints: int,
    sample: Callable[[Pods, Sequence[str]], float] = Pods.connect,
    events: Sequence[changes.Line] = (),
) -> list[dict[Variant, float]]:
    """Send traffic through each variant's node, and return the rounds, excluding warm-up.

    Args:
        new_nodes: Creates a node without rules for each variant, and registers its cleanup with the
            given stack.
        services: The number of Services on each node.
        endpoints: The number of endpoints per Service.
        sample: The ``Pods`` method that sends and times the traffic. The default measures the CPU
            seconds per new connection.
        events: Watch events that add other objects to the generated cluster.
    """
    targets = min(services, _MAX_TARGET_SERVICES)
    addresses = [objects.cluster_ip(number % targets) for number in range(_BATCH_SIZE)]
    rounds = []
    for _ in range(_CONNECTION_RUNS):
        with contextlib.ExitStack() as stack:
            batches = {}
            for variant, node in new_nodes(stack).items():
                node.first_sync(services, endpoints)
                node.change(events)
                pods = stack.enter_context(Pods(node.testbed.namespace))
                batches[variant] = functools.partial(sample, pods, addresses)
            rounds += [one_round(turn, batches) for turn in range(_CONNECTION_ROUNDS)][_WARMUP:]
    return rounds


def change_rounds[Variant](
    nodes: Mapping[Variant, VariantNode], change: changes.Change, turns: int
) -> list[dict[Variant, float]]:
    """Time ``change`` on every node ``turns`` times, and return the rounds, excluding warm-up."""
    for node in nodes.values():
        node.change(change.before())
    rounds = []
    for turn in range(turns):
        lines = [change.line(turn)]
        syncs = {variant: functools.partial(node.change, lines) for variant, node in nodes.items()}
        rounds.append(one_round(turn, syncs))
    return rounds[_WARMUP:]


def one_round[Variant](
    turn: int, samples: Mapping[Variant, Callable[[], float]]
) -> dict[Variant, float]:
    """Take one sample of each variant, in a random order seeded by ``turn``."""
    variants = list(samples)
    random.Random(turn).shuffle(variants)  # noqa: S311 (reproducible order)
    return {variant: samples[variant]() for variant in variants}


def compared[Variant](
    name: str,
    rounds: Sequence[Mapping[Variant, float]],
    ratio: tuple[Variant, Variant],
    *,
    limit: float | None,
    unit: str = "ms",
) -> Figure:
    """Divide one variant's time by another's in each round, and report the median ratio.

    Args:
        name: The start of the result's label, to which the two variants are appended.
        rounds: The CPU seconds of each variant in each round.
        ratio: The variants to compare, as ``(variant, baseline)``.
        limit: The maximum acceptable ratio, or None if the result is only informational.
        unit: ``ms`` or ``us``, for the absolute times printed next to the ratio.
    """
    variant, base = ratio
    cost, baseline = (median([seconds[key] for seconds in rounds]) * _UNITS[unit] for key in ratio)
    return Figure(
        f"{name}, {variant} vs. {base}",
        median([seconds[variant] / seconds[base] for seconds in rounds]),
        "x",
        limit,
        note=f"{cost:.1f} {unit} of CPU vs. {baseline:.1f} {unit}",
    )
