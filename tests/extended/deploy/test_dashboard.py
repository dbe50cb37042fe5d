"""Checks that the Grafana dashboard, the alerts and the monitoring docs are consistent."""

import json
import re
from typing import Any

import promql_parser
import pytest
import yaml

from tests.support.paths import DEPLOY, ROOT

MONITORING = DEPLOY / "chart/files"
#: Series that come from Prometheus, its client library or node_exporter, with their labels.
THIRD_PARTY_SERIES = {
    "up": {"job", "instance"},
    "process_resident_memory_bytes": set(),
    "process_cpu_seconds_total": set(),
    "process_open_fds": set(),
    "process_start_time_seconds": set(),
    "node_nf_conntrack_entries": set(),
    "node_nf_conntrack_entries_limit": set(),
}
#: Labels that Prometheus adds to every series at scrape time.
TARGET_LABELS = {"job", "instance", "node"}
_ROW = re.compile(r"^\| `(?P<name>\w+)` \| (?P<type>\w+)<br>(?P<labels>[^|]*)\|", re.MULTILINE)


def known_series() -> dict[str, set[str]]:
    """Map each series that a query may use to its label names.

    The agent's metrics are read from docs/reference/metrics.md, which another test checks against
    the code.
    """
    series: dict[str, set[str]] = {
        name: labels | TARGET_LABELS for name, labels in THIRD_PARTY_SERIES.items()
    }
    for row in _ROW.finditer((ROOT / "docs/reference/metrics.md").read_text("utf-8")):
        labels = set(re.findall(r"`(\w+)`", row["labels"])) | TARGET_LABELS
        series[row["name"]] = labels
        if row["type"] == "histogram":
            series |= {row["name"] + "_count": labels, row["name"] + "_sum": labels}
            series[row["name"] + "_bucket"] = labels | {"le"}
    return series


def selectors(expr: Any) -> list[Any]:
    """Return all vector selectors in a parsed PromQL expression, at any depth."""
    vectors = [expr] if isinstance(expr, promql_parser.VectorSelector) else []
    for name in ("expr", "lhs", "rhs", "vector_selector", "vs", "param"):
        child = getattr(expr, name, None)
        if child is not None:
            vectors += selectors(child)
    for child in getattr(expr, "args", None) or ():
        vectors += selectors(child)
    return vectors


def grouping_labels(expr: str) -> set[str]:
    """Return the labels in all ``by (...)`` clauses of a PromQL expression."""
    return {
        label.strip() for group in re.findall(r"by \(([^)]*)\)", expr) for label in group.split(",")
    }


def dashboard_queries() -> list[tuple[str, str]]:
    """Return ``(test ID, PromQL expression)`` for each query in the dashboard's panels."""
    content = json.loads((MONITORING / "dashboard.json").read_text("utf-8"))
    return [
        (f"{panel['title']} {target['refId']}", target["expr"])
        for panel in content["panels"]
        for target in panel.get("targets", ())
    ]


def alert_queries() -> list[tuple[str, str]]:
    """Return ``(alert name, PromQL expression)`` for each alert."""
    content = yaml.safe_load((MONITORING / "prometheusrule.yaml").read_text("utf-8"))
    return [
        (rule["alert"], rule["expr"])
        for group in content["spec"]["groups"]
        for rule in group["rules"]
    ]


QUERIES = dashboard_queries() + alert_queries()


@pytest.mark.parametrize("expr", [q for _, q in QUERIES], ids=[name for name, _ in QUERIES])
def test_every_expression_uses_existing_series_and_labels(expr: str) -> None:
    """Labels are checked both in matchers, such as ``{job="x"}``, and in ``by (...)`` clauses."""
    expr = expr.replace("$__rate_interval", "5m").replace("$node", ".*")
    known = known_series()
    vectors = selectors(promql_parser.parse(expr))
    assert vectors
    labels: set[str] = set()
    for selector in vectors:
        assert selector.name in known, selector.name
        matched = {matcher.name for matcher in selector.matchers.matchers}
        assert matched <= known[selector.name], selector.name
        labels |= known[selector.name]
    assert grouping_labels(expr) <= labels


