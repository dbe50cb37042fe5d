"""The soak test, which checks a long-running agent for memory, thread and file descriptor leaks.

The agent runs in a network namespace against a fake API server. The test keeps changing Services,
breaking watches and flushing rules while it samples the agent's resource usage.
"""

import contextlib
import dataclasses
import functools
import random
import re
import socket
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Self

import msgspec

from agent.addresses import Family
from agent.diagnostics.testbed.namespaces import Namespace, owned_name
from agent.proxy.config.click_options import default_config
from agent.proxy.config.settings import node_settings
from agent.proxy.state.model import Algorithm
from tests.long.faults.oracle import (
    Oracle,
    Settings,
    Tables,
    differences,
    failover_table,
    own_rules,
)
from tests.long.soak import slope, vitals
from tests.long.soak.churn import ALL_ADDRESSES, ALL_CIDRS, Churn
from tests.support.fakes.handler import Watch
from tests.support.netns.running import NFTABLES, Host, RunningAgent, iptables
from tests.support.objects import NODE
from tests.support.wait import until

_PLURALS = ("services", "endpointslices", "nodes")
_MB = 1024 * 1024
#: Initial fraction of the measurement to discard, because caches and the heap may keep growing for
#: a while even after ``Soak._warm_up``.
_WARM_UP_FRACTION = 0.2
_READINGS = 400
_MAP_NUMBER = re.compile(r"map-\d+")  # also part of the names of the chains that use the map
_CLIENTS = "198.18.0."
#: ``Soak._warm_up`` runs ``_RELISTS`` rounds. Each round makes ``_CHANGES`` cluster changes, and
#: then forces the agent to relist all objects.
_RELISTS, _CHANGES = 20, 300
#: Cluster changes per second in ``Soak._warm_up``.
_WARM_UP_RATE = 60.0
#: Allowed memory growth in a run, as a fraction of the resident memory.
_MAX_MEMORY_GROWTH = 0.02


@dataclasses.dataclass(frozen=True)
class Plan:
    """The parameters of a soak test.

    Attributes:
        services: The number of Services, which stays constant.
        minutes: How long to measure. Ignored if ``reconnects`` is set.
        reconnects: How many times to break all watches, or 0 to run for ``minutes`` instead.
        rate: Cluster changes per second. Ignored if ``reconnects`` is set.
        backend: An iptables backend (``legacy`` or ``nft``), or ``NFTABLES`` for nftables mode.
        seed: Seeds the random choice of changes and faults.
        failing: Whether to keep calling every Service. No endpoint exists, so all calls fail.
    """

    services: int
    minutes: float
    reconnects: int
    rate: float
    backend: str
    seed: int
    failing: bool = False


@dataclasses.dataclass(frozen=True)
class ReportRow:
    """One row of the final report: a resource's measured and allowed growth.

    For display, the values are divided by ``scale`` to convert them to ``unit``.
    """

    resource: str
    unit: str
    scale: float
    slope: slope.Slope
    allowed: float

    @property
    def flat(self) -> bool:
        """True if the growth is within the limit."""
        return self.slope.flat(self.allowed)

    def __str__(self) -> str:
        """Format the result as a table row."""
        fit = self.slope
        level, growth, error, allowed = (
            value / self.scale for value in (fit.level, fit.growth, fit.error, self.allowed)
        )
        return (
            f"{self.resource:<18} mean {level:8.2f} {self.unit:<4} growth {growth:+7.3f}"
            f" ± {error:.3f} (95%)  allowed {allowed:.2f}  {'flat' if self.flat else 'NOT FLAT'}"
        )


