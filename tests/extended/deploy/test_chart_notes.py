"""Tests for the warnings and hints in the notes that ``helm install`` prints."""

from __future__ import annotations

from tests.support import helm


def ignored_values(values: str) -> list[str]:
    """Dry-run an install with YAML ``values``, and return the lines of the "no effect" warning."""
    out = helm.dry_run_install(values)
    warning = out.partition("These values have no effect:")[2]
    return [line.strip() for line in warning.splitlines() if line]


def test_overridden_values_are_listed_with_the_reason() -> None:
    assert ignored_values("""
        algorithm: round-robin
        failover: full
        kubeProxyConfig: {configMap: proxy}
        settings: {ONENTH_FAILOVER: none, ONENTH_DISPATCH: tree, ONENTH_METRICS_BIND_ADDRESS: ""}
        extraEnv:
          - {name: ONENTH_ALGORITHM, value: random}
          - {name: ONENTH_CONFIG, value: /etc/other.yaml}
          - {name: ONENTH_DISPATCH, valueFrom: {configMapKeyRef: {name: a, key: b}}}
        podLabels: {app.kubernetes.io/name: proxy}
        serviceAccount: {create: false, annotations: {a: b}}
        monitoring: {labels: {release: stack}}
    """) == [
        "algorithm: overridden by ONENTH_ALGORITHM in extraEnv",
        "failover: overridden by ONENTH_FAILOVER in settings",
        "settings.ONENTH_DISPATCH: overridden by extraEnv",
        "settings.ONENTH_METRICS_BIND_ADDRESS: an empty value is treated as unset",
        "kubeProxyConfig.configKey: overridden by ONENTH_CONFIG",
        "podLabels: the pods always have the label app.kubernetes.io/name=onenth",
        "serviceAccount.annotations: serviceAccount.create is false",
        "monitoring.labels: monitoring.enabled is false",
    ]


def test_values_that_agree_are_not_listed() -> None:
    assert not ignored_values("""
        failover: full
        algorithm: null
        podLabels: null
        kubeProxyConfig: {configMap: proxy}
        settings: {ONENTH_FAILOVER: full, ONENTH_CONNTRACK_MIN: 2000000, ONENTH_VERBOSITY: 0}
        extraEnv: [{name: ONENTH_CONNTRACK_MIN, value: "2000000"}]
    """)


def test_the_release_label_hint_is_omitted_without_prometheus_operator_objects() -> None:
    values = """
        monitoring: {enabled: true, podMonitor: {enabled: false}, prometheusRule: {enabled: false}}
    """

    out = helm.dry_run_install(values)

    assert "monitoring.labels.release" not in out


def test_observe_mode_is_checked_with_explain() -> None:
    """``onenth verify`` would fail, because no agent is running."""
    notes = helm.dry_run_install("observe: true")

    assert ("kubectl onenth explain" in notes, "-- onenth verify" in notes) == (True, False)
