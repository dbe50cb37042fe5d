"""Traffic survives agent crashes, restarts and upgrades, and the agent repairs flushed rules."""

import re

import pytest

from e2e.framework.agents import samples
from e2e.framework.cluster import Cluster
from e2e.framework.host import Family, Host, host_port
from e2e.framework.rules import TOOLS, backend, save, wait_programmed
from e2e.framework.services import Service, expose
from e2e.framework.shell import wait_equal, wait_for
from e2e.framework.traffic import assert_no_failures, connect, load
from e2e.framework.workloads import PORT, Workload
from tests.support.netns.running import WRITE_STAMP


@pytest.fixture(scope="module", name="web")
def _web(cluster: Cluster) -> Workload:
    """Three echo server pods on up to three nodes. The tests also use them as clients."""
    return cluster.workload("web", 3, cluster.nodes[:3])


@pytest.fixture(scope="module", name="service")
def _service(cluster: Cluster, web: Workload) -> Service:
    """A NodePort Service for the web pods, already programmed on the nodes."""
    service = expose(web, type="NodePort")
    wait_programmed(cluster, service, 3)
    return service


def drifted_chains(node: Host, family: Family) -> float:
    """Return how many times the agent has found one of its chains changed or missing."""
    differences = samples(node, "onenth_audit_differences_total")
    return sum(sample.value for sample in differences if sample.labels["ip_family"] == family)


def service_rules(node: Host, family: Family) -> list[str]:
    """Return the sorted KUBE rules of a node's nat table, except for the random write stamp."""
    lines = save(node, family).splitlines()
    rules = sorted(line for line in lines if "-A KUBE" in line and not WRITE_STAMP.fullmatch(line))
    assert rules
    return rules


def without_service_rules(saved: str) -> str:
    """Return iptables-save output without the KUBE chains and rules."""
    return "".join(line for line in saved.splitlines(keepends=True) if "KUBE-" not in line)


def test_killing_the_agents_breaks_no_connections(
    cluster: Cluster, web: Workload, service: Service
) -> None:
    """Each agent gets SIGKILL in turn and is restarted by the kubelet, all under load."""
    with load(web.pods(), service.ip, 80) as reports:
        for node in cluster.nodes[:3]:
            cluster.agents.kill(node)
    assert_no_failures(reports)


def test_a_rolling_restart_of_the_agents_breaks_no_connections(
    cluster: Cluster, web: Workload, service: Service
) -> None:
    """The restarted agents must also leave the Service rules unchanged."""
    node, family = cluster.nodes[1], cluster.families[0]
    before = service_rules(node, family)
    with load([*web.pods(), cluster.nodes[-1]], service.ip, 80) as reports:
        cluster.agents.restart()
    assert_no_failures(reports)
    assert service_rules(node, family) == before


def test_upgrading_the_agents_breaks_no_connections(
    cluster: Cluster, web: Workload, service: Service
) -> None:
    """The DaemonSet is rolled to another image and back, under load."""
    with load(web.pods(), service.ip, 80) as reports:
        for image in (f"{cluster.image}-next", cluster.image):
            cluster.agents.set_image(image)
            assert cluster.agents.images() == {image}
    assert_no_failures(reports)


def test_flushed_tables_are_restored(cluster: Cluster, web: Workload, service: Service) -> None:
    """The agent restores its rules after a firewall reload flushes the nat and filter tables.

    The test simulates this by reloading both tables without the KUBE chains and rules. It keeps the
    other rules, because DNS in kind depends on them.
    """
    node, family = cluster.nodes[1], cluster.families[0]
    restore = (f"xtables-{backend(node)}-multi", f"{TOOLS[family]}-restore", "--wait")
    rules, drifted = service_rules(node, family), drifted_chains(node, family)

    for table in ("nat", "filter"):
        node.run(*restore, stdin=without_service_rules(save(node, family, table)))

    # The agent may restore the rules before we can see that they are gone, so check its metrics
    # instead. The flush removed many chains, so expect the count to rise by several.
    wait_for("the loss is reported", lambda: drifted_chains(node, family) > drifted + 4)
    wait_equal("the rules are back", lambda: service_rules(node, family), rules)
    tally = connect(node, service.ip, 80, 60)
    assert tally.failures == {}
    assert set(tally.answers) == web.pod_names()


def test_a_flushed_endpoint_chain_is_restored(
    cluster: Cluster, web: Workload, service: Service
) -> None:
    """The agent reports and repairs an endpoint chain that another program flushed."""
    node, family = cluster.nodes[-1], cluster.families[0]
    endpoint = re.escape(host_port(web.pods()[0].ip, PORT))
    (chain,) = re.findall(rf"-A (KUBE-SEP-\w+) .* --to-destination {endpoint}", save(node, family))
    rules, drifted = service_rules(node, family), drifted_chains(node, family)

    node.run(f"xtables-{backend(node)}-multi", TOOLS[family], "--wait", "-t", "nat", "-F", chain)

    wait_for("the drift is reported", lambda: drifted_chains(node, family) > drifted)
    wait_equal("the rules are back", lambda: service_rules(node, family), rules)
    assert connect(node, service.ip, 80, 60).failures == {}
