"""Run onenth or kube-proxy, with equivalent flags, against a real API server.

The API server and the proxy share a network namespace, so only one proxy can run at a time. onenth
is installed as in the image.
"""

import contextlib
import http
import itertools
import os
import re
import signal
import subprocess
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from agent.linux.sysctl import ROUTE_LOCALNET
from agent.proxy.iptables.kernel.backend_choice import Backend
from bench.harness import installed, objects
from bench.harness.empty_testbed import TIMEOUT, EmptyTestbed
from tests.support import programs
from tests.support.netns.running import LOCALHOST_NODE_PORTS, fetch
from tests.support.real_api_server import PORT, RealApiServer

ONENTH, KUBE_PROXY = PROXIES = "onenth", "kube-proxy"
#: The proxies reach the API server at this IP, so that their traffic can be counted separately. The
#: server's internal clients and the benchmark use 127.0.0.1.
PROXY_ADDRESS = "127.0.0.2"
#: The line that each proxy logs after an IPv4 sync.
_SYNCED = {
    ONENTH: re.compile(r'"event": "synced".*"family": "IPv4"'),
    KUBE_PROXY: re.compile(r'"SyncProxyRules complete" ipFamily="IPv4"'),
}
#: The line that each proxy logs after its initial list of Services, and again for EndpointSlices.
_LISTED = {
    ONENTH: re.compile(r'"event": "initial list complete".*"kind": "(Service|EndpointSlice)"'),
    KUBE_PROXY: re.compile(r'"Caches are synced" controller="(service|endpoint slice) config"'),
}
#: The oldest etcd with which kube-apiserver serves consistent lists from its watch cache
#: (KEP-2340). An older version would inflate the server-side cost of a proxy's startup.
_MIN_ETCD = (3, 5, 13)
_POLL_SECONDS = 0.05


def missing_program() -> str:
    """Return an installation hint if Kubernetes or a recent etcd is missing, or else ""."""
    for name in ("kube-apiserver", KUBE_PROXY):
        if programs.find(name) is None:
            return programs.how_to_install(name)
    etcd = programs.find("etcd")
    output = subprocess.check_output([etcd, "--version"], text=True) if etcd else ""
    version = tuple(map(int, re.findall(r"\d+", output)[:3]))
    if version < _MIN_ETCD:
        return "needs etcd 3.5.13 or newer in PATH, such as Debian 13's etcd-server package"
    return ""


class Proxy:
    """A running proxy, whose progress is read from its log.

    The methods that wait raise TimeoutError after ``TIMEOUT`` seconds, and RuntimeError if the
    proxy exits.
    """

    def __init__(self, name: str, process: subprocess.Popen[str], log: Path) -> None:
        self.process = process
        self._name = name
        self._log = log

    def syncs(self) -> int:
        """Return the number of IPv4 syncs that have finished."""
        return self._count_lines(_SYNCED[self._name])

    def wait_synced(self, count: int = 1) -> None:
        """Wait until ``count`` IPv4 syncs have finished since the proxy started."""
        self._wait_for_lines(_SYNCED[self._name], count)

    def wait_listed(self) -> None:
        """Wait until the proxy has listed both Services and EndpointSlices."""
        self._wait_for_lines(_LISTED[self._name], 2)

    def _count_lines(self, pattern: re.Pattern[str]) -> int:
        return len(pattern.findall(self._log.read_text("utf-8")))

    def _wait_for_lines(self, pattern: re.Pattern[str], count: int) -> None:
        deadline = time.monotonic() + TIMEOUT
        while self._count_lines(pattern) < count:
            if (status := self.process.poll()) is not None:
                log = self._log.read_text("utf-8")[-2000:]
                raise RuntimeError(f"{self._name} exited with status {status}: {log}")
            if time.monotonic() > deadline:
                raise TimeoutError(f"{self._name} didn't log {pattern.pattern} in {TIMEOUT:.0f} s")
            time.sleep(_POLL_SECONDS)


