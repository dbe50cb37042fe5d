"""Tests for reading and writing sysctls, mainly conntrack's table size and timeouts."""

from __future__ import annotations

import dataclasses
import errno
from pathlib import Path

import pytest

from agent.linux import sysctl
from agent.linux.sysctl import (
    LOCAL_PORTS,
    RESERVED_PORTS,
    TCP_BE_LIBERAL,
    SysctlResult,
    ensure,
    node_ports_in_ephemeral_range,
    read_int,
)
from agent.proxy.config.loader import load
from agent.proxy.conntrack.settings import apply_conntrack
from tests.support.conntrack_settings import NO_CONNTRACK_SETTINGS

CONNTRACK_MAX = "net/netfilter/nf_conntrack_max"
HASH_SIZE = "hashsize"


@pytest.fixture(autouse=True)
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Redirect /proc/sys and nf_conntrack's ``hashsize`` parameter to a temporary directory."""
    (tmp_path / "net/netfilter").mkdir(parents=True)
    (tmp_path / "net/ipv4").mkdir()
    monkeypatch.setattr(sysctl, "ROOT", tmp_path)
    monkeypatch.setattr("agent.proxy.conntrack.settings.HASH_SIZE", HASH_SIZE)
    return tmp_path


def write_sysctl(root: Path, name: str, text: str) -> None:
    (root / name).write_text(text, encoding="utf-8")


def read_sysctl(root: Path, name: str) -> str:
    return (root / name).read_text(encoding="ascii")


@pytest.mark.parametrize(
    ("text", "value"), [("0\n", 0), (" 17 \n", 17), ("", None), ("four", None), ("\u00e9", None)]
)
def test_read_int_returns_the_number_or_none(root: Path, text: str, value: int | None) -> None:
    write_sysctl(root, TCP_BE_LIBERAL, text)

    assert read_int(TCP_BE_LIBERAL) == value
    assert read_int("gone") is None


def test_only_a_different_value_is_written(root: Path) -> None:
    """With ``at_least``, a current value above the requested one is also left alone."""
    write_sysctl(root, CONNTRACK_MAX, "100\n")

    assert ensure(CONNTRACK_MAX, 100) == SysctlResult(CONNTRACK_MAX, 100, 100, "kept")
    assert ensure(CONNTRACK_MAX, 50, at_least=True) == SysctlResult(CONNTRACK_MAX, 50, 100, "kept")
    assert read_sysctl(root, CONNTRACK_MAX) == "100\n"
    assert ensure(CONNTRACK_MAX, 200, at_least=True) == SysctlResult(
        CONNTRACK_MAX, 200, 100, "written"
    )
    assert read_sysctl(root, CONNTRACK_MAX) == "200\n"
    assert ensure(CONNTRACK_MAX, 50) == SysctlResult(CONNTRACK_MAX, 50, 200, "written")
    assert read_sysctl(root, CONNTRACK_MAX) == "50\n"


@pytest.mark.parametrize("number", [errno.EACCES, errno.EROFS, errno.ENOENT, errno.EINVAL])
def test_a_write_error_is_returned_instead_of_raised(
    root: Path, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    write_sysctl(root, CONNTRACK_MAX, "1\n")

    def refuse(*_: object, **__: object) -> None:
        raise OSError(number, "refused for the test")

    monkeypatch.setattr(Path, "write_text", refuse)

    assert ensure(CONNTRACK_MAX, 2) == SysctlResult(
        CONNTRACK_MAX, 2, 1, "refused", "refused for the test"
    )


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


@pytest.mark.parametrize(
    ("ports", "reserved", "expected"),
    [
        ("32768\t60999\n", "\n", []),  # the kernel's default range starts just above the node ports
        ("32767\t60999\n", "\n", [32767]),
        ("1024\t30001\n", "8080,30000\n", [30001]),
        ("15000\t65000\n", "8080,30000-32767\n", []),
        ("15000\t65000\n", "30001-32766", [30000, 32767]),
        ("15000\n", "\n", []),
        ("a\tb\n", "\n", []),
        ("15000\t65000\n", "x", []),
        ("15000\t65000\n", None, []),
    ],
)
def test_unreserved_node_ports_in_the_local_port_range_are_reported(
    root: Path, ports: str, reserved: str | None, expected: list[int]
) -> None:
    """Node ports (30000-32767) in ``ip_local_port_range`` can be picked as ephemeral ports.

    ``ip_local_reserved_ports`` prevents that. If either sysctl is missing or malformed, nothing is
    reported.
    """
    write_sysctl(root, LOCAL_PORTS, ports)
    if reserved is not None:
        write_sysctl(root, RESERVED_PORTS, reserved)

    assert node_ports_in_ephemeral_range() == expected
