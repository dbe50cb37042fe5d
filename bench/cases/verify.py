"""Measure ``onenth verify``, whose cost is that of the command plus that of the agent's audit.

The audit has to read all rules, so iptables-save is a lower bound on its cost.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from bench import limits
from bench.harness.daemon import Cluster, time_verify
from bench.harness.empty_testbed import TIMEOUT
from bench.harness.figures import Figure
from bench.harness.timing import median, median_ratio, time_call
from tests.support.netns.running import BACKENDS, NFTABLES

if TYPE_CHECKING:
    from collections.abc import Iterator

    from bench.harness.scale import Scale

_ROUNDS = 5


@contextlib.contextmanager
def _routed_cluster(services: int, endpoints: int, backend: str) -> Iterator[Cluster]:
    with contextlib.closing(Cluster(services, endpoints, backend)) as cluster:
        cluster.testbed.namespace.run(["ip", "route", "add", "default", "dev", "lo"])
        yield cluster


def measure(scale: Scale) -> Iterator[Figure]:
    """Report the elapsed time in each mode, and the CPU time with 6,700 Services (215,000 rules).

    A quick run skips this benchmark, because Python's startup time would dominate with fewer rules.
    """
    if scale.quick:
        return
    for backend in (*BACKENDS, NFTABLES):
        with _routed_cluster(1000, scale.endpoints, backend) as cluster:
            timing = time_verify(cluster)
        name = f"verify, {backend}, 1,000 Services"
        yield Figure(
            name, timing.wall, "s", limits.VERIFY_SECONDS, note=f"{timing.cpu:.1f} s of CPU"
        )

    verify, save = [], []
    with _routed_cluster(6700, scale.endpoints, "nft") as cluster:
        run = cluster.testbed.namespace.run
        for _ in range(_ROUNDS):
            verify.append(time_verify(cluster).cpu)
            save.append(time_call(lambda: run(["iptables-nft-save"], timeout=TIMEOUT))[1].cpu)
    note = f"{median(verify):.1f} s of CPU vs. {median(save):.1f} s"
    name = "verify, nft, 215,000 rules, vs. iptables-save"
    yield Figure(name, median_ratio(verify, save), "x", limits.VERIFY_OVER_SAVE, note=note)
