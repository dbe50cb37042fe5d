"""Generate the Grafana dashboard, ``deploy/chart/files/dashboard.json``.

To change the dashboard, edit ``ROWS`` and run ``make install-yaml``, which runs this script.
"""

import json
import sys
from pathlib import Path
from typing import Any, NamedTuple

TARGET = Path(__file__).resolve().parent.parent / "deploy/chart/files/dashboard.json"
#: Flux's variable substitution would blank Grafana's other spelling, ``${datasource}``.
_SOURCE = {"type": "prometheus", "uid": "$datasource"}
#: The dashboard's width and each panel's height, in Grafana grid units.
_WIDTH = 24
_HEIGHT = 7


class Panel(NamedTuple):
    """A dashboard panel.

    Attributes:
        unit: A Grafana unit ID, such as ``s``, ``ops`` or ``short`` (a plain number).
        queries: Pairs of a PromQL expression and its legend format.
        width: The width in grid columns, out of 24.
        kind: The Grafana panel type.
        counts_problems: Whether a stat panel turns red if a value is above 0.
    """

    title: str
    unit: str
    queries: tuple[tuple[str, str], ...]
    width: int = 8
    kind: str = "timeseries"
    description: str = ""
    counts_problems: bool = False


def _rate(name: str, by: str, more: str = "") -> str:
    return f"sum by ({by}) (rate({name}{{{_LABELS}{more}}}[$__rate_interval]))"


def _increase(name: str) -> str:
    return f"sum by (node) (increase({name}{{{_LABELS}}}[$__rate_interval]))"


def _failures(matcher: str) -> tuple[str, str]:
    """Return the query and legend for the failures of the worst Service ports.

    A named series first appears with the failures so far, which ``increase`` ignores. So a new
    series counts in full, provided that its agent was also scraped without it.
    """
    series = f"onenth_service_failures_total{{{_LABELS}, {matcher}}}"
    new = (
        f"last_over_time({series}[$__rate_interval]) unless {series} offset $__rate_interval"
        f" and count_over_time({series}[$__rate_interval]) < on (node) group_left ()"
        f" sum by (node) (sum_over_time(up{{{_LABELS}}}[$__rate_interval]))"
    )
    by = "service_namespace, service_name, service_port, reason"
    query = f"topk(20, sum by ({by}) (({new}) or increase({series}[$__rate_interval])))"
    return query, "{{service_namespace}}/{{service_name}} {{service_port}} {{reason}}"


def _quantile(share: str, name: str, by: str) -> str:
    return (
        f"histogram_quantile({share}, sum by ({by}, le)"
        f" (rate({name}_bucket{{{_LABELS}}}[$__rate_interval])))"
    )


_LABELS = 'job="onenth", node=~"$node"'
_SYNC = "kubeproxy_sync_proxy_rules"
_NODE = "{{node}}"
_NODE_FAMILY = "{{node}} {{ip_family}}"

