"""Tests that run the Prometheus alerting rules against synthetic time series with promtool."""

import json
import subprocess
from collections.abc import Sequence
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import yaml

from tests.support import programs
from tests.support.paths import DEPLOY

RULES = DEPLOY / "chart/files/prometheusrule.yaml"
SYNC = "kubeproxy_sync_proxy_rules"
NODE = 'job="onenth", instance="a"'
V4 = f'{NODE}, ip_family="IPv4"'
FAILURES = "onenth_service_failures_total"
WEB = 'service_namespace="shop", service_name="web", service_port="80/TCP"'
RECOVERED = 'reason="recovered"'


class Case(NamedTuple):
    """A scenario that must fire an alert, and a "quiet" variant that must not.

    Attributes:
        alert: The alert's name.
        series: The samples of each input series, one per minute, in promtool's notation. For
            example, ``1x2`` expands to ``1 1 1``, and ``0+6x2`` to ``0 6 12``.
        quiet: Samples that must not fire the alert, one string for each entry of ``series``.
        before: A minute at which ``series`` must not have fired the alert yet.
        at: A minute at which the alert must be firing.
        labels: The firing alert's expected labels, in PromQL syntax without the braces.
    """

    alert: str
    series: dict[str, str]
    quiet: tuple[str, ...]
    before: int
    at: int
    labels: str