def test_dashboard_identifies_nodes_by_name() -> None:
    """The ``instance`` label is the scrape address, such as 192.0.2.1:10249."""
    assert "instance" not in (MONITORING / "dashboard.json").read_text("utf-8")


def stat_panels() -> dict[str, Any]:
    panels = json.loads((MONITORING / "dashboard.json").read_text("utf-8"))["panels"]
    return {panel["title"]: panel for panel in panels if panel["type"] == "stat"}


def test_only_degraded_services_turn_red_and_one_is_enough() -> None:
    """By default, Grafana shows any value from 80 on in red, and lower ones in green."""
    (panel,) = [
        panel for panel in stat_panels().values() if panel["options"]["colorMode"] != "none"
    ]

    assert panel["title"] == "Degraded Services"
    assert panel["fieldConfig"]["defaults"]["thresholds"]["steps"][1] == {
        "color": "red",
        "value": 1,
    }


@pytest.mark.parametrize("title", ["Versions", "iptables backends"])
def test_a_count_of_nodes_says_what_they_run(title: str) -> None:
    assert stat_panels()[title]["options"]["textMode"] == "value_and_name"


@pytest.mark.parametrize("name", ["dashboard.json", "prometheusrule.yaml"])
def test_flux_finds_no_variables_to_substitute(name: str) -> None:
    assert "${" not in (MONITORING / name).read_text("utf-8")


def test_selectors_are_found_in_nested_expressions() -> None:
    """Test the ``selectors`` helper itself, since the test above only checks what it finds."""
    expr = promql_parser.parse("max(a) / (sum by (x) (rate(b{c='d'}[5m])) + quantile(0.5, e)) > -f")
    assert sorted(selector.name for selector in selectors(expr)) == ["a", "b", "e", "f"]


def test_each_alert_is_documented() -> None:
    """Each alert's runbook URL points to its own heading in docs/operate/runbooks.md."""
    text = (ROOT / "docs/operate/runbooks.md").read_text("utf-8")
    headings = {line.lstrip("# ").lower() for line in text.split("\n") if line.startswith("#")}
    content = yaml.safe_load((MONITORING / "prometheusrule.yaml").read_text("utf-8"))
    for group in content["spec"]["groups"]:
        for rule in group["rules"]:
            page, _, anchor = rule["annotations"]["runbook_url"].partition("#")
            assert page.startswith("https://")
            assert page.endswith("/docs/operate/runbooks.md")
            assert anchor == rule["alert"].lower()
            assert anchor in headings


#: The kube-proxy series that kubernetes-mixin's "Kubernetes / Proxy" dashboard queries.
MIXIN_SERIES = (
    "kubeproxy_sync_proxy_rules_duration_seconds_count",
    "kubeproxy_sync_proxy_rules_duration_seconds_bucket",
    "kubeproxy_network_programming_duration_seconds_count",
    "kubeproxy_network_programming_duration_seconds_bucket",
    "rest_client_requests_total",
    "rest_client_request_duration_seconds_bucket",
    "process_resident_memory_bytes",
    "process_cpu_seconds_total",
)


def test_the_documented_pod_monitor_keeps_metrics_for_kube_proxy_dashboards() -> None:
    """The PodMonitor in deploy/monitoring supports kubernetes-mixin's proxy dashboard.

    It must keep ``MIXIN_SERIES``, set the ``job="kube-proxy"`` label that the dashboard selects on,
    and drop the ``onenth_*`` metrics.
    """
    text = (ROOT / "deploy/monitoring/as-kube-proxy.yaml").read_text("utf-8")
    (endpoint,) = yaml.safe_load(text)["spec"]["podMetricsEndpoints"]
    (keep,) = endpoint["metricRelabelings"]
    kept = [name for name in known_series() if re.fullmatch(keep["regex"], name)]

    assert endpoint["relabelings"] == [
        {"action": "replace", "targetLabel": "job", "replacement": "kube-proxy"}
    ]
    assert set(MIXIN_SERIES) <= set(kept)
    assert not [name for name in kept if name.startswith("onenth_")]
