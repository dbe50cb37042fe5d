"""Basic Service behavior on a real cluster, and the diagnostic commands in the agent's pod."""

import re

import pytest

from e2e.framework.cluster import Cluster
from e2e.framework.host import Family, Host
from e2e.framework.rules import nftables_table, wait_programmed
from e2e.framework.services import Service, ServicePort, expose
from e2e.framework.shell import wait_equal
from e2e.framework.traffic import Tally, connect
from e2e.framework.workloads import Workload
from e2e.providers.kind import KindCluster

#: COUNT connections are spread over three pods. Each pod's share may differ from COUNT / 3 by up to
#: TOLERANCE, which is five standard deviations.
COUNT, TOLERANCE = 900, 71
PORTS = {"tcp": 80, "udp": 81}
PROTOCOLS = pytest.mark.parametrize("protocol", PORTS)


@pytest.fixture(scope="module", name="web")
def _web(cluster: Cluster) -> Workload:
    """Three pods, on up to three nodes."""
    return cluster.workload("web", 3, cluster.nodes[:3])


@pytest.fixture(scope="module", name="service")
def _service(cluster: Cluster, web: Workload) -> Service:
    """A NodePort Service for the web pods, with a TCP port and a UDP port."""
    ports = [ServicePort(port, protocol=name.upper(), name=name) for name, port in PORTS.items()]
    service = expose(web, ports, type="NodePort")
    wait_programmed(cluster, service, 3)
    return service


def assert_a_third_each(tally: Tally, web: Workload) -> None:
    """Assert that no connection failed, and that each of the three pods got about a third."""
    assert tally.failures == {}
    assert tally.answers == pytest.approx(dict.fromkeys(web.pod_names(), COUNT / 3), abs=TOLERANCE)


def places_with_rules(node: Host, family: Family) -> list[str]:
    """Return where a node has Service rules.

    ``nft`` and ``legacy`` are the two iptables backends, and ``nftables`` is native nftables.
    """
    save = "iptables-save" if family == "IPv4" else "ip6tables-save"
    places = [
        backend
        for backend in ("nft", "legacy")
        if "KUBE-SVC" in node.run(f"xtables-{backend}-multi", save)
    ]
    if nftables_table(node, family):
        places.append("nftables")
    return places


@pytest.mark.usefixtures("service")
def test_each_node_has_rules_only_for_its_mode_and_backend(
    cluster: Cluster, family: Family
) -> None:
    """Each agent uses its configured proxy mode and its kubelet's iptables backend.

    This confirms that the default cluster covers nftables, iptables-nft and iptables-legacy.
    """
    if not isinstance(cluster, KindCluster):
        pytest.skip("only kind sets the mode and the backend of each node")
    expected = [
        [setup.backend if setup.mode == "iptables" else setup.mode] for setup in cluster.setups
    ]
    assert [places_with_rules(node, family) for node in cluster.nodes] == expected


@PROTOCOLS
def test_cluster_ip_balances_connections_from_a_pod(
    cluster: Cluster, web: Workload, service: Service, family: Family, protocol: str
) -> None:
    """A pod's connections to a ClusterIP reach the pods of all nodes, a third each."""
    assert {pod.node for pod in web.pods()} == {node.name for node in cluster.nodes[:3]}
    for pod in web.pods():
        tally = connect(pod, service.ips[family], PORTS[protocol], COUNT, protocol=protocol)
        assert_a_third_each(tally, web)


def test_a_pod_reaches_itself_through_its_service(
    web: Workload, service: Service, family: Family
) -> None:
    """Hairpin traffic works: a pod can connect to itself through its Service."""
    for pod in web.pods():
        tally = connect(pod, service.ips[family], 80, 60)
        assert tally.failures == {}
        assert pod.name in tally.answers


def test_cluster_ip_balances_connections_from_a_node(
    cluster: Cluster, web: Workload, service: Service, family: Family
) -> None:
    """A node's own connections to a ClusterIP reach pods of all nodes, a third each."""
    for node in cluster.nodes[:3]:
        assert_a_third_each(connect(node, service.ips[family], 80, COUNT), web)


