"""Measure the CPU time of what users do, on a mixed cluster with a real API server.

onenth and kube-proxy take turns in one proxy mode, first on a small cluster and then on a large one
(see ``bench.harness.mixed_cluster``). Each proxy starts, follows several kinds of change, restarts
over its rules, and is cleaned up. While onenth runs, its diagnostic commands are timed too.

A measurement lasts until the proxy is idle again, and covers its child processes. Only the large
cluster has limits: on the small one, most of the time goes to starting Python.
"""

import contextlib
import dataclasses
import itertools
import socket
import sys
import time
from collections.abc import Callable, Iterator, Sequence

from agent.addresses import Family
from agent.diagnostics.node_report import NodeRequest, encode_request
from agent.diagnostics.target import Destination, DestinationKind
from agent.linux import conntrack
from agent.report.status.page import TOP_FLAGS
from bench import limits
from bench.harness import mixed_cluster, objects
from bench.harness.cgroup import Cgroup, missing_cgroup
from bench.harness.daemon import MIN_SYNC_PERIOD
from bench.harness.figures import Figure
from bench.harness.mixed_cluster import DNS, ROLLOUT, WEB, Workload
from bench.harness.pods import Pods
from bench.harness.real_cluster import (
    KUBE_PROXY,
    ONENTH,
    PROXIES,
    Proxy,
    RealCluster,
    missing_program,
    real_cluster,
)
from bench.harness.scale import Scale
from bench.harness.timing import median

#: CPU seconds, by the name of the work.
Costs = dict[str, float]

_SMALL, _LARGE = _SIZES = 50, 3000
_SAMPLES = 3
_ROLLOUT_SECONDS = 20
_FLOWS = 50_000
_FIRST_CLIENT_PORT = 10_000
#: New pods are numbered from here, which is beyond those of the generated cluster.
_FIRST_NEW_POD = 1_000_000

_ONENTH = sys.executable, "-m", "agent"
_TOP = *_ONENTH, "top", "--once", "--output=json"
_WEB_DESTINATION = Destination(
    DestinationKind.CLUSTER_IP, Family.V4, objects.cluster_ip(WEB.number), objects.PORT, "tcp"
)
_TOP_FOR_ONE = "top for one Service"
#: The commands about one Service. The kubectl plugin runs the last two on every node.
_FOR_ONE_SERVICE = {
    "explain": (*_ONENTH, "explain", WEB.name),
    "inspect": (*_ONENTH, "inspect", encode_request(NodeRequest(destinations=(_WEB_DESTINATION,)))),
    _TOP_FOR_ONE: (*_TOP, "--interval=0.1", f"--filter={WEB.name}"),
}
_TOP_FOR_ALL = "top for the status page"
_STATUS_PAGE_COMMAND = *_ONENTH, "top", *TOP_FLAGS
_BESIDE_FLOWS = f", {_FLOWS:,} unanswered flows"
_VERIFY, _DUMP = "verify", "bare dump"
#: For each proxy mode, a command that prints all Service rules.
_DUMP_COMMANDS = {
    "iptables": ("sh", "-c", "iptables-nft-save && ip6tables-nft-save"),
    "nftables": ("sh", "-c", "nft list table ip onenth && nft list table ip6 onenth"),
}


def measure(mode: str, scale: Scale) -> Iterator[Figure]:
    """Report each kind of work in a proxy mode, on both clusters."""
    if problem := missing_program() or missing_cgroup():
        sys.stdout.write(f"mixed-{mode} benchmark skipped: it {problem}\n")
        return

    costs: dict[tuple[int, str], Costs] = {}
    with real_cluster(dual_stack=True) as cluster, Pods(cluster.testbed.namespace):
        _prepare_node(cluster)
        workloads = mixed_cluster.workloads(_LARGE, scale.seed)
        new_pods = itertools.count(_FIRST_NEW_POD)
        for start, size in itertools.pairwise((0, *_SIZES)):
            _create(cluster, workloads[start:size])
            for name in PROXIES:
                costs[size, name] = _measure_proxy(cluster, name, mode, new_pods)
            yield from _figures(mode, size, costs)


