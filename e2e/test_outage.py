from __future__ import annotations

import time
from typing import TYPE_CHECKING

from e2e.framework.shell import wait_for
from e2e.framework.traffic import connect, load

if TYPE_CHECKING:
    import pytest

    from e2e.framework.interface import Cluster


def contact(cluster: Cluster, node: str) -> float:
    """Return the agent's longest time without contact to the API server, in seconds."""
    return max(
        float(line.split()[-1])
        for line in cluster.agents.metrics(node).splitlines()
        if line.startswith("onenth_source_last_contact_seconds{")
    )


def watches(cluster: Cluster, node: str) -> dict[str, float]:
    """Return the number of watches that a node's agent has opened, by kind of object."""
    return {
        line.split()[0]: float(line.split()[-1])
        for line in cluster.agents.metrics(node).splitlines()
        if line.startswith("onenth_source_watches_total{")
    }


def test_api_server_away_and_back(cluster: Cluster, request: pytest.FixtureRequest) -> None:
    """Traffic and health checks survive an API server outage. The agent then catches up."""
    seconds = float(request.config.getoption("--outage-seconds"))
    web = cluster.workload("lasting", 2, nodes=cluster.nodes[:2])
    service = cluster.expose(web)
    cluster.wait_programmed(service, 2)
    ip = next(iter(service.ips.values()))
    node = cluster.nodes[0]
    before = watches(cluster, node)
    assert len(before) == 3
    first, second = map(cluster.steady, web.pods())
    with load(first, ip, 80, held=5) as load_a, load(second, ip, 80, held=5) as load_b:
        with cluster.outage():
            began = time.monotonic()
            while time.monotonic() - began < seconds:
                assert cluster.agents.probe(node, "healthz") == 200
                time.sleep(min(5.0, seconds))
            # Expect only half, because the API server serves open watches while it shuts down.
            assert contact(cluster, node) > seconds / 2
        web.scale(3)
        # A starting API server returns 403 (no roles yet) and 410 (no history). The agent backs off
        # after each error.
        cluster.wait_programmed(service, 3)
    for report in (load_a.report, load_b.report):
        assert report["failures"] == []
        assert sum(report["held_answers"].values()) > 100
    wait_for(
        "everything is watched again",
        lambda: watches(cluster, node),
        accept=lambda now: all(now[kind] > count for kind, count in before.items()),
        timeout=60,
    )
    assert set(connect(cluster.node(node), ip, 80, 60).answers) == {p.name for p in web.pods()}
    cluster.delete(service)
    cluster.delete(web)
