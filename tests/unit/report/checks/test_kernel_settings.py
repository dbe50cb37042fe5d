"""Test the checks for a full conntrack table and a missing br_netfilter module.

These tests use a fake kernel, because the conntrack limit and the loaded modules are global to the
host and can't be changed in a network namespace. A *finding* is a problem that a check reports.
"""

import pytest

from agent.addresses import Family
from agent.report.checks import kernel_settings
from agent.report.checks.kernel_settings import check_bridges, check_kernel_settings

ENDPOINTS = {"10.64.0.11": "cbr0"}


@pytest.fixture
def sysctls(monkeypatch: pytest.MonkeyPatch) -> dict[str, int]:
    """Fake a kernel with only the returned sysctls, and two pods in one /24 on a bridge."""
    settings: dict[str, int] = {}
    pods = {"10.64.0.11/24", "10.64.0.12/24"}
    monkeypatch.setattr(kernel_settings, "read_int", settings.get)
    monkeypatch.setattr(kernel_settings, "pod_networks", lambda _: pods)
    return settings


@pytest.mark.parametrize(("count", "limit", "findings"), [(99, 100, 0), (100, 100, 1), (100, 0, 0)])
def test_full_conntrack_table_is_a_finding(
    sysctls: dict[str, int], count: int, limit: int, findings: int
) -> None:
    name = "net/netfilter/nf_conntrack_"
    sysctls.update({f"{name}count": count, f"{name}max": limit})
    reported = check_kernel_settings(Family.V4, ENDPOINTS, None)
    fix = "200, set with 'sysctl -w net/netfilter/nf_conntrack_max=200'"
    assert [finding.expected for finding in reported] == [fix] * findings


@pytest.mark.usefixtures("sysctls")
def test_missing_br_netfilter_module_is_a_finding() -> None:
    (finding,) = check_bridges(Family.V4, ENDPOINTS)
    assert finding.expected == "loaded with 'modprobe br_netfilter'"