WARNING, CRITICAL, INFO = (f'severity="{word}"' for word in ("warning", "critical", "info"))
CASES = (
    # The only agent is scraped successfully once, and then stays down.
    Case("OnenthDown", {f"up{{{NODE}}}": "1 0x40"}, ("1x40",), 15, 17, CRITICAL),
    Case("OnenthUnreachable", {f"up{{{NODE}}}": "1 0x40"}, ("1x40",), 15, 17, f"{NODE}, {WARNING}"),
    # A restart every five minutes. Quiet: a single restart, as in an upgrade.
    Case(
        "OnenthRestarting",
        {f"process_start_time_seconds{{{NODE}}}": "1x4 2x4 3x4 4x4 5x4 6x4"},
        ("1x10 2x40",), 15, 25, f"{NODE}, {WARNING}",
    ),
    # The sample values are timestamps. The last sync finished at 301, and the next is queued at 500
    # but never finishes. The alert fires after two minutes of "queued - finished > 60". Quiet: the
    # queued sync finishes at 501.
    Case(
        "OnenthSyncStale",
        {
            f"{SYNC}_last_queued_timestamp_seconds{{{V4}}}": "300x5 500x20",
            f"{SYNC}_last_timestamp_seconds{{{V4}}}": "301x25",
        },
        ("300x5 500x20", "301x5 501x20"), 7, 9, f"{V4}, {CRITICAL}",
    ),
    # Every change takes 30 to 60 s to program, and every sync 8 to 16 s. Quiet: the latency is the
    # same but syncs are quick, as when pods are relabeled.
    Case(
        "OnenthProgrammingSlow",
        {
            f'{name}_duration_seconds_bucket{{{V4}, le="{le}"}}': values
            for name, buckets in {
                "kubeproxy_network_programming": {"30": "0x60", "60": "0+6x60", "+Inf": "0+6x60"},
                SYNC: {"1": "0x60", "8": "0x60", "16": "0+6x60", "+Inf": "0+6x60"},
            }.items()
            for le, values in buckets.items()
        },
        ("0x60", *["0+6x60"] * 6), 10, 14,
        f'instance="a", ip_family="IPv4", {WARNING}',
    ),
    Case(
        "OnenthRestoreFailing",
        {f"{SYNC}_iptables_restore_failures_total{{{V4}}}": "0x5 1+1x20"},
        ("0x4 1x40",), 10, 13, f"{V4}, {WARNING}",
    ),
    Case(
        "OnenthRestoreFailing",
        {f"{SYNC}_nftables_sync_failures_total{{{V4}}}": "0x5 1+1x20"},
        ("0x4 1x40",), 10, 13, f"{V4}, {WARNING}",
    ),
    # A Service is quarantined (left without rules) when the kernel rejects its rules. A Service
    # that exceeds a size limit has its own alert, and must neither mask nor trigger this one.
    Case(
        "OnenthServiceQuarantined",
        {
            f"onenth_quarantined_services{{{V4}}}": "0x2 1x20",
            f"onenth_oversized_services{{{V4}}}": "0x2 1x20",
        },
        ("0x2 1x3 0x20", "0x2 1x24"), 7, 9, f"{V4}, {CRITICAL}",
    ),
    Case(
        "OnenthServiceTooLarge",
        {f"onenth_oversized_services{{{V4}}}": "0x2 1x20"},
        ("0x2 1x3 0x20",), 7, 9, f"{V4}, {WARNING}",
    ),
    Case(
        "OnenthRulesTampered",
        {f"onenth_audit_differences_total{{{V4}}}": "0x5 3x20"},
        ("3x40",), 5, 7, f"{V4}, {WARNING}",
    ),
    # Checks fail twice a minute. Quiet: they stop failing after five minutes.
    Case(
        "OnenthChecksFailing",
        {f'onenth_audit_rounds_total{{{V4}, result="failed"}}': "0+2x40"},
        ("0+2x5 10x35",), 14, 17, f'{V4}, result="failed", {WARNING}',
    ),
    # Every second, one connection needs a retry to succeed. Quiet: that rate lasts for a ten-minute
    # rollout, and then drops to one connection every two minutes.
    Case(
        "OnenthConnectionsRetried",
        {f"{FAILURES}{{{NODE}, {WEB}, {RECOVERED}}}": "0+60x40"},
        ("0+60x10 600+0.5x30",), 29, 32, f"{WEB}, {RECOVERED}, {WARNING}",
    ),
    # Without names, the alert is about a node. Quiet: the threshold is only reached in total.
    Case(
        "OnenthConnectionsRetried",
        {
            f"{FAILURES}{{{NODE}, {RECOVERED}}}": "0+60x50",
            f'{FAILURES}{{job="onenth", instance="b", {RECOVERED}}}': "0+0.8x50",
        },
        ("0+0.8x50", "0+0.8x50"), 29, 32, f"{NODE}, {RECOVERED}, {WARNING}",
    ),
    # A connection fails every minute, with or without names. Quiet: a burst that straddles a
    # scrape, and any number of successful retries.
    *(
        Case(
            "OnenthServiceFailing",
            {
                f'{FAILURES}{{{NODE}, {labels}reason="refused"}}': "0+1x20",
                f"{FAILURES}{{{NODE}, {labels}{RECOVERED}}}": "0+60x20",
            },
            ("0 500 1000x20", "0+60x20"), 7, 8, f'{labels}reason="refused", {WARNING}',
        )
        for labels in (f"{WEB}, ", "")
    ),
    # The agent stops sending traffic to ("ejects") an unreachable node, which recovers briefly
    # every five minutes. Quiet: the ejections end after two minutes, when Kubernetes removes the
    # endpoints.
    Case(
        "OnenthNodesEjected",
        {f'onenth_failover_nodes{{{NODE}, state="ejected"}}': "1x4 0 1x4 0 1x4 0 1x4"},
        ("2x1 0x30",), 14, 17, f'{NODE}, state="ejected", {WARNING}',
    ),
    Case(
        "OnenthFailoverUnavailable",
        {f"onenth_failover_full_sets{{{V4}}}": "1x30"},
        ("1x5 0x25",), 14, 16, f"{V4}, {WARNING}",
    ),
    Case(
        "OnenthFailoverUnavailable",
        {f"onenth_failover_available{{{V4}}}": "0x30"},
        ("0x5 1x25",), 14, 16, f"{V4}, {WARNING}",
    ),
    Case(
        "OnenthAPIServerSilent",
        {f'onenth_source_last_contact_seconds{{{NODE}, kind="Service"}}': "0+60x40"},
        ("0x2 0+60x10 0x20",), 15, 17, f'{NODE}, kind="Service", {WARNING}',
    ),
    Case(
        "OnenthAPIServerSilent",
        {f'onenth_source_failure_seconds{{{NODE}, kind="Service"}}': "0+60x40"},
        ("0x2 0+60x5 0x20",), 7, 9, f'{NODE}, kind="Service", {WARNING}',
    ),
    Case(
        "OnenthInvalidObjects",
        {f'onenth_invalid_objects{{{NODE}, kind="Service"}}': "1x30"},
        ("0x30",), 14, 16, f'{NODE}, kind="Service", {WARNING}',
    ),
    Case(
        "OnenthHealthCheckPortTaken",
        {f"onenth_health_check_ports_failing{{{NODE}}}": "1x30"},
        ("0x30",), 4, 6, f"{NODE}, {WARNING}",
    ),
    Case(
        "OnenthPortTaken",
        {f'onenth_bind_failures_total{{{NODE}, server="health"}}': "0+12x30"},
        ("0 12x30",), 5, 8, f'{NODE}, server="health", {WARNING}',
    ),
    Case(
        "OnenthInvalidDrops",
        {f"kubeproxy_iptables_ct_state_invalid_dropped_packets_total{{{NODE}}}": "0+1200x40"},
        ("0+300x40",), 15, 18, f"{NODE}, {INFO}",
    ),
    Case(
        "OnenthConntrackFull",
        {
            'node_nf_conntrack_entries{instance="a"}': "800x20",
            'node_nf_conntrack_entries_limit{instance="a"}': "1000x20",
        },
        ("700x20", "1000x20"), 4, 6, f'instance="a", {WARNING}',
    ),
    Case(
        "OnenthVersionSkew",
        {
            f'onenth_build_info{{{NODE}, version="1"}}': "1x90",
            'onenth_build_info{job="onenth", instance="b", version="2"}': "1x90",
        },
        ("1x90", "1x30 stale"), 59, 62, INFO,
    ),
)  # fmt: skip


