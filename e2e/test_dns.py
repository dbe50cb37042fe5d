"""DNS over UDP keeps working while the CoreDNS pods are replaced."""

import pytest

from e2e.framework.cluster import Cluster
from e2e.framework.host import Family, Host
from e2e.framework.kubectl import SYSTEM
from e2e.framework.rules import wait_programmed
from e2e.framework.services import ServicePort, expose
from e2e.framework.traffic import assert_no_failures, resolve
from e2e.framework.workloads import Workload


@pytest.fixture(scope="module", name="clients")
def _clients(cluster: Cluster) -> list[Host]:
    """A pod on each of up to three nodes, to connect from."""
    nodes = cluster.nodes[:3]
    return cluster.workload("clients", len(nodes), nodes).pods()


def test_dns_survives_the_replacement_of_its_pods(
    cluster: Cluster, clients: list[Host], family: Family
) -> None:
    """A resolver with a fixed UDP source port moves to a new DNS pod when the old one is gone.

    A stale conntrack entry would send its queries to the deleted pod forever. The resolver retries
    a query for up to 20 s, because Kubernetes takes several seconds to report that a pod exited.
    """
    coredns = Workload(cluster.kubectl, "coredns", "k8s-app=kube-dns", SYSTEM)
    coredns.scale(2)
    # kube-dns is single-stack, so create another Service that covers every IP family.
    service = expose(coredns, [ServicePort(53, target=53, protocol="UDP")])
    wait_programmed(cluster, service, 2)
    with resolve(clients, service.ips[family], "kubernetes.default.svc.cluster.local") as reports:
        for pod in coredns.pods():
            coredns.delete_pod(pod)
    assert_no_failures(reports)
