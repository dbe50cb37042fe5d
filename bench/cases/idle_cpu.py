"""Measure the CPU time of an idle proxy with 100 Services, once its startup work has ended.

onenth audits all rules after a start, which takes a few sync periods. From then on, it only polls.
"""

import itertools
import sys
import time
from collections.abc import Iterator

from bench.cases.small_cluster import small_cluster
from bench.harness.cgroup import Cgroup, missing_cgroup
from bench.harness.figures import Figure
from bench.harness.real_cluster import PROXIES, missing_program
from bench.harness.scale import Scale

#: How many times ``Scale.idle_seconds`` to wait before measuring.
_SETTLING_PERIODS = 4


def measure(scale: Scale) -> Iterator[Figure]:
    """Yield each proxy's millicores in both modes. They are absolute, and so have no limit."""
    if problem := missing_program() or missing_cgroup():
        sys.stdout.write(f"idle-cpu benchmark skipped: it {problem}\n")
        return
    with small_cluster(scale) as cluster:
        for mode, name in itertools.product(("iptables", "nftables"), PROXIES):
            cluster.reset_node()
            command = cluster.proxy_command(name, mode)
            with Cgroup() as cgroup, cluster.running(name, cgroup.command(command)) as proxy:
                proxy.wait_synced()
                time.sleep(_SETTLING_PERIODS * scale.idle_seconds)
                millicores = cgroup.millicores(scale.idle_seconds)
            yield Figure(f"{name}'s steady idle CPU time, {mode} mode", millicores, "m")