@PROTOCOLS
def test_node_port_balances_external_connections(
    cluster: Cluster, web: Workload, service: Service, family: Family, protocol: str
) -> None:
    """An external client's connections to any node's node port reach all pods, a third each."""
    port = service.node_ports[PORTS[protocol]]
    for node in cluster.nodes[:3]:
        tally = connect(cluster.outside, node.ips[family], port, COUNT, protocol=protocol)
        assert_a_third_each(tally, web)


def test_the_api_server_is_reachable_through_its_service(web: Workload) -> None:
    """Reaching the API server by name exercises two Services: kube-dns and kubernetes."""
    program = (
        "import ssl, urllib.request;"
        "authority = '/var/run/secrets/kubernetes.io/serviceaccount/ca.crt';"
        "context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT);"
        "context.load_verify_locations(authority);"
        "url = 'https://kubernetes.default.svc/livez';"
        "print(urllib.request.urlopen(url, context=context).read().decode())"
    )
    for pod in web.pods():
        assert pod.run("python", "-c", program) == "ok\n"


@pytest.mark.usefixtures("service")
def test_verify_passes_on_every_node(cluster: Cluster) -> None:
    """``onenth verify`` has the agent confirm that its rules are intact and its watches work."""
    cluster.agents.wait_until_no_service_fails(cluster.nodes)
    for node in cluster.nodes:
        output = cluster.agents.on(node).run("onenth", "verify")
        assert "last heard from the API server" in output
        assert "no problems found" in output, output


def test_explain_shows_the_probability_of_each_endpoint(cluster: Cluster, service: Service) -> None:
    """With three endpoints, ``onenth explain`` in the agent's container shows 1/3 for each."""
    target = f"{service.namespace}/{service.name}:tcp"
    for node in cluster.nodes[:3]:
        output = cluster.agents.on(node).run("onenth", "explain", target)
        assert output.count("1/3") >= 3, output


def test_probes_work_with_the_agents_privileges(cluster: Cluster, service: Service) -> None:
    """The agent's container can inject a packet as a local pod, and trace it to the reply."""
    (pod,) = cluster.workload("probing", 1, cluster.nodes[:1]).pods()
    ip = pod.ips[cluster.families[0]]
    target = f"{service.namespace}/{service.name}:tcp"

    agent = cluster.agents.on(cluster.nodes[0])
    output = agent.run("onenth", "explain", target, "--from", ip, "--connect")

    assert re.search(rf"from {re.escape(ip)}:\n( +to \S+: accepted\n){{3}}", output), output


def test_a_service_without_endpoints_refuses_connections(cluster: Cluster) -> None:
    """After the last pod is removed, connections are refused instead of timing out."""
    empty = cluster.workload("empty", 1, cluster.nodes)
    service = expose(empty)
    wait_programmed(cluster, service, 1)
    client = cluster.nodes[0]
    assert connect(client, service.ip, 80, 5).answered == 5
    empty.scale(0)
    wait_equal(
        "refused without endpoints",
        lambda: connect(client, service.ip, 80, 5, timeout=1).failures,
        {"refused": 5},
    )


def test_affinity_keeps_a_client_on_one_pod(cluster: Cluster, web: Workload) -> None:
    """With sessionAffinity ClientIP all connections of a client reach the same pod."""
    service = expose(web, type="NodePort", sessionAffinity="ClientIP")
    wait_programmed(cluster, service, 3)
    for ip in service.ips.values():
        for client in (*web.pods(), cluster.nodes[0]):
            # Establish affinity with a single connection. Concurrent first connections could each
            # pick a different pod before the client is recorded.
            (pod,) = connect(client, ip, 80).answers
            tally = connect(client, ip, 80, 100)
            assert (tally.answers, tally.failures) == ({pod: 100}, {})
