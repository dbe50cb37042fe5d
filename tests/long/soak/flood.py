"""Check that the agent stays responsive while its HTTP ports are flooded.

Measures how long an endpoint change takes to reach the kernel, how long a probe (GET /healthz)
takes, and the agent's resource usage. Quiet and flooded phases alternate, so that other load on the
machine affects both equally.
"""

import argparse
import contextlib
import functools
import itertools
import math
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from agent.diagnostics.testbed.namespaces import Namespace, owned_name, sweep
from tests.long.soak import flooder, vitals
from tests.long.soak.churn import ALL_ADDRESSES, Churn
from tests.support import objects
from tests.support.netns.running import BACKENDS, NFTABLES, Host, RunningAgent, environment, fetch
from tests.support.paths import ROOT
from tests.support.wait import until

#: The metrics port, the health port and a health check node port, each with the path to request.
PORTS = ((10249, "/metrics"), (10256, "/healthz"), (30500, "/"))
#: Each flood is (key of ``flooder.KINDS``, connections per port, number of source IPs).
FLOODS = (
    ("requests", 64, 1),
    ("requests", 600, 1),
    ("requests", 600, 600),
    ("idle", 600, 1),
    ("idle", 600, 600),
    ("headers", 64, 1),
    ("punycode", 64, 1),
    ("slow", 300, 1),
    ("body", 64, 1),
    ("pipelined", 64, 1),
)
#: The limits for passing, keyed by a flood's number of source IPs. For example, (2.0, 1.0) means
#: that the flood may at most double the median sync latency, and no probe may take over 1 second.
LIMITS = {1: (2.0, 1.0), 600: (3.0, math.inf)}
_SYNCS_PER_PHASE = 12
_ROUNDS = 2
#: Extra file descriptors allowed during a flood. Each of the three HTTP servers may hold 256 open
#: connections, plus some that it is closing.
_MAX_EXTRA_DESCRIPTORS = 3 * 320
_MAX_MEMORY_GROWTH_MB = 32.0
_LAST_OCTETS = itertools.cycle(range(2, 250))


@contextlib.contextmanager
def flooded(namespace: Namespace, kind: str, connections: int, addresses: int) -> Iterator[None]:
    """Flood all ``PORTS`` during the block, then print each port's connection rate."""
    started = [
        namespace.popen(
            flooder.command(kind, port, path, connections, addresses),
            env=environment(),
            stdout=subprocess.PIPE,
            cwd=ROOT,
        )
        for port, path in PORTS
    ]
    try:
        time.sleep(1.5)
        yield
    finally:
        for process in started:
            process.kill()
        for process, (port, _) in zip(started, PORTS, strict=True):
            out, _err = process.communicate()
            counts = [int(line) for line in out.split()]
            print_line(f"    port {port}: {statistics.fmean(counts or [0]):.0f} connections/s")


def sync_latencies(host: Host, agent: RunningAgent) -> list[float]:
    """Update an EndpointSlice repeatedly, and return the seconds that each update took to sync."""
    latencies = []
    for _ in range(_SYNCS_PER_PHASE):
        before = len(agent.logged("synced", family="IPv4"))
        host.api.put(
            objects.endpoint_slice("probe", objects.endpoint(f"10.99.0.{next(_LAST_OCTETS)}"))
        )
        started = time.monotonic()
        until(functools.partial(_synced, agent, before), 30.0, agent.recent_log)
        latencies.append(time.monotonic() - started)
    return latencies


def slowest_probe(host: Host) -> float:
    """Probe each port three times. Return the worst time in seconds, or infinity if any fails."""
    seconds = []
    for port, _ in PORTS * 3:
        started = time.monotonic()
        status = fetch(host.namespace, f"http://127.0.0.1:{port}/healthz").status
        seconds.append(time.monotonic() - started if status == 200 else math.inf)
    return max(seconds)


def _synced(agent: RunningAgent, before: int) -> bool:
    return len(agent.logged("synced", family="IPv4")) > before


def print_line(text: str) -> None:
    """Print a line and flush it, so that progress is visible through a pipe."""
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


@contextlib.contextmanager
def running(services: int, backend: str) -> Iterator[tuple[Host, RunningAgent]]:
    """Run an agent with ``services`` Services, plus one with a health check node port."""
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="onenth-flood-")))
        namespace = Namespace.create(owned_name("flood"))
        stack.callback(namespace.close)
        namespace.run(["ip", "link", "set", "lo", "up"])
        host = stack.enter_context(Host(namespace, directory))
        Churn(host.api, services, random.Random(1))  # noqa: S311  (not for secrets)
        host.api.put(
            objects.service(
                "probe", "10.96.200.1", ports=[objects.port(80, node_port=30400)],
                type="LoadBalancer", externalTrafficPolicy="Local", healthCheckNodePort=PORTS[2][0],
            ),
            objects.endpoint_slice("probe", objects.endpoint("10.99.0.1")),
        )  # fmt: skip
        lock = {"XTABLES_LOCKFILE": str(directory / "lock")}
        agent = host.agent(*ALL_ADDRESSES, backend=backend, environment=lock, new_interpreter=True)
        yield host, agent.start(60)


def compare(host: Host, agent: RunningAgent) -> bool:
    """Run every flood, print the measurements, and return whether all are within their limits."""
    quiet: list[float] = []
    latencies: dict[tuple[str, int, int], list[float]] = {flood: [] for flood in FLOODS}
    probes = dict.fromkeys(FLOODS, 0.0)
    assert agent.process is not None
    agent.metrics()  # the first scrape starts a thread, which must be part of the baseline
    before = vitals.read(agent.process.pid)
    worst = before
    for flood in FLOODS * _ROUNDS:
        quiet += sync_latencies(host, agent)
        with flooded(host.namespace, *flood):
            latencies[flood] += sync_latencies(host, agent)
            probes[flood] = max(probes[flood], slowest_probe(host))
            worst = worst.worse(vitals.read(agent.process.pid))
    baseline = statistics.median(quiet)
    print_line(f"quiet: {baseline * 1000:.1f} ms median sync latency")
    ratios = {flood: statistics.median(values) / baseline for flood, values in latencies.items()}
    is_responsive = True
    for flood in FLOODS:
        name = "{}, {} connections, {} addresses".format(*flood)
        print_line(
            f"{name}: sync latency {ratios[flood]:.2f}x, slowest probe {probes[flood]:.2f} s"
        )
        max_ratio, max_seconds = LIMITS[flood[2]]
        is_responsive &= ratios[flood] <= max_ratio and probes[flood] <= max_seconds
    grown = (worst.resident - before.resident) / 2**20
    print_line(
        f"threads {before.threads} -> {worst.threads}, descriptors {before.descriptors} ->"
        f" {worst.descriptors}, resident memory +{grown:.1f} MB"
    )
    return (
        is_responsive
        and worst.threads <= before.threads
        and worst.descriptors <= before.descriptors + _MAX_EXTRA_DESCRIPTORS
        and grown <= _MAX_MEMORY_GROWTH_MB
    )


def main() -> int:
    """Run the test. Return 1 if a limit is exceeded."""
    parser = argparse.ArgumentParser(prog="python -m tests.long.soak.flood", description=__doc__)
    parser.add_argument("--services", type=int, default=500)
    parser.add_argument("--backend", choices=(*BACKENDS, NFTABLES), default="nft")
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # run the cleanup handlers
    sweep()
    with running(args.services, args.backend) as (host, agent):
        passed = compare(host, agent)
    print_line("within bounds" if passed else "NOT within bounds")
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
