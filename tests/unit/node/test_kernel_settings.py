"""Test the checks for a full conntrack table and a missing br_netfilter module.

These tests use a fake kernel, because the conntrack limit and the loaded modules are global to the
host and can't be changed in a network namespace. A *finding* is a problem that a check reports.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from agent.node.kernel_settings import (
    KernelQueries,
    check_bridges,
    check_kernel_settings,
)
from agent.state.model import Family

if TYPE_CHECKING:
    from collections.abc import Iterable


def fake_kernel(settings: dict[str, int]) -> KernelQueries:
    """Fake a kernel with only the given sysctls, and two pods in one /24 on the bridge cbr0."""
    pods = {"10.64.0.11/24", "10.64.0.12/24"}
    return KernelQueries(
        settings.get,
        _route_via_bridge,
        lambda *_: True,
        lambda _: pods,
        set,
        lambda _: [],
        lambda *_: "",
    )


def _route_via_bridge(addresses: Iterable[str]) -> dict[str, str | None]:
    return dict.fromkeys(addresses, "cbr0")


@pytest.mark.parametrize(("count", "limit", "findings"), [(99, 100, 0), (100, 100, 1), (100, 0, 0)])
def test_full_conntrack_table_is_a_finding(count: int, limit: int, findings: int) -> None:
    name = "net/netfilter/nf_conntrack_"
    queries = fake_kernel({f"{name}count": count, f"{name}max": limit})
    reported = check_kernel_settings(queries, Family.V4, {"10.64.0.11"}, "203.0.113.7")
    fix = "200, set with 'sysctl -w net/netfilter/nf_conntrack_max=200'"
    assert [finding.expected for finding in reported] == [fix] * findings


def test_missing_br_netfilter_module_is_a_finding() -> None:
    (finding,) = check_bridges(fake_kernel({}), Family.V4, {"10.64.0.11"})
    assert finding.expected == "loaded with 'modprobe br_netfilter'"
