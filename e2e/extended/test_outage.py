"""The agents keep Services working while the API server is down."""

import pytest

from e2e.framework.agents import probe, samples
from e2e.framework.cluster import Cluster
from e2e.framework.host import Host
from e2e.framework.rules import wait_programmed
from e2e.framework.services import expose
from e2e.framework.shell import TIMEOUT, CommandError, wait_for
from e2e.framework.traffic import assert_no_failures, connect, load


def seconds_without_contact(node: Host) -> float:
    """Return the time since the API server last sent data of any kind to a node's agent."""
    return min(sample.value for sample in samples(node, "onenth_source_last_contact_seconds"))


def watches(node: Host) -> dict[str, float]:
    """Return the number of watches that a node's agent has opened, by kind of object."""
    totals = samples(node, "onenth_source_watches_total")
    return {sample.labels["kind"]: sample.value for sample in totals}


def test_traffic_continues_during_an_api_server_outage(
    cluster: Cluster, pytestconfig: pytest.Config
) -> None:
    """Traffic and health checks survive an API server outage. The agent then catches up."""
    duration = pytestconfig.getoption("--outage-seconds")
    web = cluster.workload("web", 3, cluster.nodes[:3])
    service = expose(web)
    wait_programmed(cluster, service, 3)
    node = cluster.nodes[0]
    watches_before = watches(node)
    assert len(watches_before) == 3
    statuses: set[int | str] = set()

    def is_over() -> bool:
        try:
            statuses.update(probe(probed, "/healthz") for probed in cluster.nodes)
        except (CommandError, OSError) as error:  # record these errors, as wait_for ignores them
            statuses.add(str(error))
        return bool(seconds_without_contact(node) > duration)

    clients = [cluster.without_api_server(pod) for pod in web.pods()]
    with load(clients, service.ip, 80) as reports:
        with cluster.api_server_stopped():
            wait_for("the agent reports the whole outage", is_over, timeout=duration + TIMEOUT)
        web.scale(4)
        wait_programmed(cluster, service, 4)

    assert statuses == {200}
    assert_no_failures(reports)
    wait_for(
        "everything is watched again",
        lambda: watches(node),
        accept=lambda now: all(now[kind] > count for kind, count in watches_before.items()),
    )
    assert set(connect(node, service.ip, 80, 100).answers) == web.pod_names()