def _measure_proxy(cluster: RealCluster, name: str, mode: str, new_pods: Iterator[int]) -> Costs:
    """Give a proxy its turn. If kube-proxy is too slow to finish it, return no costs."""
    with Cgroup() as cgroup:
        try:
            return _Trial(cluster, cgroup, name, mode, new_pods).run()
        except TimeoutError as error:
            if name == ONENTH:
                raise
            sys.stdout.write(f"mixed-{mode} benchmark can't compare the proxies: {error}\n")
            return {}


def _prepare_node(cluster: RealCluster) -> None:
    """Add the other nodes and an IPv6 route to their pods, and keep UDP flows from expiring."""
    cluster.server.create(map(objects.worker, range(objects.WORKERS)))
    cluster.run(["ip", "address", "add", f"{objects.NODE_IPV6}/64", "dev", "out", "nodad"])
    cluster.run(["ip", "-6", "route", "add", "default", "dev", "out"])
    node = cluster.testbed.namespace
    node.write_sysctl("net/ipv6/conf/all/forwarding", 1)
    node.write_sysctl("net/netfilter/nf_conntrack_udp_timeout", 600)


def _create(cluster: RealCluster, workloads: Sequence[Workload]) -> None:
    cluster.server.create(obj for each in workloads for obj in (each.service(), *each.slices()))
    for each in workloads:
        if each.type == "LoadBalancer":
            cluster.server.put_status(each.service())


@dataclasses.dataclass
class _Trial:
    """One proxy's turn. It leaves the cluster as it found it, and the node without rules."""

    cluster: RealCluster
    cgroup: Cgroup
    name: str
    mode: str
    new_pods: Iterator[int]
    costs: Costs = dataclasses.field(default_factory=dict)

    def run(self) -> Costs:
        self.cluster.reset_node()
        with self._started("start") as proxy:
            if self.name == ONENTH:
                self._time_commands()
            self._time_changes(proxy)
            with self._unanswered_flows():
                if self.name == ONENTH:
                    self._time_command(_TOP_FOR_ONE + _BESIDE_FLOWS, _FOR_ONE_SERVICE[_TOP_FOR_ONE])
                    self._time_command(_TOP_FOR_ALL + _BESIDE_FLOWS, _STATUS_PAGE_COMMAND)
                with self._timed(f"a DNS change with {_FLOWS:,} flows"):
                    self._sync(proxy, lambda: self._replace_pod(DNS))

        self.cluster.server.put(*DNS.slices(), *WEB.slices(), *ROLLOUT.slices())
        with self._started("restart"):
            pass
        with self._timed("cleanup"):
            self.cluster.run(self.cgroup.command(self.cluster.cleanup_command(self.name)))
        return self.costs

    @contextlib.contextmanager
    def _timed(self, work: str) -> Iterator[None]:
        before = self.cgroup.cpu_seconds()
        yield
        self.costs[work] = self.cgroup.cpu_seconds() - before

    def _time_median(self, work: str, action: Callable[[], object]) -> None:
        """Time an action several times, so that a periodic audit can't distort the result."""
        samples = []
        for _ in range(_SAMPLES):
            with self._timed(work):
                action()
            samples.append(self.costs[work])
        self.costs[work] = median(samples)

    @contextlib.contextmanager
    def _started(self, work: str) -> Iterator[Proxy]:
        argv = self.cgroup.command(self.cluster.proxy_command(self.name, self.mode))
        with contextlib.ExitStack() as stack:
            with self._timed(work):
                proxy = stack.enter_context(self.cluster.running(self.name, argv))
                proxy.wait_synced()
                self._settle()
            yield proxy

    def _settle(self) -> None:
        time.sleep(MIN_SYNC_PERIOD)  # a proxy may have put off another sync for this long
        self.cgroup.settle()

    # Commands

    def _time_command(self, work: str, argv: Sequence[str]) -> None:
        self._time_median(work, lambda: self.cluster.run(self.cgroup.command(argv)))

    def _time_commands(self) -> None:
        for work, argv in _FOR_ONE_SERVICE.items():
            self._time_command(work, argv)
        self._time_command(_TOP_FOR_ALL, _STATUS_PAGE_COMMAND)
        self._time_command(_VERIFY, self.cluster.verify_command())
        self._time_command(_DUMP, _DUMP_COMMANDS[self.mode])

    # Changes

    def _time_changes(self, proxy: Proxy) -> None:
        self._time_median(
            "a change to 3 endpoints", lambda: self._sync(proxy, lambda: self._replace_pod(WEB))
        )
        with self._timed(f"a rollout of {len(ROLLOUT.pods)} pods in {_ROLLOUT_SECONDS} s"):
            self._sync(proxy, self._roll_out)

        added: list[Workload] = []

        def add_service() -> None:
            added.append(Workload(_LARGE + len(added), [next(self.new_pods) for _ in WEB.pods]))
            self.cluster.server.put(added[-1].service(), *added[-1].slices())

        def delete_added() -> None:
            for obj in (obj for each in added for obj in (each.service(), *each.slices())):
                meta = obj["metadata"]
                self.cluster.server.delete(obj["kind"], meta["name"], meta["namespace"])

        self._time_median("adding a Service", lambda: self._sync(proxy, add_service))
        self._sync(proxy, delete_added)

    def _sync(self, proxy: Proxy, change: Callable[[], None]) -> None:
        syncs = proxy.syncs()
        change()
        proxy.wait_synced(syncs + 1)
        self._settle()

    def _put_pods(self, workload: Workload, pods: Sequence[int]) -> None:
        self.cluster.server.put(*dataclasses.replace(workload, pods=pods).slices())

    def _replace_pod(self, workload: Workload) -> None:
        self._put_pods(workload, [*workload.pods[1:], next(self.new_pods)])

    def _roll_out(self) -> None:
        pods = list(ROLLOUT.pods)
        began = time.monotonic()
        for index in range(len(pods)):
            due = began + _ROLLOUT_SECONDS * index / len(pods)
            time.sleep(max(0.0, due - time.monotonic()))
            pods[index] = next(self.new_pods)
            self._put_pods(ROLLOUT, pods)

    @contextlib.contextmanager
    def _unanswered_flows(self) -> Iterator[None]:
        """Fill conntrack with DNS queries, which the pods don't answer."""
        self.cluster.testbed.call(_send_queries)
        self._settle()
        yield
        self.cluster.testbed.call(_delete_flows)