def promtool_test(series: dict[str, str], checks: list[tuple[str, int, str]]) -> dict[str, Any]:
    """Build a promtool test group from input series and ``(alert, minute, labels)`` checks.

    Each check expects exactly one firing instance of the alert, or none if ``labels`` is empty.
    """
    return {
        "interval": "1m",
        "input_series": [
            {"series": name, "values": values} for name, values in series.items()
        ],
        "promql_expr_test": [
            {
                "expr": f'ALERTS{{alertname="{alert}", alertstate="firing"}}',
                "eval_time": f"{minute}m",
                "exp_samples": [
                    {
                        "labels": f'ALERTS{{alertname="{alert}", alertstate="firing", {labels}}}',
                        "value": 1,
                    }
                ] if labels else [],
            }
            for alert, minute, labels in checks
        ],
    }  # fmt: skip


@pytest.fixture(name="promtool")
def _promtool() -> str:
    return programs.require("promtool")


@pytest.fixture(name="directory", scope="module")
def _directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory with the PrometheusRule's spec saved as a plain rule file, rules.yaml."""
    spec = yaml.safe_load(RULES.read_text("utf-8"))["spec"]
    directory = tmp_path_factory.mktemp("alerts")
    (directory / "rules.yaml").write_text(yaml.safe_dump(spec), "utf-8")
    return directory


def run(promtool: str, directory: Path, *argv: str) -> None:
    """Run promtool in ``directory``, and fail the test with its output if it reports an error."""
    done = subprocess.run(
        [promtool, *argv], cwd=directory, capture_output=True, text=True, check=False, timeout=60
    )
    assert done.returncode == 0, done.stdout + done.stderr


def test_promtool_accepts_the_rules(promtool: str, directory: Path) -> None:
    """The rules are valid and have no duplicates, which ``--lint-fatal`` treats as errors."""
    run(promtool, directory, "check", "rules", "--lint-fatal", "rules.yaml")


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.alert)
def test_an_alert_fires_at_the_expected_minute_and_not_before(
    promtool: str, directory: Path, case: Case
) -> None:
    checks = [(case.alert, case.before, ""), (case.alert, case.at, case.labels)]
    tests = {"rule_files": ["rules.yaml"], "tests": [promtool_test(case.series, checks)]}
    (directory / "tests.yaml").write_text(yaml.safe_dump(tests), "utf-8")
    run(promtool, directory, "test", "rules", "tests.yaml")


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.alert)
def test_an_alert_does_not_fire_on_a_healthy_node(
    promtool: str, directory: Path, case: Case
) -> None:
    """Each case's ``quiet`` samples show normal operation or a problem too brief to alert on."""
    quiet_series = dict(zip(case.series, case.quiet, strict=True))
    checks = [(case.alert, minute, "") for minute in (case.before, case.at, case.at + 10)]
    tests = {"rule_files": ["rules.yaml"], "tests": [promtool_test(quiet_series, checks)]}
    (directory / "tests.yaml").write_text(yaml.safe_dump(tests), "utf-8")
    run(promtool, directory, "test", "rules", "tests.yaml")


