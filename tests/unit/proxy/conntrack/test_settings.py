"""Tests for the size of the conntrack table and its timeouts."""

import dataclasses
from pathlib import Path

import pytest

from agent.linux.sysctl import (
    TCP_BE_LIBERAL,
    SysctlResult,
)
from agent.proxy.config.loader import load
from agent.proxy.conntrack.settings import apply_conntrack
from tests.support.conntrack_settings import NO_CONNTRACK_SETTINGS
from tests.support.proc_sys import read_sysctl, redirect_sysctls, write_sysctl

CONNTRACK_MAX = "net/netfilter/nf_conntrack_max"
HASH_SIZE = "net/netfilter/nf_conntrack_buckets"


@pytest.fixture(autouse=True)
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    return redirect_sysctls(tmp_path, monkeypatch)


@pytest.mark.parametrize(
    ("per_core", "floor", "cores", "entries"),
    [
        (32768, 131072, 2, 131072),
        (32768, 131072, 4, 131072),
        (32768, 131072, 8, 262144),
        (32768, 131072, 128, 1048576),
        (32768, 0, 1, 32768),
        (1, 2_000_000, 1, 2_000_000),
        (32768, 3_000_000, 128, 3_000_000),
        (65536, 131072, 48, 3145728),
    ],
)
def test_conntrack_table_size_scales_with_cores(
    per_core: int, floor: int, cores: int, entries: int
) -> None:
    """The size is ``per_core * cores``, but never less than ``floor``.

    With the default ``per_core`` of 32,768, the product is capped at 1,048,576 to save memory on
    machines with many cores. The cap doesn't apply if the user chose another value.
    """
    settings = dataclasses.replace(NO_CONNTRACK_SETTINGS, max_per_core=per_core, min=floor)
    table, buckets = apply_conntrack(settings, cores)

    assert (table.name, table.wanted) == (CONNTRACK_MAX, entries)
    assert (buckets.name, buckets.wanted) == (HASH_SIZE, entries // 4)


@pytest.mark.parametrize(
    ("per_core", "cores", "before", "reason"),
    [
        (32768, 64, 1000, "yields 2097152 entries on 64 cores but is capped at 1048576"),
        (1000, 4, 1000, "yields 4000 entries, fewer than conntrack.min"),
        (50000, 4, 262144, "never shrinks"),
    ],
)
def test_result_explains_why_the_table_size_differs_from_the_configured_one(
    root: Path, per_core: int, cores: int, before: int, reason: str
) -> None:
    write_sysctl(root, CONNTRACK_MAX, f"{before}\n")
    settings = dataclasses.replace(NO_CONNTRACK_SETTINGS, max_per_core=per_core)
    assert reason in apply_conntrack(settings, cores)[0].reason


@pytest.mark.parametrize(("seconds", "written"), [(0.5, 1), (90.5, 90)])
def test_result_explains_a_rounded_timeout(root: Path, seconds: float, written: int) -> None:
    name = "net/netfilter/nf_conntrack_udp_timeout"
    write_sysctl(root, name, "30\n")
    settings = dataclasses.replace(NO_CONNTRACK_SETTINGS, udp_timeout=seconds)
    reason = f"the kernel takes whole seconds, not {seconds}"
    assert apply_conntrack(settings) == [SysctlResult(name, written, 30, "written", reason)]


def test_all_conntrack_settings_are_applied(root: Path) -> None:
    """Apply kube-proxy's default settings on an eight-core node with typical sysctl values.

    The test also sets ``tcp_be_liberal`` and the UDP timeout. It leaves the UDP stream timeout
    unconfigured, so that sysctl must not be written.
    """
    before_and_after = {
        CONNTRACK_MAX: ("65536\n", "262144\n"),
        HASH_SIZE: ("16384\n", "65536\n"),
        "net/netfilter/nf_conntrack_tcp_timeout_established": ("432000\n", "86400\n"),
        "net/netfilter/nf_conntrack_tcp_timeout_close_wait": ("60\n", "3600\n"),
        TCP_BE_LIBERAL: ("0\n", "1\n"),
        "net/netfilter/nf_conntrack_udp_timeout": ("30\n", "60\n"),
        "net/netfilter/nf_conntrack_udp_timeout_stream": ("120\n", "120\n"),
    }
    for name, (before, _) in before_and_after.items():
        write_sysctl(root, name, before)
    settings = dataclasses.replace(load().config.conntrack, tcp_be_liberal=True, udp_timeout=60.9)
    outcomes = apply_conntrack(settings, cores=8)

    assert [outcome.result for outcome in outcomes] == ["written"] * 6
    for name, (_, after) in before_and_after.items():
        assert read_sysctl(root, name) == after


def test_conntrack_settings_of_zero_are_skipped() -> None:
    assert apply_conntrack(NO_CONNTRACK_SETTINGS) == []