def _send_queries() -> None:
    for port in range(_FIRST_CLIENT_PORT, _FIRST_CLIENT_PORT + _FLOWS):
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
            client.bind(("", port))
            client.sendto(b"?", (objects.cluster_ip(DNS.number), objects.PORT))


def _delete_flows() -> None:
    flows = list(conntrack.connections(Family.V4, "udp"))
    for batch in itertools.batched(flows, conntrack.DELETIONS_PER_BATCH, strict=False):
        conntrack.delete(Family.V4, batch)


def _figures(mode: str, size: int, costs: dict[tuple[int, str], Costs]) -> Iterator[Figure]:
    """Compare each of onenth's costs with its baseline, or report it alone if it has none."""
    own = costs[size, ONENTH]
    share = limits.MIXED_OVER_KUBE_PROXY
    baselines = {
        work: (KUBE_PROXY, seconds, share) for work, seconds in costs[size, KUBE_PROXY].items()
    }
    baselines[_VERIFY] = f"a {_DUMP}", own[_DUMP], limits.MIXED_VERIFY_OVER_DUMP
    if size == _LARGE:
        small = costs[_SMALL, ONENTH]
        for work in _FOR_ONE_SERVICE:
            baselines[work] = f"{_SMALL} Services", small[work], limits.MIXED_COMMAND_GROWTH

    for work, seconds in own.items():
        name = f"{mode}, {size:,} mixed, {work}"
        if work in baselines:
            what, baseline, limit = baselines[work]
            note = f"{seconds:.3f} s of CPU vs. {baseline:.3f} s"
            target = limit if size == _LARGE else None
            yield Figure(f"{name}, vs. {what}", seconds / baseline, "x", target, note=note)
        elif work != _DUMP:
            yield Figure(name, seconds, "s")
