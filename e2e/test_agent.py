from __future__ import annotations

import time
from typing import TYPE_CHECKING

import pytest

from e2e.framework.manifests import SYNC_PERIOD
from e2e.framework.rules import TOOLS, endpoints_of, save
from e2e.framework.shell import run, wait_for
from e2e.framework.traffic import connect, load

if TYPE_CHECKING:
    from collections.abc import Iterator

    from e2e.framework.interface import Cluster, Service, Workload


@pytest.fixture(scope="module", name="web")
def _web(cluster: Cluster) -> Iterator[Workload]:
    """Four pods on two nodes; the first two are also the clients."""
    workload = cluster.workload("steady", 4, nodes=cluster.nodes[:2])
    yield workload
    cluster.delete(workload)


@pytest.fixture(scope="module", name="service")
def _service(cluster: Cluster, web: Workload) -> Iterator[Service]:
    service = cluster.expose(web, kind="NodePort")
    cluster.wait_programmed(service, 4)
    yield service
    cluster.delete(service)


def flawless(*loads: object) -> None:
    """Assert that no request failed, and that new and long-lived connections had traffic."""
    for traffic in loads:
        report = traffic.report  # type: ignore[attr-defined]
        assert report["failures"] == []
        assert sum(report["answers"].values()) > 20
        assert sum(report["held_answers"].values()) > 20


def differences(cluster: Cluster, node: str) -> float:
    """Return the number of chains in which the agent on a node has detected drift.

    Only the cluster's first IP family counts, as in all tests of this module.
    """
    family_label = f'ip_family="{cluster.families[0]}"'
    return sum(
        float(line.split()[-1])
        for line in cluster.agents.metrics(node).splitlines()
        if line.startswith("onenth_audit_differences_total{") and family_label in line
    )


def service_rules(cluster: Cluster, node: str) -> list[str]:
    """Return the sorted KUBE rules of a node's nat table."""
    lines = save(cluster, node, cluster.families[0]).splitlines()
    rules = sorted(line for line in lines if "-A KUBE" in line)
    assert rules
    return rules


def not_ours(saved: str) -> str:
    """Return iptables-save output without the KUBE chains and rules."""
    kept = [line for line in saved.splitlines() if "KUBE-" not in line and not line.startswith("#")]
    return "\n".join([*kept, ""])


def test_killed_under_load(cluster: Cluster, web: Workload, service: Service) -> None:
    """SIGKILL breaks no connection, and the agent becomes ready again."""
    ip = next(iter(service.ips.values()))
    first, second = web.pods()[:2]
    with load(first, ip, 80, held=5) as load_a, load(second, ip, 80, held=5) as load_b:
        for node in cluster.nodes[:2]:
            cluster.agents.kill(node)
            wait_for(
                f"agent on {node} is back",
                lambda node=node: cluster.agents.probe(node, "readyz") == 200,  # type: ignore[misc]
                interval=0.5,
            )
        time.sleep(1)
    flawless(load_a, load_b)


def test_the_last_node_serves_through_a_kill_and_a_restart(
    cluster: Cluster, service: Service
) -> None:
    """With the local provider, the last node runs in nftables mode."""
    node = cluster.nodes[-1]
    with load(cluster.node(node), next(iter(service.ips.values())), 80, held=5) as traffic:
        cluster.agents.kill(node)
        wait_for(f"agent on {node} is back", lambda: cluster.agents.probe(node, "readyz") == 200)
        cluster.agents.restart()
    flawless(traffic)


def test_restarted_under_load(cluster: Cluster, web: Workload, service: Service) -> None:
    """A rolling restart of all agents breaks no connection, and changes no Service rule."""
    ip = next(iter(service.ips.values()))
    node = cluster.nodes[0]
    first, second = web.pods()[:2]
    before = service_rules(cluster, node)
    with load(first, ip, 80, held=5) as load_a, load(second, ip, 80, held=5) as load_b:
        cluster.agents.restart()
        time.sleep(1)
    flawless(load_a, load_b)
    assert service_rules(cluster, node) == before


def test_upgraded_under_load(cluster: Cluster, web: Workload, service: Service) -> None:
    """An upgrade to another image and back breaks no connection."""
    ip = next(iter(service.ips.values()))
    first, second = web.pods()[:2]
    old = cluster.agents.images()
    with load(first, ip, 80, held=5) as load_a, load(second, ip, 80, held=5) as load_b:
        cluster.agents.upgrade()
        new = cluster.agents.images()
        time.sleep(1)
    assert len(new) == 1
    assert new != old
    flawless(load_a, load_b)
    cluster.agents.upgrade()
    assert cluster.agents.images() == old


def test_flushed_behind_its_back(cluster: Cluster, web: Workload, service: Service) -> None:
    """The agent restores its rules after a firewall reload flushes the nat and filter tables.

    The agent checks for drift at least once per syncPeriod. The test restores the rules of other
    programs, as a firewall would, because DNS in kind depends on them.
    """
    node = cluster.nodes[1]
    place = cluster.node(node)
    program = f"xtables-{cluster.backend(node)}-multi"
    family = cluster.families[0]
    tool = TOOLS[family]
    before = differences(cluster, node)
    began = time.monotonic()
    for table in ("nat", "filter"):
        foreign = not_ours(save(cluster, node, family, table=table))
        # Use one command: -X fails if the agent repairs its rules after -F.
        steps = (f"{tool} --wait 10 -t {table} -F", f"{tool} --wait 10 -t {table} -X",
                 f"{tool}-restore --noflush --wait 10")  # fmt: skip
        script = " && ".join(f"{program} {step}" for step in steps)
        run(*place.prefix, "sh", "-c", script, stdin=foreign)
    # The repair may be too fast to observe, so check the drift metric.
    wait_for(
        "the loss is noticed",
        lambda: differences(cluster, node) - before,
        accept=lambda missing: missing > 4,
        timeout=3 * SYNC_PERIOD,
    )
    wait_for(
        "the rules are back",
        lambda: endpoints_of(cluster, service, node, family),
        accept=lambda counts: counts == [4],
        timeout=3 * SYNC_PERIOD,
    )
    assert time.monotonic() - began < 2 * SYNC_PERIOD
    tally = connect(place, service.ips[family], 80, 40)
    assert tally.failures == {}
    assert set(tally.answers) == {pod.name for pod in web.pods()}


def test_one_rule_changed_behind_its_back(
    cluster: Cluster, web: Workload, service: Service
) -> None:
    """The agent reports and repairs an endpoint chain that another program flushed."""
    node = cluster.nodes[0]
    place = cluster.node(node)
    program = f"xtables-{cluster.backend(node)}-multi"
    family = cluster.families[0]
    text = save(cluster, node, family)
    ip = web.pods()[0].ips[family]
    endpoint = f"[{ip}]:8080" if ":" in ip else f"{ip}:8080"
    (chain,) = {
        line.split()[1]
        for line in text.splitlines()
        if f"--to-destination {endpoint}" in line and "-p tcp" in line
        and line.startswith("-A KUBE-SEP-")
    }  # fmt: skip
    before = differences(cluster, node)
    run(*place.prefix, program, TOOLS[family], "--wait", "10", "-t", "nat", "-F", chain)
    wait_for(
        "the drift is reported",
        lambda: differences(cluster, node) > before,
        timeout=6 * SYNC_PERIOD,
        interval=0.5,
    )
    wait_for(
        "the chain is whole",
        lambda: f"-A {chain} " in save(cluster, node, family),
        timeout=6 * SYNC_PERIOD,
        interval=0.5,
    )
    assert connect(place, next(iter(service.ips.values())), 80, 40).failures == {}
