"""Check the metrics, alerts, Grafana dashboard and documented queries against a real Prometheus."""

import json
import re
from collections.abc import Callable, Iterator

import pytest

from e2e.framework.agents import probe, samples
from e2e.framework.cluster import Cluster
from e2e.framework.prometheus import Prometheus, prometheus
from e2e.framework.rules import wait_programmed
from e2e.framework.services import expose
from e2e.framework.shell import wait_equal, wait_for
from e2e.framework.traffic import connect
from hack.dashboard import TARGET
from tests.support.paths import ROOT

PROBES = ("/healthz", "/livez", "/readyz")
#: Dashboard panels that may have no data, because their metric needs nfacct support in the kernel.
MAY_BE_EMPTY = {"INVALID packets dropped"}
INVALID_DROPS = "kubeproxy_iptables_ct_state_invalid_dropped_packets_total"
#: Maps the heading of each query in docs/monitor.md to a check for its value on a
#: healthy node. Every check fails on NaN, which Prometheus returns as the quantile of an empty
#: histogram, so a latency metric that is never recorded fails the test.
HEALTHY_VALUES: dict[str, Callable[[float], bool]] = {
    "Check the scrape": lambda up: up == 1,
    "Sync duration": lambda seconds: seconds > 0,
    "INVALID packets dropped": lambda per_second: 0 <= per_second <= 10,
    "Network programming latency": lambda seconds: seconds > 0,
    "Connections saved by a retry": lambda connections: connections >= 0,
}


@pytest.fixture(scope="module", name="server")
def _server(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Prometheus]:
    """A running Prometheus with some activity to query.

    To generate the activity, the fixture creates a Service, connects to it and removes one of its
    pods. Every agent is scraped before and after, so that Prometheus sees the metrics change.
    """
    with prometheus(cluster, tmp_path_factory.mktemp("prometheus")) as server:
        server.wait_scraped(len(cluster.nodes))
        web = cluster.workload("web", 2, cluster.nodes[:2])
        service = expose(web)
        wait_programmed(cluster, service, 2)
        assert connect(web.pods()[0], service.ip, 80, 20).failures == {}
        web.scale(1)
        wait_programmed(cluster, service, 1)
        # Call the agents' health checks, so that the dashboard has health check requests to show.
        for node in cluster.nodes:
            assert {probe(node, path) for path in PROBES} == {200}
        server.wait_scraped(len(cluster.nodes))
        yield server


def test_every_agent_is_scraped(cluster: Cluster, server: Prometheus) -> None:
    targets = server.get("api/v1/targets")["activeTargets"]
    states = {
        target["labels"]["node"]: (target["health"], target["lastError"]) for target in targets
    }
    assert states == {node.name: ("up", "") for node in cluster.nodes}


def test_alerts_are_loaded_and_none_fires(server: Prometheus) -> None:
    """Every alert evaluates without an error, and no alert fires in a healthy cluster."""
    groups = server.get("api/v1/rules")["groups"]
    rules = [rule for group in groups for rule in group["rules"]]
    assert len(rules) > 10
    assert {(rule["health"], rule.get("lastError", "")) for rule in rules} == {("ok", "")}
    # Alerts with a "for" clause may still be pending because of earlier tests.
    assert "firing" not in server.alerts().values()


def empty_queries(server: Prometheus) -> list[str]:
    """Run the dashboard's queries with Grafana's variables filled in, and return the empty ones."""
    panels = json.loads(TARGET.read_text("utf-8"))["panels"]
    queries = [
        target["expr"].replace("$__rate_interval", "10m").replace("$node", ".*")
        for panel in panels
        if panel["title"] not in MAY_BE_EMPTY
        for target in panel.get("targets", ())
    ]
    return [query for query in queries if not server.query(query)]


def test_every_dashboard_query_returns_series(server: Prometheus) -> None:
    """Every panel has data to show, except possibly those in ``MAY_BE_EMPTY``.

    The test polls because ``rate()`` returns nothing until a series has two samples.
    """
    wait_equal("no query is empty", lambda: empty_queries(server), [])


def documented_queries() -> list[tuple[str, str]]:
    """Return each PromQL block in the Prometheus guide, as ``(heading, query)``."""
    text = (ROOT / "docs/monitor.md").read_text("utf-8")
    return [
        (section.partition("\n")[0], query)
        for section in re.split(r"\n##+ ", text)
        for query in re.findall(r"```promql\n(.*?)```", section, re.DOTALL)
    ]


def wait_healthy_values(server: Prometheus, heading: str, query: str, nodes: set[str]) -> None:
    """Wait until a documented query returns healthy values for exactly the given nodes."""
    is_healthy = HEALTHY_VALUES[heading]
    wait_for(
        f"the query under {heading!r} has healthy values for {sorted(nodes)}",
        lambda: {row["metric"]["node"]: float(row["value"][1]) for row in server.query(query)},
        accept=lambda values: set(values) == nodes and all(map(is_healthy, values.values())),
    )


def test_documented_queries_return_a_healthy_value_for_each_node(
    cluster: Cluster, server: Prometheus
) -> None:
    """Each query in the Prometheus guide passes its check in ``HEALTHY_VALUES``.

    The latency queries have data because the ``server`` fixture recently changed some endpoints.
    """
    queries = documented_queries()
    assert {heading for heading, _ in queries} == set(HEALTHY_VALUES)

    all_nodes = {node.name for node in cluster.nodes}
    # In iptables mode, an agent only exports this counter if its kernel supports nfacct.
    counting_nodes = {node.name for node in cluster.nodes if samples(node, INVALID_DROPS)}
    for heading, query in queries:
        nodes = counting_nodes if INVALID_DROPS in query else all_nodes
        wait_healthy_values(server, heading, query, nodes)


def test_missing_agents_trigger_the_availability_alerts(
    cluster: Cluster, server: Prometheus
) -> None:
    """The alerts become pending when the agents are removed, and resolve once they are back."""
    names = {"OnenthDown", "OnenthUnreachable"}
    with cluster.agents.removed():
        wait_for(f"{names} are pending", server.alerts, accept=names.issubset)
    wait_for(f"{names} are resolved", server.alerts, accept=names.isdisjoint)
