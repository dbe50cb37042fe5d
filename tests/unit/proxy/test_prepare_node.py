"""Test the sysctls that ``prepare_node`` sets, with a temporary directory as ``/proc/sys``."""

from pathlib import Path
from unittest import mock

import pytest

from agent.addresses import Family
from agent.linux import sysctl
from agent.linux.sysctl import ROUTE_LOCALNET, SysctlResult
from agent.proxy.config.loader import load
from agent.proxy.config.settings import Config
from agent.proxy.mode import ProxyMode
from agent.proxy.prepare_node import desired_settings, prepare_node
from agent.report.checks.kernel_settings import check_configured_sysctls

_FLAGS = (
    "--conntrack-max-per-core=0",
    "--conntrack-tcp-timeout-established=0s",
    "--conntrack-tcp-timeout-close-wait=0s",
    "--conntrack-tcp-be-liberal",
    "--iptables-localhost-nodeports",
)
_LIBERAL = "net/netfilter/nf_conntrack_tcp_be_liberal"


@pytest.fixture(autouse=True)
def _use_tmp_path_as_proc_sys(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sysctl, "ROOT", tmp_path)


def prepare(config: Config) -> list[SysctlResult]:
    """Run ``prepare_node`` for both IP families, and return the result for each sysctl."""
    # The sysctls are stand-ins, so the guard must not be written to this machine's real firewall.
    return prepare_node(config, mock.Mock(spec=ProxyMode), tuple(Family))


def _create_sysctls(path: Path, **values: int) -> None:
    """Create the nf_conntrack_tcp_be_liberal and route_localnet files under ``path``.

    Each contains 0 unless a keyword argument overrides it, as in ``route_localnet=1``.
    """
    for name in (_LIBERAL, ROUTE_LOCALNET):
        target = path / name
        target.parent.mkdir(parents=True, exist_ok=True)
        target.write_text(f"{values.get(target.name, 0)}\n")


def test_configured_sysctls_are_written(tmp_path: Path) -> None:
    """Only tcp_be_liberal needs writing, because route_localnet already has the desired value."""
    _create_sysctls(tmp_path, route_localnet=1)
    outcomes = prepare(load(*_FLAGS).config)
    assert [(outcome.name, outcome.wanted, outcome.result) for outcome in outcomes] == [
        (ROUTE_LOCALNET, 1, "kept"),
        (_LIBERAL, 1, "written"),
    ]
    assert (tmp_path / _LIBERAL).read_text() == "1\n"


def test_a_second_run_changes_nothing(tmp_path: Path) -> None:
    """After a pod restart, the sysctls already have the desired values and aren't rewritten."""
    _create_sysctls(tmp_path, route_localnet=1, nf_conntrack_tcp_be_liberal=1)
    outcomes = prepare(load(*_FLAGS).config)
    assert {outcome.result for outcome in outcomes} == {"kept"}


def test_route_localnet_is_left_alone_if_localhost_node_ports_are_disabled(tmp_path: Path) -> None:
    """route_localnet weakens the host's security, so it is only enabled when needed."""
    flags = (*_FLAGS, "--iptables-localhost-nodeports=false")
    _create_sysctls(tmp_path)
    outcomes = prepare(load(*flags).config)
    assert ROUTE_LOCALNET not in {outcome.name for outcome in outcomes}
    assert (tmp_path / ROUTE_LOCALNET).read_text() == "0\n"


def test_unwritable_sysctl_is_reported_with_the_reason() -> None:
    outcomes = prepare(load(*_FLAGS).config)
    assert {outcome.result for outcome in outcomes} == {"refused"}
    assert all("No such file" in outcome.reason for outcome in outcomes)


def test_the_conntrack_module_is_loaded_before_its_sysctls_are_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("agent.linux.conntrack.load_module", lambda: _create_sysctls(tmp_path))
    prepare(load(*_FLAGS, "--iptables-localhost-nodeports=false").config)
    assert (tmp_path / _LIBERAL).read_text() == "1\n"


def test_a_configured_sysctl_is_a_finding_until_it_is_in_effect(tmp_path: Path) -> None:
    _create_sysctls(tmp_path)
    config = load(*_FLAGS).config
    desired = desired_settings(config, tuple(Family))

    findings = check_configured_sysctls(Family.V4, desired, "onenth init")
    assert [finding.text.split(": ")[1] for finding in findings] == [
        f"{ROUTE_LOCALNET} is 0",
        f"{_LIBERAL} is 0",
    ]
    prepare(config)
    assert not list(check_configured_sysctls(Family.V4, desired, "onenth init"))