def test_rollouts_are_not_restarts(promtool: str, directory: Path) -> None:
    """Five pods follow each other, scraped with the configuration for a plain Prometheus."""
    config = yaml.safe_load((DEPLOY / "monitoring/prometheus.yml").read_text("utf-8"))
    (label,) = (
        rule["target_label"]
        for rule in config["scrape_configs"][0]["relabel_configs"]
        if rule["source_labels"] == ["__meta_kubernetes_pod_name"]
    )
    series = {
        f'process_start_time_seconds{{{NODE}, {label}="onenth-{n}"}}': f"{'_ ' * 5 * n}{n}x4 stale"
        for n in range(5)
    }
    test = promtool_test(series, [("OnenthRestarting", 24, "")])
    tests = {"rule_files": ["rules.yaml"], "tests": [test]}
    (directory / "tests.yaml").write_text(yaml.safe_dump(tests), "utf-8")
    run(promtool, directory, "test", "rules", "tests.yaml")


def counter(failures: Sequence[int], interval: int, *, is_named: bool = True) -> str:
    """Return half an hour's samples of a counter, given the second of each failure."""
    totals = (sum(at <= now for at in failures) for now in range(0, 1801, interval))
    return " ".join("_" if is_named and not total else str(total) for total in totals)


def query_has(
    promtool: str,
    directory: Path,
    series: dict[str, str],
    interval: int,
    *checks: tuple[str, int, int],
) -> None:
    """Assert that each ``(query, minute, value)`` sums to its value, or to 0 if it is empty."""
    test = {
        "interval": f"{interval}s",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": [
            {
                "expr": f"sum({query}) or vector(0)",
                "eval_time": f"{minute}m",
                "exp_samples": [{"labels": "{}", "value": value}],
            }
            for query, minute, value in checks
        ],
    }
    tests = {"rule_files": ["rules.yaml"], "evaluation_interval": "30s", "tests": [test]}
    (directory / "tests.yaml").write_text(yaml.safe_dump(tests), "utf-8")
    run(promtool, directory, "test", "rules", "tests.yaml")


def fired(minutes: int, alert: str = "OnenthServiceFailing") -> str:
    """Return a query for how often an alert was firing lately, with two evaluations a minute."""
    return (
        f'count_over_time(ALERTS{{alertname="{alert}", alertstate="firing"}}[{minutes * 60 - 1}s])'
    )


def failing(node: str = "a", reason: str = "refused", *, is_named: bool = True) -> str:
    name = f", {WEB}" if is_named else ""
    return f'{FAILURES}{{job="onenth", instance="{node}", reason="{reason}"{name}}}'


@pytest.mark.parametrize("is_named", [True, False])
@pytest.mark.parametrize(
    ("interval", "period"),
    [(15, 2), (30, 45), (30, 61), (30, 90), (60, 60), (90, 2), (120, 2), (120, 45)],
)
def test_a_client_that_keeps_failing_fires_the_alert_without_a_break(
    promtool: str, directory: Path, interval: int, period: int, *, is_named: bool
) -> None:
    samples = counter(range(1, 1800, period), interval, is_named=is_named)
    series = {failing(is_named=is_named): samples}
    query_has(promtool, directory, series, interval, (fired(18), 30, 36))


HARMLESS = {
    "a Job waits three minutes": range(50, 230, 2),
    "six minutes without endpoints": range(50, 410, 2),
    "a check every two minutes": range(1, 1800, 120),
    "three rollouts": [start + n for start in (50, 170, 290) for n in range(20)],
}


@pytest.mark.parametrize(
    ("name", "interval"),
    # To scrapes that are two minutes apart, six minutes can look like eight.
    [*product(HARMLESS, [15, 30, 60]), *((name, 120) for name in HARMLESS if "six" not in name)],
)
def test_short_outages_and_stray_failures_fire_no_alert(
    promtool: str, directory: Path, name: str, interval: int
) -> None:
    series = {
        failing(is_named=is_named): counter(HARMLESS[name], interval, is_named=is_named)
        for is_named in (True, False)
    }
    query_has(promtool, directory, series, interval, (fired(30), 30, 0))


@pytest.mark.parametrize("interval", [15, 30, 60])
def test_the_alert_does_not_begin_after_a_quiet_minute(
    promtool: str, directory: Path, interval: int
) -> None:
    series = {
        failing().replace("web", f"until-{end}"): counter(range(50, end, 2), interval)
        for end in range(300, 600, 20)
    }
    firing = 'ALERTS{alertname="OnenthServiceFailing", alertstate="firing"}'
    began = f"({firing} unless {firing} offset 30s)"
    late = f"({began} and on (service_name) ({FAILURES} == {FAILURES} offset 1m))"
    checks = (
        (f"count_over_time({began}[15m:30s]) > bool 0", 15, 8),
        (f"count_over_time({late}[15m:30s])", 15, 0),
    )
    query_has(promtool, directory, series, interval, *checks)


