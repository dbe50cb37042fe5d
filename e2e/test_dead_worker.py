"""Failover when one of two workers dies, and the control plane hosts none of the endpoints.

The client runs on the surviving worker, whose agent must *eject* the dead one: stop sending traffic
to its endpoints without waiting for Kubernetes. The workers use different proxy modes, so the test
runs twice, with the workers swapping roles.
"""

import json
import time
from collections.abc import Iterator

import pytest

from e2e.framework.cluster import Cluster
from e2e.framework.connection_streams import LONG_TIMEOUT, RATE, SHORT_TIMEOUT, streams_from
from e2e.framework.host import Host, by_family
from e2e.framework.kubectl import NAMESPACE, SYSTEM, container_id
from e2e.framework.rules import wait_programmed
from e2e.framework.services import Service, ServicePort, expose
from e2e.framework.workloads import Workload, placement
from e2e.providers.kind import KindCluster

#: The number of pods in each Deployment under test.
REPLICAS = {"two": 2, "three": 3, "guarded": 2, "coredns": 2}
EJECTION_SECONDS = 3
OUTAGE_SECONDS = 10


@pytest.fixture(scope="module", name="kind")
def _kind(cluster: Cluster, pytestconfig: pytest.Config) -> KindCluster:
    """The shared cluster. Skips the tests unless it is a kind cluster with ejection enabled."""
    if not isinstance(cluster, KindCluster):
        pytest.skip("disconnecting a node needs --provider kind")
    if pytestconfig.getoption("--failover") in {"none", "retry"}:
        pytest.skip("this failover level does not eject nodes")
    return cluster


@pytest.fixture(scope="module", name="kube_dns")
def _kube_dns(kind: KindCluster) -> Iterator[Service]:
    """Move the two CoreDNS pods onto the workers, one on each, and yield the kube-dns Service."""
    coredns = Workload(kind.kubectl, "coredns", "k8s-app=kube-dns", SYSTEM)
    spec = placement({"k8s-app": "kube-dns"}, [node.name for node in kind.nodes[:2]])
    patch = json.dumps({"spec": {"template": {"spec": spec}}})
    kind.kubectl("-n", SYSTEM, "patch", "deployment", "coredns", "--patch", patch)
    coredns.wait_ready(REPLICAS["coredns"])
    ips = kind.kubectl.get("-n", SYSTEM, "service", "kube-dns")["spec"]["clusterIPs"]
    yield Service("kube-dns", SYSTEM, by_family(ips), [ServicePort(53, 53, "UDP", "dns")], {}, 0)
    kind.kubectl("-n", SYSTEM, "rollout", "undo", "deployment/coredns")
    coredns.wait_ready(REPLICAS["coredns"])


@pytest.fixture(scope="module", name="services")
def _services(kind: KindCluster, kube_dns: Service) -> dict[str, Service]:
    """The Services under test, keyed by Deployment name, with endpoints on both workers.

    The ``guarded`` Deployment simulates a NetworkPolicy: its pods accept traffic from other pods,
    but drop packets sent from another node's own IP.
    """
    names = "two", "three", "guarded"
    workloads = {name: kind.workload(name, REPLICAS[name], kind.nodes[:2]) for name in names}
    for pod in workloads["guarded"].pods():
        drop_other_nodes(kind, pod)
    return {name: expose(workloads[name]) for name in names} | {"coredns": kube_dns}


@pytest.fixture(scope="module", name="clients")
def _clients(kind: KindCluster) -> dict[str, Host]:
    """One client pod on each worker, keyed by node name."""
    return {pod.node: pod for pod in kind.workload("clients", 2, kind.nodes[:2]).pods()}


def drop_other_nodes(cluster: Cluster, pod: Host) -> None:
    """Make a pod drop packets from other nodes' IPs, like a NetworkPolicy that allows only pods."""
    (pod_node,) = (node for node in cluster.nodes if node.name == pod.node)
    ips = [ip for node in cluster.nodes if node is not pod_node for ip in node.ips.values()]
    rules = "".join(f"{'ip6' if ':' in ip else 'ip'} saddr {ip} drop; " for ip in ips)
    table = f"table inet deny {{ chain input {{ type filter hook input priority 0; {rules} }}; }}"
    container = container_id(cluster.kubectl.get("-n", NAMESPACE, "pod", pod.name))
    process = f"grep --files-with-matches {container} /proc/[0-9]*/cgroup | cut -d / -f 3 | head -1"
    pod_node.run("sh", "-c", f"nsenter --target $({process}) --net nft '{table}'")


@pytest.mark.parametrize("number", [0, 1], ids=["first worker", "second worker"])
def test_traffic_recovers_within_three_seconds_of_a_worker_dying(
    kind: KindCluster, services: dict[str, Service], clients: dict[str, Host], number: int
) -> None:
    """Connections and DNS queries fail only if they start within 3 s of the worker's death."""
    dying, surviving = kind.nodes[number], kind.nodes[1 - number]
    for name, service in services.items():
        wait_programmed(kind, service, REPLICAS[name], [surviving])

    try:
        with streams_from([clients[surviving.name]], services) as streams:
            kind.cut_off(dying.name)
            died = time.time()
            time.sleep(OUTAGE_SECONDS)
    finally:
        kind.reconnect(dying.name)

    delays = []
    for stream in streams:
        assert len(stream.connects or stream.queries) > RATE * OUTAGE_SECONDS / 2, stream
        failed = [connect for connect in stream.connects if connect.fails(SHORT_TIMEOUT)]
        failed += [query for query in stream.queries if query.fails(LONG_TIMEOUT)]
        delays += [(round(call.start - died, 1), stream.service) for call in failed]
    assert delays, "nothing failed, so the dead worker probably had no endpoints"
    assert [delay for delay in delays if delay[0] >= EJECTION_SECONDS] == []