#: Maps each row's title to its panels, in display order.
ROWS: dict[str, tuple[Panel, ...]] = {
    "Overview": (
        Panel("Agents", "short", ((f"sum(up{{{_LABELS}}})", "up"),), 4, "stat"),
        Panel(
            "Versions", "short",
            ((f"count by (version) (onenth_build_info{{{_LABELS}}})", "{{version}}"),), 4, "stat",
        ),
        Panel("Services", "short", ((f"max(onenth_services{{{_LABELS}}})", ""),), 4, "stat"),
        Panel("Endpoints", "short", ((f"max(onenth_endpoints{{{_LABELS}}})", ""),), 4, "stat"),
        Panel(
            "Degraded Services", "short",
            (
                (f"sum(onenth_quarantined_services{{{_LABELS}}})", "quarantined"),
                (f"sum(onenth_oversized_services{{{_LABELS}}})", "oversized"),
            ),
            4, "stat",
            "Quarantined Services are not served because the kernel rejected their rules. Oversized"
            " Services exceed a size limit and are only partially served.",
            counts_problems=True,
        ),
        Panel(
            "iptables backends", "short",
            (
                (
                    f"count by (backend, version) (onenth_iptables_backend_info{{{_LABELS}}})",
                    "{{backend}} {{version}}",
                ),
            ),
            4, "stat",
        ),
    ),
    "Failing Services": (
        Panel(
            "Failed connections", "short", (_failures('reason!="recovered"'),), 12,
            description="Connection attempts that failed, for the 20 worst Service ports. Services"
            " are only named if metricsServiceNames is on.",
        ),
        Panel(
            "Connections that needed a retry", "short", (_failures('reason="recovered"'),), 12,
            description="Connections that succeeded after a retry, for the 20 worst Service ports.",
        ),
    ),
    "Rule syncs": (
        Panel(
            "Network programming latency", "s",
            tuple(
                (_quantile(q, "kubeproxy_network_programming_duration_seconds", "node"), leg)
                for q, leg in (("0.5", "{{node}} p50"), ("0.99", "{{node}} p99"))
            ),
            description="Time from an endpoint change until its rules are in the kernel.",
        ),
        Panel(
            "Sync rate", "ops",
            (
                (_rate("kubeproxy_sync_partial_proxy_rules_duration_seconds_count", "node"),
                 "{{node}} partial"),
                (_rate("kubeproxy_sync_full_proxy_rules_duration_seconds_count", "node"),
                 "{{node}} full"),
            ),
        ),
        Panel(
            "Sync duration (p99)", "s",
            ((_quantile("0.99", f"{_SYNC}_duration_seconds", "node, ip_family"),
              _NODE_FAMILY),),
        ),
        Panel(
            "Sync lag", "s",
            (
                (
                    (
                        f"clamp_min({_SYNC}_last_queued_timestamp_seconds{{{_LABELS}}}"
                        f" - {_SYNC}_last_timestamp_seconds{{{_LABELS}}}, 0)"
                    ),
                    _NODE_FAMILY,
                ),
            ),
        ),
        Panel(
            "Change rate", "ops",
            (
                (_rate(f"{_SYNC}_service_changes_total", "node"), "{{node}} Services"),
                (_rate(f"{_SYNC}_endpoint_changes_total", "node"), "{{node}} endpoints"),
            ),
        ),
        Panel(
            "Pending changes", "short",
            (
                (f"{_SYNC}_service_changes_pending{{{_LABELS}}}", "{{node}} Services"),
                (f"{_SYNC}_endpoint_changes_pending{{{_LABELS}}}", "{{node}} endpoints"),
            ),
        ),
    ),
    "Failover": (
        Panel(
            "Connection retries", "ops",
            (
                (_rate("onenth_failover_retries_total", "node"), "{{node}} retries"),
                (_rate("onenth_failover_recovered_connections_total", "node"),
                 "{{node}} recovered"),
            ),
            description="TCP connection retries, and connections that succeeded on a retry. A"
            " steady rate of recovered connections can mean that retries are masking a broken pod.",
        ),
        Panel(
            "Ejected nodes", "short",
            (
                (f'onenth_failover_nodes{{{_LABELS},state="ejected"}}', "{{node}} ejected"),
                (_increase("onenth_failover_ejections_total"), "{{node}} new ejections"),
            ),
            description="Nodes whose endpoints an agent is avoiding because the node stopped"
            " replying. Requires failover level eject or full.",
        ),
        Panel(
            "Nodes that never replied to a probe", "short",
            ((f'onenth_failover_nodes{{{_LABELS},state="unanswered"}}', _NODE),),
            description="These nodes cannot be ejected if they fail. Run `kubectl onenth status`"
            " to see why.",
        ),
        Panel(
            "Reset connections", "short", ((_increase("onenth_failover_resets_total"), _NODE),),
            description="Established TCP connections that were reset because their endpoint died.",
        ),
    ),
    "Kernel rules": (
        Panel(
            "Rule count", "short",
            ((f"{_SYNC}_iptables_total{{{_LABELS}}}", "{{node}} {{ip_family}} {{table}}"),),
        ),
        Panel(
            "Rule transactions (iptables-restore or nft)", "ops",
            ((_rate("onenth_restore_transactions_total", "node, result"),
              "{{node}} {{result}}"),),
        ),
        Panel(
            "Transaction duration (p99)", "s",
            ((_quantile("0.99", "onenth_restore_duration_seconds", "node, ip_family"),
              _NODE_FAMILY),),
        ),
        Panel(
            "Failed transactions", "short",
            (
                (
                    (
                        f"increase({_SYNC}_iptables_restore_failures_total{{{_LABELS}}}"
                        "[$__rate_interval])"
                        f" or increase({_SYNC}_nftables_sync_failures_total{{{_LABELS}}}"
                        "[$__rate_interval])"
                    ),
                    _NODE_FAMILY,
                ),
            ),
        ),
        Panel(
            "Rule audits and detected drift", "ops",
            (
                (_rate("onenth_audit_rounds_total", "node, result"), "{{node}} {{result}}"),
                (_rate("onenth_audit_differences_total", "node"), "{{node}} differences"),
            ),
        ),
        Panel(
            "Service ports with a Local traffic policy and no local endpoints", "short",
            (
                (
                    f"{_SYNC}_no_local_endpoints_total{{{_LABELS}}}",
                    "{{node}} {{ip_family}} {{traffic_policy}}",
                ),
            ),
        ),
    ),
    "API server": (
        Panel(
            "Watch events", "ops",
            ((_rate("onenth_source_events_total", "kind, type"), "{{kind}} {{type}}"),),
        ),
        Panel(
            "Time since last contact", "s",
            ((f"onenth_source_last_contact_seconds{{{_LABELS}}}", "{{node}} {{kind}}"),),
        ),
        Panel(
            "List requests and closed watches", "ops",
            (
                (_rate("onenth_source_lists_total", "kind, result"), "list {{kind}} {{result}}"),
                (_rate("onenth_source_watch_ends_total", "kind, reason"),
                 "watch {{kind}} {{reason}}"),
            ),
        ),
    ),
    "Conntrack and agent health": (
        Panel(
            "INVALID packets dropped", "pps",
            ((_rate("kubeproxy_iptables_ct_state_invalid_dropped_packets_total", "node"),
              _NODE),),
        ),
        Panel(
            "Stale UDP flows deleted", "ops",
            ((_rate("kubeproxy_conntrack_reconciler_deleted_entries_total", "node"), _NODE),),
        ),
        Panel(
            "Health check responses", "ops",
            (
                (_rate("kubeproxy_proxy_healthz_total", "code"), "healthz {{code}}"),
                (_rate("kubeproxy_proxy_livez_total", "code"), "livez {{code}}"),
                (_rate("onenth_readyz_total", "code"), "readyz {{code}}"),
            ),
        ),
        Panel("Memory", "bytes", ((f"process_resident_memory_bytes{{{_LABELS}}}", _NODE),)),
        Panel(
            "CPU", "percentunit", ((_rate("process_cpu_seconds_total", "node"), _NODE),),
            description="Percentage of one core, excluding subprocesses such as iptables-restore.",
        ),
        Panel("Open files", "short", ((f"process_open_fds{{{_LABELS}}}", _NODE),)),
    ),
}  # fmt: skip