class RealCluster:
    """A node and an API server with generated Services. Use ``real_cluster`` to create one.

    Attributes:
        services: The current number of generated Services.
        endpoints: The number of endpoints per Service.
    """

    def __init__(
        self, testbed: EmptyTestbed, server: RealApiServer, endpoints: int, cluster_cidrs: str
    ) -> None:
        self._cluster_cidrs = cluster_cidrs
        self.testbed = testbed
        self.server = server
        self.services = 0
        self.endpoints = endpoints
        self._kubeconfig = server.kubeconfig(address=f"{PROXY_ADDRESS}:{PORT}")
        self._turns = itertools.count()

    def grow(self, services: int) -> None:
        """Add Services with their EndpointSlices until the cluster has this many."""
        cluster = objects.cluster(services, self.endpoints)
        self.server.create(itertools.islice(cluster, 2 * self.services, None))
        self.services = services

    def replace_endpoint(self) -> str:
        """Replace one endpoint, in a different Service each time, and return the new one's IP."""
        turn = next(self._turns)
        number, new = turn % self.services, 1_000_000 + turn
        pods = [*objects.pods_of(number, self.endpoints)[1:], new]
        self.server.put(objects.endpoint_slice(number, pods))
        return objects.pod_ip(new)

    def collect_garbage(self) -> None:
        """Make the running kube-proxy collect garbage, by requesting a heap profile.

        An idle Go program does so only every two minutes. Until then, kube-proxy holds on to the
        garbage from its first sync, which would inflate its steady memory usage by about a third.
        """
        url = "http://127.0.0.1:10249/debug/pprof/heap?gc=1&debug=1"
        for _ in range(2):  # objects in a sync.Pool survive the first collection
            if (status := fetch(self.testbed.namespace, url).status) != http.HTTPStatus.OK:
                raise RuntimeError(f"kube-proxy's {url} returned HTTP status {status}")

    def reset_node(self) -> None:
        """Delete the node's rules, and undo the sysctl that iptables mode sets."""
        self.testbed.namespace.write_sysctl(ROUTE_LOCALNET, 0)
        self.testbed.namespace.run(["nft", "flush", "ruleset"], timeout=TIMEOUT)

    def proxy_command(self, proxy: str, mode: str) -> list[str]:
        """Return the command line that runs a proxy. In iptables mode, it uses the nft backend."""
        program = installed.onenth() if proxy == ONENTH else programs.require(KUBE_PROXY)
        return [program, *self.proxy_arguments(proxy, mode)]

    def proxy_arguments(self, proxy: str, mode: str) -> list[str]:
        """Return ``proxy_command`` without the program."""
        if proxy == ONENTH:
            argv = ["run", "--iptables-backend=nft"]
            argv += ["--allowed-external-ips=all", LOCALHOST_NODE_PORTS]  # kube-proxy's defaults
        else:
            argv = ["--v=2", "--profiling"]  # for collect_garbage
        # Don't change the host-wide conntrack limit.
        return [*argv, *self._flags(mode), "--conntrack-max-per-core=0"]

    def cleanup_command(self, proxy: str) -> list[str]:
        """Return the command that removes a stopped proxy's rules."""
        if proxy == ONENTH:
            return [installed.onenth(), "cleanup"]
        return [programs.require(KUBE_PROXY), "--cleanup"]

    def verify_command(self) -> list[str]:
        """Return the command that has the running agent audit its rules."""
        return [installed.onenth(), "verify", f"--timeout={TIMEOUT}"]

    def run(self, argv: Sequence[str]) -> str:
        """Run a command on the node, and return its output. A nonzero exit status raises."""
        variables = [f"{name}={value}" for name, value in installed.ENVIRONMENT.items()]
        return self.testbed.namespace.run(["env", *variables, *argv], timeout=TIMEOUT).stdout

    @contextlib.contextmanager
    def running(self, proxy: str, argv: Sequence[str]) -> Iterator[Proxy]:
        """Start ``argv``, which must run the named proxy, and kill it on exit."""
        path = self.testbed.directory / "proxy.log"
        environment = self.testbed.environment | installed.ENVIRONMENT
        with (
            path.open("w") as log,
            self.testbed.namespace.popen(
                argv, env=environment, stdout=log, stderr=subprocess.STDOUT
            ) as process,
        ):
            try:
                yield Proxy(proxy, process, path)
            finally:
                # Kill the whole process group, so that no running nft goes on to write its rules.
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)

    def _flags(self, mode: str) -> list[str]:
        return [
            f"--kubeconfig={self._kubeconfig}",
            f"--proxy-mode={mode}",
            f"--hostname-override={objects.NODE}",
            f"--cluster-cidr={self._cluster_cidrs}",
        ]


@contextlib.contextmanager
def real_cluster(
    endpoints: int = 0, *, dual_stack: bool = False, audit: bool = False
) -> Iterator[RealCluster]:
    """Yield a cluster with one Node. Each Service that ``grow`` adds has ``endpoints``."""
    service_cidrs, cluster_cidrs = objects.SERVICE_CIDR, objects.CLUSTER_CIDR
    if dual_stack:
        service_cidrs += f",{objects.SERVICE_CIDR_IPV6}"
        cluster_cidrs += f",{objects.CLUSTER_CIDR_IPV6}"
    with (
        EmptyTestbed(Backend.NFT) as testbed,
        RealApiServer(
            testbed.namespace, testbed.directory / "api", service_cidrs, audit=audit
        ) as server,
    ):
        names = map(objects.namespace, range(objects.NAMESPACES))
        server.create({"kind": "Namespace", "metadata": {"name": name}} for name in names)
        server.put(objects.node(dual_stack=dual_stack))
        yield RealCluster(testbed, server, endpoints, cluster_cidrs)
