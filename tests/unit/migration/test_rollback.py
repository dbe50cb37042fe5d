"""Tests for telling from kube-proxy's metrics which IP families it has synced."""

import pytest

from agent.addresses import Family
from agent.migration.rollback import synced_families


@pytest.mark.parametrize(
    ("sample", "expected"),
    [
        ('last_timestamp_seconds{ip_family="IPv6"} 1.79e+09', {Family.V6}),
        ('last_queued_timestamp_seconds{ip_family="IPv4"} 1.79e+09', set()),
        ("last_timestamp_seconds 0", set()),
        ("last_timestamp_seconds 1.79e+09", {Family.V4, Family.V6}),
    ],
)
def test_family_is_synced_only_if_its_last_sync_time_is_set(
    sample: str, expected: set[Family]
) -> None:
    """Older kube-proxy versions have no ``ip_family`` label, so one sample covers both families."""
    assert synced_families(f"kubeproxy_sync_proxy_rules_{sample}\n") == expected
