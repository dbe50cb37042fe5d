"""Run the benchmarks, print a table of the results, and save them as JSON."""

import argparse
import dataclasses
import datetime as dt
import functools
import os
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from agent.diagnostics.testbed import namespaces
from agent.proxy.iptables.kernel.backend_choice import Backend
from bench.cases import (
    algorithms,
    algorithms_costly,
    algorithms_large,
    api_server,
    audit,
    churn,
    endpoint,
    failover,
    failures,
    first,
    idle_cpu,
    idle_requests,
    mixed,
    nftables,
    nodes,
    packets,
    refusals,
    repair,
    rollouts,
    sizing,
    small_cluster,
    storm,
)
from bench.harness import figures
from bench.harness.empty_testbed import tool
from bench.harness.figures import Figure
from bench.harness.scale import FULL, QUICK, Scale

#: Benchmarks by name, in run order.
BENCHMARKS: dict[str, Callable[[Scale], Iterator[Figure]]] = {
    "storm": storm.measure,
    "churn": churn.measure,
    "audit": audit.measure,
    "repair": repair.measure,
    "first": first.measure,
    "endpoint": endpoint.measure,
    "nftables": nftables.measure,
    "packets": packets.measure,
    "algorithms": algorithms.measure,
    "algorithms-large": algorithms_large.measure,
    "algorithms-costly": algorithms_costly.measure,
    "failover": failover.measure,
    "failures": failures.measure,
    "refusals": refusals.measure,
    "rollouts": rollouts.measure,
    "nodes": nodes.measure,
    "mixed-iptables": functools.partial(mixed.measure, "iptables"),
    "mixed-nftables": functools.partial(mixed.measure, "nftables"),
    "api-server": api_server.measure,
    "idle-cpu": idle_cpu.measure,
    "idle-requests": idle_requests.measure,
    "small-cluster": small_cluster.measure,
    "sizing": sizing.measure,
}
#: Benchmarks that ``--quick`` leaves out.
SLOW = {
    "algorithms",
    "algorithms-costly",
    "algorithms-large",
    "api-server",
    "failover",
    "failures",
    "idle-cpu",
    "idle-requests",
    "mixed-iptables",
    "mixed-nftables",
    "nodes",
    "refusals",
    "repair",
    "rollouts",
    "small-cluster",
}


def main() -> int:
    """Run the benchmarks. Return 1 if a target is missed, or 3 if the user is not root."""
    parser = argparse.ArgumentParser(prog="python -m bench", description=__doc__)
    parser.add_argument("--quick", action="store_true", help="use 1,000 Services (a few minutes)")
    parser.add_argument("--all", action="store_true", help="with --quick, keep the slow benchmarks")
    parser.add_argument(
        "--only",
        action="append",
        choices=sorted(BENCHMARKS),
        metavar="NAME",
        help="run only this benchmark (repeatable)",
    )
    parser.add_argument(
        "--output", type=Path, help="JSON file to write (default: bench-results/DATE.json)"
    )
    parser.add_argument(
        "--seed",
        type=int,
        default=FULL.seed,
        help="seed of the mixed cluster",
    )
    options = parser.parse_args()
    if os.geteuid() != 0:
        sys.stderr.write("the benchmarks create network namespaces and must be run as root\n")
        return 3
    scale = dataclasses.replace(QUICK if options.quick else FULL, seed=options.seed)
    namespaces.sweep()
    started = time.monotonic()
    skipped = SLOW if options.quick and not options.all else set()
    results = run(scale, options.only or [name for name in BENCHMARKS if name not in skipped])
    now = f"{dt.datetime.now().astimezone():%Y-%m-%dT%H%M%S}"
    path = options.output or Path("bench-results", f"{now}{'-quick' if scale.quick else ''}.json")
    version = tool(Backend.NFT).version
    figures.write(path, results, scale, version)
    missed = sum(figure.verdict == "MISSED" for figure in results)
    sys.stdout.write(f"{missed} missed, {time.monotonic() - started:.0f} s; wrote {path}\n")
    return 1 if missed else 0


def run(scale: Scale, names: list[str]) -> list[Figure]:
    """Run the selected benchmarks and print each result as soon as it is available."""
    results: list[Figure] = []
    machine = figures.machine()
    sys.stdout.write(" ".join(f"{name} {value}" for name, value in machine.items()) + "\n")
    figures.print_header(sys.stdout)
    for name in sorted(names, key=list(BENCHMARKS).index):
        for figure in BENCHMARKS[name](scale):
            figures.show(figure, sys.stdout)
            results.append(figure)
    return results


if __name__ == "__main__":
    sys.exit(main())