def test_the_alert_ends_with_the_outage_and_a_stray_failure_does_not_revive_it(
    promtool: str, directory: Path
) -> None:
    series = {failing(): counter([*range(1, 900, 2), 1050], 30)}
    query_has(promtool, directory, series, 30, (fired(1), 15, 2), (fired(13), 30, 0))


@pytest.mark.parametrize("is_named", [True, False])
def test_rare_failures_on_many_nodes_add_up_only_for_one_service(
    promtool: str, directory: Path, *, is_named: bool
) -> None:
    series = {
        failing(f"n{n}", is_named=is_named): counter(
            range(1 + 30 * n, 1800, 300), 30, is_named=is_named
        )
        for n in range(10)
    }
    query_has(promtool, directory, series, 30, (fired(10), 30, 20 * is_named))


def test_only_unintended_failures_fire_the_alert(promtool: str, directory: Path) -> None:
    reasons = "no_endpoints", "no_local_endpoints", "refused", "unanswered", "recovered", "other"
    series = {failing(reason=reason): "0+10x60" for reason in reasons}
    query_has(promtool, directory, series, 30, (fired(1), 30, 4 * 2))


RECENT_FAILURES = [
    ("OnenthRestoreFailing", f"{SYNC}_iptables_restore_failures_total{{{V4}}}"),
    ("OnenthRestoreFailing", f"{SYNC}_nftables_sync_failures_total{{{V4}}}"),
    ("OnenthPortTaken", f'onenth_bind_failures_total{{{NODE}, server="health"}}'),
]


@pytest.mark.parametrize("interval", [30, 90, 120])
@pytest.mark.parametrize(("alert", "name"), RECENT_FAILURES)
@pytest.mark.parametrize(("end", "evaluations"), [(1800, 20), (130, 0)], ids=["lasting", "brief"])
def test_only_lasting_failures_of_the_agent_fire_an_alert_at_any_scrape_interval(
    promtool, directory, *, alert, name, interval, end, evaluations
) -> None:
    series = {name: counter(range(100, end, 5), interval, is_named=False)}
    minutes = 10 if evaluations else 30
    query_has(promtool, directory, series, interval, (fired(minutes, alert), 30, evaluations))


@pytest.mark.parametrize(("alert", "name"), RECENT_FAILURES)
def test_an_agents_last_failures_fire_no_alert_once_it_is_gone(promtool, directory, alert, name):
    query_has(promtool, directory, {name: "0+5x4 stale"}, 30, (fired(30, alert), 30, 0))


def test_a_minute_of_slow_syncs_fires_no_alert(promtool: str, directory: Path) -> None:
    (case,) = (case for case in CASES if case.alert == "OnenthProgrammingSlow")
    series = {name: each.replace("0+6x60", "0 6 12 18x57") for name, each in case.series.items()}
    query_has(promtool, directory, series, 60, (fired(30, case.alert), 30, 0))


@pytest.mark.parametrize(
    ("up", "failures", "shown"),
    [
        pytest.param("1x10", "_x4 40x6", [0, 40, 0], id="first burst"),
        pytest.param("_x3 1x7", "_x4 40x6", [0, 40, 0], id="first burst of a new agent"),
        pytest.param("1x10", "7x3 47x6", [0, 40, 0], id="later burst"),
        pytest.param("0x3 1x6", "_x4 40x6", [0, 0, 0], id="old failures after a gap in scrapes"),
    ],
)
def test_the_dashboard_shows_each_burst_when_it_happens(
    promtool: str, directory: Path, up: str, failures: str, shown: list[int]
) -> None:
    panels = json.loads((DEPLOY / "chart/files/dashboard.json").read_text("utf-8"))["panels"]
    (panel,) = (panel for panel in panels if panel["title"] == "Failed connections")
    query = panel["targets"][0]["expr"].replace("$__rate_interval", "4m").replace("$node", ".*")
    series = {f"up{{{NODE}}}": up, failing(): failures}
    # Prometheus 3 extrapolates a little further than Prometheus 2.
    checks = [(f"floor({query} / 40) * 40", *each) for each in zip((3, 5, 10), shown, strict=True)]
    query_has(promtool, directory, series, 60, *checks)


def test_each_alert_has_a_test_case() -> None:
    groups = yaml.safe_load(RULES.read_text("utf-8"))["spec"]["groups"]
    alerts = [rule["alert"] for group in groups for rule in group["rules"]]
    assert sorted(alerts) == sorted({case.alert for case in CASES})