def build() -> dict[str, Any]:
    """Return the dashboard's JSON model, with panels laid out left to right, top to bottom."""
    panels: list[dict[str, Any]] = []
    y = 0
    for title, row in ROWS.items():
        place = {"h": 1, "w": _WIDTH, "x": 0, "y": y}
        panels.append({"id": len(panels) + 1, "type": "row", "title": title, "gridPos": place,
                       "collapsed": False, "panels": []})  # fmt: skip
        y, x = y + 1, 0
        for panel in row:
            if x + panel.width > _WIDTH:
                x, y = 0, y + _HEIGHT
            panels.append(_panel(panel, len(panels) + 1, x, y))
            x += panel.width
        y += _HEIGHT
    return {
        "uid": "onenth",
        "title": "onenth",
        "tags": ["kubernetes", "onenth"],
        "schemaVersion": 39,
        "editable": True,
        "timezone": "utc",
        "refresh": "30s",
        "time": {"from": "now-1h", "to": "now"},
        "templating": {"list": _variables()},
        "panels": panels,
    }


def _panel(panel: Panel, number: int, x: int, y: int) -> dict[str, Any]:
    defaults: dict[str, Any] = {"unit": panel.unit, "min": 0}
    model = {
        "id": number,
        "type": panel.kind,
        "title": panel.title,
        "description": panel.description,
        "datasource": _SOURCE,
        "gridPos": {"h": _HEIGHT, "w": panel.width, "x": x, "y": y},
        "fieldConfig": {"defaults": defaults, "overrides": []},
        "targets": [
            # With a range query, a stat would keep showing ended series, such as old versions.
            {"refId": chr(ord("A") + i), "expr": expr, "legendFormat": legend}
            | ({"instant": True} if panel.kind == "stat" else {})
            for i, (expr, legend) in enumerate(panel.queries)
        ],
    }
    if panel.kind == "stat":
        # By default, Grafana hides the name of a lone series, and turns values red from 80 on.
        has_names = any(legend for _, legend in panel.queries)
        model["options"] = {
            "textMode": "value_and_name" if has_names else "value",
            "colorMode": "value" if panel.counts_problems else "none",
            "graphMode": "none",
        }
    if panel.counts_problems:
        steps = [{"color": "green", "value": None}, {"color": "red", "value": 1}]
        defaults["thresholds"] = {"mode": "absolute", "steps": steps}
    return model


def _variables() -> list[dict[str, Any]]:
    query = 'label_values(up{job="onenth"}, node)'
    return [
        {"name": "datasource", "type": "datasource", "query": "prometheus", "label": "Prometheus"},
        {
            "name": "node",
            "type": "query",
            "label": "Node",
            "datasource": _SOURCE,
            "query": {"query": query, "refId": "nodes"},
            "definition": query,
            "refresh": 2,
            "multi": True,
            "includeAll": True,
            "allValue": ".*",
            "current": {"text": "All", "value": "$__all"},
        },
    ]


def text() -> str:
    """Return the expected contents of ``dashboard.json``."""
    return json.dumps(build(), indent=1) + "\n"


if __name__ == "__main__":
    TARGET.write_text(text(), "utf-8")
    sys.stdout.write(f"wrote {TARGET}\n")
