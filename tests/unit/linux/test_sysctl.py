"""Tests for reading and writing sysctls."""

import errno
from pathlib import Path

import pytest

from agent.linux.sysctl import (
    LOCAL_PORTS,
    RESERVED_PORTS,
    TCP_BE_LIBERAL,
    SysctlResult,
    ensure,
    ephemeral_ports,
    read_int,
)
from tests.support.proc_sys import read_sysctl, redirect_sysctls, write_sysctl

CONNTRACK_MAX = "net/netfilter/nf_conntrack_max"


@pytest.fixture(autouse=True)
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    return redirect_sysctls(tmp_path, monkeypatch)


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
    ("ports", "reserved", "expected"),
    [
        ("32768\t60999\n", "\n", []),  # the kernel's default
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
def test_unreserved_ports_in_the_local_port_range_are_ephemeral(
    root: Path, ports: str, reserved: str | None, expected: list[int]
) -> None:
    """If either sysctl is missing or malformed, no port is reported."""
    write_sysctl(root, LOCAL_PORTS, ports)
    if reserved is not None:
        write_sysctl(root, RESERVED_PORTS, reserved)

    assert ephemeral_ports(range(30000, 32768)) == expected
