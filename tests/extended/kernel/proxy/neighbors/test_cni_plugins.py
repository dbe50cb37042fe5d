"""Test the agent alongside the reference CNI plugins, which write iptables rules for each pod."""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from agent.diagnostics.testbed.namespaces import Namespace, start_server
from agent.diagnostics.testbed.testbed import NODE_IPS
from tests.support.netns.connections import call, no_connection_fails
from tests.support.netns.neighbors import Neighbors
from tests.support.netns.other_programs import REPAIRED
from tests.support.netns.running import BACKENDS, HOST_IPS, NFTABLES, Host
from tests.support.netns.small_cluster import SmallCluster
from tests.support.objects import FAMILIES, OTHER_NODE, TARGET, endpoint, endpoint_slice, service
from tests.support.wait import DEADLINE, until

#: A Service whose pod is on the other node, and one for the pod that the plugins connect.
REMOTE = ("10.96.0.1", 80)
NEW = ("10.96.0.2", 80)
HOST_PORT = 8081
#: The plugins allocate from the upper half of the node's pod CIDR, which the testbed doesn't use.
IPV4_IPAM = {"ranges": [[{"subnet": "10.64.0.128/25"}]], "routes": [{"dst": "0.0.0.0/0"}]}
IPV6_IPAM = {"ranges": [[{"subnet": "fd00:10:64:0:8000::/65"}]], "routes": [{"dst": "::/0"}]}


def plugin_chain(main: str, ipam: dict[str, Any], **portmap: str) -> list[dict[str, Any]]:
    """Return the configuration for a pod with a host port. ``main`` is "bridge" or "ptp"."""
    mapping = {"hostPort": HOST_PORT, "containerPort": TARGET, "protocol": "tcp"}
    bridge = {"isGateway": True, "hairpinMode": True} if main == "bridge" else {}
    return [
        {"type": main, "ipMasq": True, "ipam": {"type": "host-local", **ipam}, **bridge},
        {"type": "portmap", "runtimeConfig": {"portMappings": [mapping]}, **portmap},
        {"type": "firewall", "backend": "iptables"},
    ]


@contextlib.contextmanager
def running_pod(
    neighbors: Neighbors, pod: Namespace, plugins: list[dict[str, Any]]
) -> Iterator[str]:
    """Connect a pod, run an echo server called "new" in it, and yield its IP."""
    with (
        neighbors.attached(pod, plugins) as (ip,),
        start_server(pod, "new", ports=[TARGET]) as server,
    ):
        server.read_line(DEADLINE)
        yield ip


@pytest.fixture(name="cluster", params=[*BACKENDS, NFTABLES])
def _cluster(request: pytest.FixtureRequest) -> Iterator[SmallCluster]:
    with SmallCluster(request.param, "--iptables-sync-period", "1s") as cluster:
        pod = endpoint(cluster.testbed.remote_pods[0].ips[0], OTHER_NODE)
        cluster.put(service("remote", REMOTE[0]), endpoint_slice("remote", pod))
        yield cluster


@pytest.fixture(name="neighbors")
def _neighbors(cluster: SmallCluster) -> Iterator[Neighbors]:
    with Neighbors(cluster.testbed.node, cluster.agent.backend) as neighbors:
        yield neighbors


def test_a_new_pod_works_as_a_client_and_as_a_server(
    cluster: SmallCluster, neighbors: Neighbors, namespace: Namespace
) -> None:
    external = cluster.testbed.client
    with running_pod(neighbors, namespace, plugin_chain("bridge", IPV4_IPAM)) as ip:
        cluster.put(service("new", NEW[0]), endpoint_slice("new", endpoint(ip)))

        assert namespace.call(call, REMOTE) == "remote-1"
        assert namespace.call(call, NEW) == "new"
        assert external.call(call, NEW) == "new"
        assert external.call(call, (NODE_IPS[0], HOST_PORT)) == "new"


def test_pods_coming_and_going_cause_no_failures_or_repairs(
    cluster: SmallCluster, neighbors: Neighbors, make_namespace: Callable[[], Namespace]
) -> None:
    """The plugins edit the same built-in chains as the agent, sometimes while it is syncing."""

    def count_audits() -> float:
        name = "onenth_audit_rounds_total"
        return cluster.agent.metric(name, ip_family="IPv4", result="same") or 0

    cluster.put(service("new", NEW[0]))
    with no_connection_fails(cluster.testbed, REMOTE):
        for _ in range(4):
            with neighbors.attached(make_namespace(), plugin_chain("ptp", IPV4_IPAM)) as (ip,):
                cluster.api.put(endpoint_slice("new", endpoint(ip)))
        audits = count_audits()
        until(lambda: count_audits() > audits, what=cluster.agent.recent_log)

    assert cluster.agent.logged(REPAIRED) == []


@pytest.mark.parametrize(
    ("backend", "family", "ipam"), [("nft", "IPv4", IPV4_IPAM), ("legacy", "IPv6", IPV6_IPAM)]
)
def test_host_port_masquerading_survives_a_switch_to_nftables_mode(
    host: Host,
    make_namespace: Callable[[], Namespace],
    backend: str,
    family: str,
    ipam: dict[str, Any],
) -> None:
    """portmap can be set to rely on KUBE-MARK-MASQ and KUBE-POSTROUTING, so both must be kept.

    A pod can only reach its own host port if the connection is masqueraded.
    """
    pod = make_namespace()
    plugins = plugin_chain("ptp", ipam, externalSetMarkChain="KUBE-MARK-MASQ")
    previous = host.agent(backend=backend).start()
    with Neighbors(host.namespace, backend) as neighbors, running_pod(neighbors, pod, plugins):
        previous.stop()
        agent = host.agent(backend=NFTABLES).start()
        until(lambda: "KUBE-SERVICES" not in previous.tables(family)["nat"], what=agent.recent_log)

        assert pod.call(call, (HOST_IPS[FAMILIES.index(family)], HOST_PORT)) == "new"
        assert "MASQUERADE" in previous.rules("KUBE-POSTROUTING", family=family)
