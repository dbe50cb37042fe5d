"""Measure nftables mode: the first sync, one changed endpoint, and an audit (drift check).

Syncs are compared by CPU time (see ``bench.harness.timing``) with two baselines: *bare nft*, which
is ``nft -f`` run directly on the same commands, and iptables mode on the nft backend. In both
modes, the measured time includes compiling the rules.
"""

import itertools
import time
from collections.abc import Iterable, Iterator, Sequence

from agent.proxy.iptables.kernel.backend_choice import Backend
from agent.proxy.sync.drift import sample_size
from agent.proxy.sync.family_syncer import FamilySyncer
from bench import limits
from bench.harness import objects
from bench.harness.empty_testbed import TIMEOUT, EmptyTestbed, nftables_syncer, store, syncer
from bench.harness.figures import Figure
from bench.harness.scale import Scale
from bench.harness.timing import median, median_ratio, run_interleaved, time_call

_MS_PER_SECOND = 1000.0
_LISTING_POLL_SECONDS = 0.05


class Node:
    """A node with generated Services that times the syncs of ``writer``, in either proxy mode.

    Attributes:
        first: The CPU time of the first sync, in milliseconds.
    """

    def __init__(
        self, testbed: EmptyTestbed, writer: FamilySyncer, services: int, endpoints: int
    ) -> None:
        """Run and measure the first sync."""
        self._testbed, self._writer = testbed, writer
        self._store = store.__wrapped__(services, endpoints)  # uncached: change() modifies it
        self._services, self._endpoints = services, endpoints
        self._turns = itertools.count()
        self.first = (
            testbed.call(time_call, lambda: writer.sync(self._store))[1].cpu * _MS_PER_SECOND
        )

    def change(self) -> float:
        """Replace one endpoint of the next Service, and return the sync's CPU milliseconds."""
        turn = next(self._turns)
        pods = objects.pods_of(turn, self._endpoints)
        added = 2 * self._services * self._endpoints + turn
        changed = objects.decoded_slice(objects.endpoint_slice(turn, [*pods[1:], added]))
        self._store.put_slice(changed)
        return (
            self._testbed.call(time_call, lambda: self._writer.sync(self._store))[1].cpu
            * _MS_PER_SECOND
        )


def measure(scale: Scale) -> Iterator[Figure]:
    """Compare nftables mode with its baselines, and measure how an endpoint change scales."""
    size = f"nftables mode, {scale.services} x {scale.endpoints}"
    samples = zip(*[_first_syncs(scale) for _ in range(scale.runs)], strict=True)
    yield from _compare_with_baselines(
        f"first sync, {size}", samples, limits.NFTABLES_FIRST_SYNC_SPEEDUP
    )
    yield from _changes(scale, size)
    yield _growth(scale)


def _first_syncs(scale: Scale) -> tuple[float, float, float]:
    """Return a first sync's CPU milliseconds for nftables mode, bare nft and iptables mode."""
    with (
        EmptyTestbed(Backend.NFT) as testbed,
        EmptyTestbed(Backend.NFT) as empty,
        EmptyTestbed(Backend.NFT) as iptables_testbed,
    ):
        writer, applied = nftables_syncer(testbed)
        node = Node(testbed, writer, scale.services, scale.endpoints)
        return (
            node.first,
            _time_bare_nft(empty, "".join(applied)),
            _iptables_node(iptables_testbed, scale).first,
        )


def _iptables_node(testbed: EmptyTestbed, scale: Scale) -> Node:
    return Node(testbed, syncer(testbed.kernel), scale.services, scale.endpoints)


def _changes(scale: Scale, size: str) -> Iterator[Figure]:
    with EmptyTestbed(Backend.NFT) as testbed, EmptyTestbed(Backend.NFT) as iptables_testbed:
        writer, applied = nftables_syncer(testbed)
        node = Node(testbed, writer, scale.services, scale.endpoints)
        iptables = _iptables_node(iptables_testbed, scale)
        samples = run_interleaved(
            scale.legacy_samples,
            node.change,
            lambda: _time_bare_nft(testbed, applied[-1]),
            iptables.change,
        )
        min_speedup = scale.of(limits.NFTABLES_CHANGE_SPEEDUP_FIXED, limits.NFTABLES_CHANGE_SPEEDUP)
        yield from _compare_with_baselines(f"one endpoint, {size}", samples, min_speedup)

        # Only the last audit of a round compares the rules and elements.
        audits = [
            testbed.call(_longest_audit_slice, writer)
            for _ in range(scale.services // sample_size(scale.services) + 1)
        ]
        yield Figure(f"longest slice of a round of audits, {size}", max(audits), "ms")


def _longest_audit_slice(writer: FamilySyncer) -> float:
    """Run an audit, and return the most CPU milliseconds for which it would hold up a sync."""
    marks = [time.thread_time()]
    for drift in writer.audit():
        marks.append(time.thread_time())
        if drift is None:  # nft is still listing the table
            time.sleep(_LISTING_POLL_SECONDS)
    marks.append(time.thread_time())
    return max(end - start for start, end in itertools.pairwise(marks)) * _MS_PER_SECOND


def _growth(scale: Scale) -> Figure:
    few, many = scale.services // 5, scale.services * 4
    with EmptyTestbed(Backend.NFT) as small, EmptyTestbed(Backend.NFT) as large:
        nodes = [
            Node(testbed, nftables_syncer(testbed)[0], count, scale.endpoints)
            for testbed, count in ((small, few), (large, many))
        ]
        before, after = run_interleaved(scale.legacy_samples, *[node.change for node in nodes])
    return Figure(
        f"one endpoint, nftables mode, {many} vs. {few} Services",
        median_ratio(after, before),
        "x",
        limits.NFTABLES_CHANGE_GROWTH,
        note=f"{median(after):.1f} ms vs. {median(before):.1f} ms of CPU",
    )


def _time_bare_nft(testbed: EmptyTestbed, commands: str) -> float:
    """Pipe ``commands`` to ``nft -f -``, and return the CPU milliseconds.

    Raises:
        RuntimeError: nft rejected the commands.
    """
    result, spent = testbed.call(
        time_call, lambda: testbed.runner.run(["nft", "-f", "-"], stdin=commands, timeout=TIMEOUT)
    )
    if result.status:
        raise RuntimeError(f"nft failed with status {result.status}: {result.err}")
    return spent.cpu * _MS_PER_SECOND


def _compare_with_baselines(
    name: str, samples: Iterable[Sequence[float]], min_speedup: float
) -> Iterator[Figure]:
    nftables, bare, iptables = samples
    yield Figure(
        f"{name}, vs. bare nft",
        median_ratio(nftables, bare),
        "x",
        limits.NFTABLES_OVER_BARE,
        note=f"{median(nftables):.0f} ms of CPU vs. {median(bare):.0f} ms",
    )
    yield Figure(
        f"{name}, speedup vs. iptables mode",
        median_ratio(iptables, nftables),
        "x",
        min_speedup,
        is_minimum=True,
        note=f"{median(iptables):.0f} ms of CPU vs. {median(nftables):.0f} ms",
    )
