"""Test ``internalTrafficPolicy``, ``externalTrafficPolicy`` and health check node ports."""

import json

import pytest

from e2e.framework.cluster import Cluster
from e2e.framework.host import Family, Host
from e2e.framework.rules import wait_programmed
from e2e.framework.services import expose
from e2e.framework.shell import wait_equal
from e2e.framework.traffic import connect
from e2e.framework.workloads import Workload


@pytest.fixture(scope="module", name="local")
def _local(cluster: Cluster) -> Workload:
    """Two pods, both on the first node."""
    return cluster.workload("local", 2, cluster.nodes[:1])


@pytest.fixture(scope="module", name="clients")
def _clients(cluster: Cluster) -> dict[str, Host]:
    """One client pod on each of the first two nodes, keyed by node name."""
    return {pod.node: pod for pod in cluster.workload("clients", 2, cluster.nodes[:2]).pods()}


def wait_answered_by(workload: Workload, client: Host, address: str, port: int) -> None:
    """Wait until the client's connections reach all of the workload's pods, and no others."""
    names = workload.pod_names()
    wait_equal(
        f"{names} respond to {client.name}",
        lambda: set(connect(client, address, port, 60, timeout=2).answers),
        names,
    )


def test_internal_policy_local_reaches_only_local_pods(
    cluster: Cluster, local: Workload, clients: dict[str, Host], family: Family
) -> None:
    """Internal clients reach only pods on their own node, and fail on a node without pods."""
    service = expose(local)
    wait_programmed(cluster, service, 2)
    ip = service.ips[family]
    with_pods, without_pods = cluster.nodes[:2]
    patch = json.dumps({"spec": {"internalTrafficPolicy": "Local"}})

    cluster.kubectl("-n", service.namespace, "patch", "service", service.name, "--patch", patch)

    wait_equal(
        "the node without endpoints drops connections",
        lambda: connect(clients[without_pods.name], ip, 80, 3, timeout=1).failures,
        {"timeout": 3},
    )
    assert connect(without_pods, ip, 80, 3, timeout=1).answered == 0
    for client in (with_pods, clients[with_pods.name]):
        wait_answered_by(local, client, ip, 80)


def test_external_policy_local_preserves_the_client_address(
    cluster: Cluster, local: Workload, family: Family
) -> None:
    """The pods see the external client's own IP. A node without endpoints drops the packets."""
    port = expose(local, type="NodePort", externalTrafficPolicy="Local").node_ports[80]
    with_pods, without_pods = (node.ips[family] for node in cluster.nodes[:2])
    wait_answered_by(local, cluster.outside, with_pods, port)
    tally = connect(cluster.outside, with_pods, port, 60)
    assert tally.failures == {}
    assert set(tally.peers) == {cluster.outside.ips[family]}
    # Until the node without endpoints has synced its drop rule, connections to it are refused
    # instead of timing out, so poll.
    wait_equal(
        "the node without endpoints drops connections",
        lambda: connect(cluster.outside, without_pods, port, 3, timeout=1).failures,
        {"timeout": 3},
    )


def test_external_policy_cluster_masquerades_the_client(
    cluster: Cluster, local: Workload, family: Family
) -> None:
    """External clients can connect through any node, and the pods don't see the client's IP."""
    service = expose(local, type="NodePort")
    wait_programmed(cluster, service, 2)
    for node in cluster.nodes[:3]:
        tally = connect(cluster.outside, node.ips[family], service.node_ports[80], 40)
        assert tally.answered == 40
        assert cluster.outside.ips[family] not in tally.peers


def health(node: Host, port: int) -> tuple[int, int]:
    """Return the HTTP status and the local endpoint count from a health check node port."""
    status, body = node.get(port, "/")
    return status, json.loads(body)["localEndpoints"]


def test_health_check_node_port_reports_local_endpoints(cluster: Cluster, local: Workload) -> None:
    """The port returns 200 and the endpoint count on a node with pods, and 503 on other nodes."""
    port = expose(local, type="LoadBalancer", externalTrafficPolicy="Local").health_check_node_port
    wait_equal(
        "the health check node ports",
        lambda: [health(node, port) for node in cluster.nodes[:2]],
        [(200, 2), (503, 0)],
    )
