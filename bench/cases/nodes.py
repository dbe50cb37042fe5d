"""Measure how fast dead nodes are ejected in a large cluster, and the overhead while none is dead.

The agent probes other nodes, and *ejects* a dead one by removing its endpoints from the rules. The
overhead is that of ``--failover eject`` relative to ``--failover retry``, which doesn't track other
nodes. Both agents run in nftables mode against the same real API server.
"""

import contextlib
import itertools
import json
import statistics
import sys
import time
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path

from agent.proxy.iptables.kernel.backend_choice import Backend
from bench import limits
from bench.harness import objects
from bench.harness.daemon import TUNABLES, pid_of, resident
from bench.harness.empty_testbed import EmptyTestbed
from bench.harness.figures import Figure
from bench.harness.pods import Pods
from bench.harness.real_cluster import missing_program, real_cluster
from bench.harness.scale import Scale
from tests.support.netns.running import NFTABLES, RunningAgent
from tests.support.real_api_server import PORT, RealApiServer
from tests.support.wait import until

_NODES = 1000
_SERVER_IP = "198.18.0.1"
_STARTS = 5
#: The API server's work counts as startup cost until the agent has been ready for this long.
_START_SECONDS = 12
#: How long the idle agents are measured: long enough for two of their periodic rule checks.
_IDLE_SECONDS = 60
_TIMEOUT_SECONDS = 180
_SYNS_PER_BATCH = 100
_BATCH_DELAY_SECONDS = 0.1


