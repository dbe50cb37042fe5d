"""Lookups keep working while a CoreDNS pod is ready, but ignores all queries."""

import contextlib
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from e2e.framework.cluster import Cluster
from e2e.framework.docker import Docker
from e2e.framework.host import Host, by_family
from e2e.framework.kubectl import SYSTEM
from e2e.framework.rules import wait_programmed
from e2e.framework.services import Service, ServicePort
from e2e.framework.shell import wait_equal
from e2e.framework.workloads import Workload
from e2e.providers.kind import KindCluster
from tests.support.paths import ROOT

IMAGE = "onenth-e2e/lookups:latest"
#: Only the second search domain has this name, so a lookup needs two replies in a row.
NAME = "kubernetes.default"
#: One minute's worth. Without skipping, about three quarters of them would fail.
LOOKUPS = 600
MAX_FAILURES = 0.04 * LOOKUPS
TABLE = "inet silent-dns"


@pytest.fixture(name="clients")
def _clients(request: pytest.FixtureRequest, cluster: Cluster) -> list[tuple[str, Host]]:
    """A C library and its pod, for each library on each node.

    A client avoids a pod on its own evidence, so two libraries in one pod would help each other.
    """
    if not isinstance(cluster, KindCluster):
        pytest.skip("loading an image needs --provider kind")
    if request.config.getoption("--failover") in {"none", "retry"}:
        pytest.skip("skipping needs the failover level eject or full")
    docker: Docker = request.getfixturevalue("docker")
    docker.build(ROOT / "e2e/pods/lookups", IMAGE, "--build-arg", f"AGENT_IMAGE={cluster.image}")
    cluster.load_images(IMAGE)
    return [
        (library, pod)
        for library in ("glibc", "musl")
        for pod in cluster.workload(library, len(cluster.nodes), cluster.nodes, image=IMAGE).pods()
    ]


@pytest.fixture(name="coredns")
def _coredns(cluster: Cluster) -> Workload:
    """The cluster's own CoreDNS, with two pods in every node's rules."""
    coredns = Workload(cluster.kubectl, "coredns", "k8s-app=kube-dns", SYSTEM)
    coredns.scale(2)
    ips = by_family(cluster.kubectl.get("-n", SYSTEM, "service", "kube-dns")["spec"]["clusterIPs"])
    ports = ServicePort(53, 53, "UDP", "dns"), ServicePort(53, 53, "TCP", "dns-tcp")
    wait_programmed(cluster, Service("kube-dns", SYSTEM, ips, ports, {}, 0), 2)
    return coredns


@contextlib.contextmanager
def silenced(node: Host, pod: Host) -> Iterator[None]:
    """Drop what the pod's node forwards to it. The kubelet's probes aren't forwarded."""
    match = "ip6" if ":" in pod.ip else "ip"
    rule = f"{match} daddr {pod.ip} th dport 53 counter drop"
    chain = f"chain queries {{ type filter hook forward priority 0; {rule}; }}"
    node.run("nft", "--file", "-", stdin=f"table {TABLE} {{ {chain}; }}\n")
    try:
        yield
    finally:
        node.run("nft", f"delete table {TABLE}")


def failed_lookups(clients: list[tuple[str, Host]], count: int) -> dict[str, int]:
    """Make ``count`` lookups from all clients at once, and return how many of each one's failed."""
    with ThreadPoolExecutor(len(clients)) as pool:
        runs = {
            f"{library} on {pod.node}": pool.submit(pod.run, f"lookups-{library}", NAME, str(count))
            for library, pod in clients
        }
    return {client: int(run.result()) for client, run in runs.items()}


def test_few_lookups_fail_while_one_of_two_dns_pods_is_silent(
    cluster: Cluster, clients: list[tuple[str, Host]], coredns: Workload
) -> None:
    silent = coredns.pods()[0]
    (node,) = (node for node in cluster.nodes if node.name == silent.node)
    wait_equal("all lookups work", lambda: set(failed_lookups(clients, 20).values()), {0})

    with silenced(node, silent):
        failures = failed_lookups(clients, LOOKUPS)
        listing = node.run("nft", f"list table {TABLE}")
        assert re.search(r"packets [1-9]", listing), "no query went to the silent pod"
        assert silent.name in coredns.pod_names(), "Kubernetes has noticed the silence"

    assert max(failures.values()) <= MAX_FAILURES, failures