class Soak:
    """One soak test run. Entering the context sets up the namespace, API server and agent."""

    def __init__(self, plan: Plan) -> None:
        self._plan = plan
        self._rng = random.Random(plan.seed)  # noqa: S311  (not for secrets)
        self._stack = contextlib.ExitStack()
        self._places: list[float] = []
        self._readings: list[vitals.Vitals] = []
        self._host: Host
        self._agent: RunningAgent
        self._churn: Churn
        self._last_printed = 0.0

    def __enter__(self) -> Self:
        with contextlib.ExitStack() as stack:
            directory = Path(
                stack.enter_context(tempfile.TemporaryDirectory(prefix="onenth-soak-"))
            )
            namespace = Namespace.create(owned_name("soak"))
            stack.callback(namespace.close)
            namespace.run(["ip", "link", "set", "lo", "up"])
            _enable_routing(namespace)
            self._host = stack.enter_context(Host(namespace, directory))
            self._churn = Churn(self._host.api, self._plan.services, self._rng)
            self._agent = self._host.agent(
                "--iptables-min-sync-period", "1s", *ALL_ADDRESSES,
                backend=self._plan.backend,
                environment={"XTABLES_LOCKFILE": str(directory / "lock")},
                module="tests.long.soak.fast_retries",
            )  # fmt: skip
            self._agent.start(120.0)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def run(self) -> None:
        """Warm up the agent, then run for the planned time or number of reconnects."""
        self._warm_up()
        if self._plan.reconnects:
            self._run_reconnects()
        else:
            self._run_for_duration()

    def lines(self) -> Iterator[ReportRow]:
        """Yield each resource's growth, ignoring the first ``_WARM_UP_FRACTION`` of the run."""
        warm = self._places[0] + (self._places[-1] - self._places[0]) * _WARM_UP_FRACTION
        start = next(i for i, place in enumerate(self._places) if place >= warm)
        places, readings = self._places[start:], self._readings[start:]
        memory = max(
            _MB, _MAX_MEMORY_GROWTH * slope.measure(places, [r.resident for r in readings]).level
        )
        for resource, unit, scale, values, allowed in (
            ("threads", "", 1.0, [usage.threads for usage in readings], 0.5),
            ("descriptors", "", 1.0, [usage.descriptors for usage in readings], 2.0),
            ("resident memory", "MB", _MB, [usage.resident for usage in readings], memory),
            ("anonymous memory", "MB", _MB, [usage.anonymous for usage in readings], memory),
        ):
            yield ReportRow(resource, unit, scale, slope.measure(places, values), allowed)

    def span(self) -> float:
        """Return how many hours or reconnects the growth figures from ``lines`` cover."""
        return (self._places[-1] - self._places[0]) * (1 - _WARM_UP_FRACTION)

    # Workloads ---------------------------------------------------------------------------

    def _run_for_duration(self) -> None:
        seconds = self._plan.minutes * 60
        started = time.monotonic()
        interval = max(seconds / _READINGS, 0.4)
        next_fault = started + 20
        while (now := time.monotonic()) < started + seconds:
            if now > next_fault:
                self._inject_fault()
                next_fault = now + self._rng.uniform(20, 60)
            self._churn_for(interval)
            self._take_reading((time.monotonic() - started) / 3600)

    def _warm_up(self) -> None:
        """Bring the agent's memory to its steady state, which would otherwise take hours.

        Relisting objects and restoring flushed rules cause memory peaks, and the allocator keeps
        that memory. Heap fragmentation also takes a few thousand changes to level off.
        """
        for count in range(_RELISTS):
            for _ in range(_CHANGES):
                self._churn.step()
                time.sleep(1 / _WARM_UP_RATE)
            before, done = set(self._host.api.watches), len(self._agent.logged("synced"))
            if count % 4 == 0:
                self._flush_rules()
            self._host.api.compact()
            self._host.api.cut()
            until(functools.partial(self._connected, before), 60.0, self._agent.recent_log)
            self._churn.step()
            self._churn.step()
            until(functools.partial(self._synced, done), 60.0, self._agent.recent_log)
        print_line(
            f"after {self._churn.steps} changes and {_RELISTS} relists:"
            f" {vitals.read(self._pid()).resident / _MB:.2f} MB"
        )

    def _synced(self, before: int) -> bool:
        return len(self._agent.logged("synced")) > before

    def _churn_for(self, seconds: float) -> None:
        """Keep changing the cluster for about ``seconds``, then query the agent over HTTP."""
        for _ in range(max(round(seconds * self._plan.rate), 1)):
            self._churn.step()
            time.sleep(1 / self._plan.rate)
        if self._plan.failing:
            self._host.namespace.call(self._call_all)
        for path, port in (("/metrics", 10249), ("/statusz", 10249), ("/healthz", 10256)):
            self._agent.get(path, port)

    def _call_all(self) -> None:
        """Send a SYN to every Service from changing clients, and now and then to a wrong port."""
        for ip in self._churn.cluster_ips():
            port = 80 if self._rng.random() < 0.99 else self._rng.randrange(1024, 20_000)
            with socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as client:
                client.bind((f"{_CLIENTS}{self._rng.randrange(1, 255)}", 0))
                client.connect_ex((ip, port))

    def _run_reconnects(self) -> None:
        every = max(self._plan.reconnects // _READINGS, 1)
        for count in range(self._plan.reconnects):
            self._churn.step()
            before = set(self._host.api.watches)
            self._break_watches()
            until(functools.partial(self._connected, before), 60.0, self._agent.recent_log)
            if count % every == 0:
                self._take_reading(count)

    def _connected(self, before: set[Watch]) -> bool:
        """Return True once all watches in ``before`` have ended and the agent has reconnected."""
        api = self._host.api
        return not before & api.watches and all(api.watching(plural) for plural in _PLURALS)

    def _break_watches(self) -> None:
        """Break all watches, sometimes after sending bad JSON or expiring the resource versions."""
        api = self._host.api
        failure = self._rng.choice(["cut", "cut", "expired", "garbage", "half"])
        if failure == "expired":
            api.compact()
        raw = {"garbage": b"\x00{]\n", "half": b'{"type":"MODIFIED","object":{"metadata":'}.get(
            failure
        )
        if raw is None:
            api.cut()
            return
        for plural in _PLURALS:
            api.inject_bytes(plural, raw, then_cut=True)

    def _inject_fault(self) -> None:
        """Inject a random fault: flush the rules or break the watches."""
        if self._rng.random() < 0.3:
            self._flush_rules()
        else:
            self._break_watches()

    def _flush_rules(self) -> None:
        """Flush the IPv4 table that holds the agent's NAT rules, as another program might."""
        if self._plan.backend == NFTABLES:
            self._host.namespace.run(["nft", "flush", "table", "ip", "onenth"])
        else:
            iptables(self._host.namespace, self._plan.backend, "-t", "nat", "-F")

    # Readings ----------------------------------------------------------------------------

    def _pid(self) -> int:
        process = self._agent.process
        if process is None or not self._agent.running:
            raise SystemExit(f"the agent has exited: {self._agent.recent_log()}")
        return process.pid

    def _take_reading(self, place: float) -> None:
        """Sample the agent's resource usage, and print it at most once a minute.

        ``place`` is the progress of the run so far, in hours or reconnects.
        """
        usage = vitals.read(self._pid())
        self._places.append(place)
        self._readings.append(usage)
        if time.monotonic() - self._last_printed >= 60:
            self._last_printed = time.monotonic()
            print_line(
                f"{place:8.3f}  threads {usage.threads}  descriptors {usage.descriptors}"
                f"  resident {usage.resident / _MB:.2f} MB  anonymous {usage.anonymous / _MB:.2f}"
                f" MB  cpu {usage.cpu:.1f} s  changes {self._churn.steps}"
            )

    def verify(self) -> bool:
        """Return True if the rules in the kernel match the API server's objects.

        The check is retried, because in a large cluster the agent may keep stale chains for one
        syncPeriod.
        """
        output = ""
        for _ in range(4):
            time.sleep(35)
            output = self._differences()
            if not output:
                return True
        print_line(output)
        return False

    def _differences(self) -> str:
        """Return how the node's rules differ from those that the fault runs' oracle expects."""
        backend = self._plan.backend
        config = dataclasses.replace(default_config(), node_port_addresses=ALL_CIDRS)
        node = node_settings(config.with_mode(NFTABLES) if backend == NFTABLES else config)
        settings = Settings(
            backend=backend,
            layout="auto",
            families=tuple(Family),
            node=msgspec.structs.replace(node, name=NODE),
            failover=config.failover_level,
            algorithm=Algorithm.RANDOM,
        )
        namespace = self._host.namespace
        with contextlib.closing(Namespace.create(owned_name("oracle"))) as scratch:
            oracle = Oracle(scratch, namespace)
            rules = oracle.expected(settings, self._host.api, counters=True)
            failover = oracle.expected_failover(settings, self._host.api)
        lines = []
        for family in Family:
            actual = own_rules(self._agent.tables(family.value))
            lines += differences(_merge_maps(rules[family]), _merge_maps(actual))
            lines += differences(failover[family], failover_table(namespace, family))
        return "\n".join(lines)[:3000]


def _merge_maps(tables: Tables) -> Tables:
    """Treat the numbered endpoint maps as one, since a port's number depends on earlier changes."""
    merged: Tables = {table: {} for table in tables}
    for table, objects in tables.items():
        for name, lines in objects.items():
            combined = merged[table].setdefault(_MAP_NUMBER.sub("", name), [])
            combined += (_MAP_NUMBER.sub("", line) for line in lines)
            if _MAP_NUMBER.match(name):
                combined.sort()
    return merged


def _enable_routing(namespace: Namespace) -> None:
    """Enable forwarding and add default routes, or the agent would report them missing."""
    namespace.write_sysctl("net/ipv4/ip_forward", 1)
    namespace.write_sysctl("net/ipv6/conf/all/forwarding", 1)
    namespace.run(["ip", "link", "add", "pods", "type", "bridge"])
    namespace.run(["ip", "link", "set", "pods", "up", "arp", "off"])  # packets just vanish
    namespace.run(["ip", "address", "add", f"{_CLIENTS}1/24", "dev", "lo"])
    for family in ("-4", "-6"):
        namespace.run(["ip", family, "route", "add", "default", "dev", "pods"])


def print_line(text: str) -> None:
    """Print a line and flush it, so that progress is visible through a pipe."""
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()
