"""A temporary directory that stands in for /proc/sys."""

from pathlib import Path

import pytest

from agent.linux import sysctl


def redirect_sysctls(root: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Make the agent read and write its sysctls under ``root``, and return that."""
    (root / "net/netfilter").mkdir(parents=True)
    (root / "net/ipv4").mkdir()
    monkeypatch.setattr(sysctl, "ROOT", root)
    return root


def write_sysctl(root: Path, name: str, text: str) -> None:
    (root / name).write_text(text, encoding="utf-8")


def read_sysctl(root: Path, name: str) -> str:
    return (root / name).read_text(encoding="ascii")