class _Node(contextlib.ExitStack):
    """A node with a veth link to the API server, and an agent at the given failover level."""

    def __init__(self, server: RealApiServer, number: int, level: str) -> None:
        super().__init__()
        self._server = server
        testbed = self.enter_context(EmptyTestbed(Backend.NFT))
        self._namespace = testbed.namespace
        self.pods = self.enter_context(Pods(self._namespace))
        self._attach(f"node{number}", f"198.18.1.{number}")
        self.agent = RunningAgent(
            self._namespace,
            testbed.directory,
            None,
            *("--kubeconfig", str(server.kubeconfig(address=f"{_SERVER_IP}:{PORT}"))),
            *("--cluster-cidr", objects.CLUSTER_CIDR, "--iptables-min-sync-period", "auto"),
            *("--failover", level),
            backend=NFTABLES,
            environment=testbed.environment | TUNABLES,
            new_interpreter=True,
        )
        self.callback(self.agent.close)

    def _attach(self, link: str, ip: str) -> None:
        commands = (
            f"link add {link} up type veth peer name api netns {self._namespace.name}\n"
            f"address add {_SERVER_IP} peer {ip} dev {link}"
        )
        self._server.namespace.ip(commands)
        commands = f"link set api up\naddress add {ip} peer {_SERVER_IP} dev api"
        self._namespace.ip(commands)

    def start(self) -> tuple[float, float]:
        """Start a new agent with no existing rules, and measure the load on the API server.

        Returns the CPU seconds that kube-apiserver and etcd used above their idle load, and the
        megabytes sent to this node.
        """
        self.agent.close()
        self._namespace.run(["nft", "flush", "ruleset"], timeout=_TIMEOUT_SECONDS)
        received = self._received_bytes()
        readings = [self._server_seconds()]
        self.agent.launch()
        remaining = _START_SECONDS
        while remaining and len(readings) < _TIMEOUT_SECONDS:
            time.sleep(1)
            readings.append(self._server_seconds())
            remaining -= self.agent.get("/readyz").status == 200
        self.agent.wait_ready()
        # The server is idle during most of the one-second samples, so their median is its idle
        # load.
        seconds = [after - before for before, after in itertools.pairwise(readings)]
        beyond_idle = sum(seconds) - len(seconds) * statistics.median(seconds)
        return beyond_idle, (self._received_bytes() - received) / 1e6

    def wait_answering(self) -> None:
        """Wait until all other nodes have replied to a probe and no endpoint is ejected."""

        def is_healthy() -> bool:
            answering = self.agent.metric("onenth_failover_nodes", state="answering")
            return answering == _NODES and not self._ejected_endpoints()

        until(is_healthy, _TIMEOUT_SECONDS, self.agent.recent_log, min_pause=1)

    def seconds_until_ejected(self, dead: Collection[int], scale: Scale) -> float:
        """Blackhole the ``dead`` nodes and their pods, and time the ejection of all those pods.

        A client keeps sending SYNs to the affected Services, because unanswered SYNs are what makes
        the agent probe a node. Afterward, the nodes are brought back.

        Raises:
            RuntimeError: Some of the pods were never ejected.
        """
        pods = [pod for pod in range(scale.services * scale.endpoints) if pod % _NODES in dead]
        services = {objects.cluster_ip(pod // scale.endpoints) for pod in pods}
        addresses = itertools.cycle(services)
        self.pods.blackhole([*map(objects.pod_ip, pods), *map(objects.worker_ip, dead)])
        began = time.monotonic()
        while (ejected := self._ejected_endpoints()) < len(pods):
            if time.monotonic() > began + _TIMEOUT_SECONDS:
                raise RuntimeError(
                    f"only {ejected:.0f} of {len(pods)} dead endpoints were ejected"
                    f" within {_TIMEOUT_SECONDS} s: {self.agent.recent_log()}"
                )
            self.pods.call(list(itertools.islice(addresses, _SYNS_PER_BATCH)))
            time.sleep(_BATCH_DELAY_SECONDS)
        seconds = time.monotonic() - began
        self.pods.blackhole(())
        self.wait_answering()
        return seconds

    def _ejected_endpoints(self) -> float:
        """Return the ejected endpoint count, which the agent updates after applying the rules."""
        return self.agent.metric("onenth_failover_ejected_endpoints", ip_family="IPv4") or 0

    def _server_seconds(self) -> float:
        return sum(_cpu_seconds(process.pid) for process in self._server.processes)

    def _received_bytes(self) -> int:
        listing = self._namespace.run(["ip", "-json", "-stats", "link", "show", "api"]).stdout
        return int(json.loads(listing)[0]["stats64"]["rx"]["bytes"])


def measure(scale: Scale) -> Iterator[Figure]:
    """Compare the two agents' overhead, then time how fast the ``eject`` one ejects nodes."""
    if problem := missing_program():
        sys.stdout.write(f"nodes benchmark skipped: it {problem}\n")
        return
    with real_cluster(scale.endpoints) as cluster, _Node(cluster.server, 1, "eject") as eject:
        _populate(cluster.server, scale)
        with _Node(cluster.server, 2, "retry") as retry:
            yield from _costs(eject, retry)
        eject.wait_answering()
        name = f"of {_NODES} nodes, {scale.services} x {scale.endpoints}"
        slowest = max(eject.seconds_until_ejected({number}, scale) for number in range(3))
        yield Figure(f"time to eject one {name}", slowest, "s", note="slowest of 3")
        seconds = eject.seconds_until_ejected(range(0, _NODES, 3), scale)
        yield Figure(f"time to eject a third {name}", seconds, "s")


def _costs(eject: _Node, retry: _Node) -> Iterator[Figure]:
    nodes = eject, retry
    starts: dict[_Node, list[tuple[float, float]]] = {node: [] for node in nodes}
    for _, node in itertools.product(range(_STARTS), nodes):
        starts[node].append(node.start())
    # Use each agent's cheapest startup, because a garbage collection in the API server can cost as
    # much as the startup itself.
    cheapest = [min(starts[node]) for node in nodes]
    server_cpu = [seconds for seconds, _ in cheapest]
    yield _ratio("API server: startup CPU", "s", server_cpu, limit=limits.NODES_SERVER_CPU)
    yield _ratio("API server: startup traffic", "MB", [size for _, size in cheapest])
    before = {node: _cpu_seconds(pid_of(node.agent)) for node in nodes}
    time.sleep(_IDLE_SECONDS)
    idle = [_cpu_seconds(pid_of(node.agent)) - before[node] for node in nodes]
    # No limit: unlike retry, eject polls for unresponsive endpoints even if there are no other
    # nodes, and that fixed cost is a large share of an idle agent's CPU time.
    yield _ratio("idle agent CPU", "s", idle, limit=None)
    yield _ratio("RSS", "MB", [resident(node.agent) for node in nodes])


def _ratio(
    what: str, unit: str, values: Sequence[float], limit: float | None = limits.NODES_OVERHEAD
) -> Figure:
    eject, retry = values
    name = f"{what}, {_NODES} nodes, eject vs. retry"
    note = f"{eject:.3g} {unit} vs. {retry:.3g} {unit}"
    return Figure(name, eject / retry, "x", limit, note=note)


def _cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process's live threads, without psutil's 10 ms granularity."""
    nanoseconds = 0
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            nanoseconds += int((thread / "schedstat").read_text("ascii").split()[0])
    return nanoseconds / 1e9


def _populate(server: RealApiServer, scale: Scale) -> None:
    """Create the Nodes, Services and EndpointSlices, spreading pods evenly over the nodes."""
    server.create(map(objects.worker, range(_NODES)))
    cluster = list(objects.cluster(scale.services, scale.endpoints))
    endpoints = (endpoint for obj in cluster for endpoint in obj.get("endpoints", ()))
    for pod, endpoint in enumerate(endpoints):
        endpoint["nodeName"] = f"worker-{pod % _NODES}"
    server.create(cluster)
