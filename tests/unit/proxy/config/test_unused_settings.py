"""Tests that no setting is silently ignored.

A value that the operator sets must be applied, rejected, or listed with an explanation in
``LoadedConfig.ignored``.
"""

from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from agent.cli.main import cli
from agent.proxy.config.loader import load
from agent.proxy.config.settings import node_settings

NFTABLES = "--proxy-mode=nftables"
LOCALHOST = "--iptables-localhost-nodeports"


def kube_proxy_file(directory: Path, content: str) -> str:
    """Write a KubeProxyConfiguration with the given YAML fields, and return its --config flag."""
    path = directory / "config.conf"
    path.write_text(f"{{kind: KubeProxyConfiguration, {content}}}", "utf-8")
    return f"--config={path}"


@pytest.mark.parametrize(
    ("flags", "conflict", "message"),
    [
        ("--dispatch=tree", NFTABLES, "dispatch: tree: only used in iptables mode"),
        ("--iptables-backend=nft", NFTABLES, "iptables.backend: nft: only used in iptables mode"),
        ("--api-server=https://a", "-f=dir", "apiServer: https://a: Services are read from"),
        ("--conntrack-min=9", "--conntrack-max-per-core=0", "min: 9: conntrack.maxPerCore is 0"),
        ("--bind-address=192.0.2.1", "--node-ip=192.0.2.2", "192.0.2.1: overridden by nodeIP"),
        ("--cluster-cidr=fd00::/48", "--ip-families=IPv4", "ipFamilies does not include IPv6"),
        ("--node-ip=192.0.2.1", "--ip-families=IPv6", "ipFamilies does not include IPv4"),
        (LOCALHOST, NFTABLES, "true: nodePortAddresses does not include localhost"),
        (LOCALHOST, "--nodeport-addresses=primary", "true: nodePortAddresses does not include"),
        (f"{LOCALHOST}=false", "--nodeport-addresses=localhost", "localhostNodePorts is false"),
        (f"{NFTABLES} {LOCALHOST}=false", "--nodeport-addresses=localhost", "Ports is false"),
        (
            "--pod-bridge-interface=br0 --detect-local-mode=BridgeInterface",
            "--pod-interface-name-prefix=veth",
            "veth: detectLocalMode is not InterfaceNamePrefix",
        ),
        (
            "--pod-interface-name-prefix=veth --detect-local-mode=InterfaceNamePrefix",
            "--pod-bridge-interface=br0",
            "br0: detectLocalMode is not BridgeInterface",
        ),
        ("--healthz-bind-address=::1 --healthz-port=7", "--metrics-port=8", "port=8: only used if"),
        ("--cluster-cidr=fd00::/48", "--cluster-cidr=0.0.0.0/0", "0.0.0.0/0: a /0 CIDR"),
        ("--nodeport-addresses=localhost", "--nodeport-addresses=::1/128", "cannot route"),
    ],
)
def test_a_flag_is_reported_only_if_it_has_no_effect(
    flags: str, conflict: str, message: str
) -> None:
    """With ``flags`` alone, nothing is ignored. Adding ``conflict`` makes one setting useless."""
    assert load(*flags.split()).ignored == []
    (reported,) = load(*flags.split(), conflict).ignored
    assert message in reported


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("mode: nftables, iptables: {masqueradeAll: true}", "uses nftables.masqueradeAll instead"),
        ("nftables: {masqueradeBit: 0, syncPeriod: 30s}", "uses iptables.masqueradeBit instead"),
        ("mode: ipvs, iptables: {syncPeriod: 9s}", "9s: not used with mode ipvs"),
        ("conntrack: {maxPercore: 0}", "did you mean conntrack.maxPerCore?"),
        ("featureGates: {SomeGate: false}", "featureGates.SomeGate: false: not supported"),
    ],
)
def test_an_unused_key_is_reported(tmp_path: Path, content: str, message: str) -> None:
    (reported,) = load(kube_proxy_file(tmp_path, content)).ignored
    assert message in reported


def test_an_overridden_ipvs_key_is_reported(tmp_path: Path) -> None:
    loaded = load(
        kube_proxy_file(tmp_path, "mode: ipvs, ipvs: {scheduler: rr}"), "--ipvs-scheduler=sh"
    )
    assert loaded.ignored == ["ipvs.scheduler: rr (file): overridden by --ipvs-scheduler=sh"]


def test_an_overridden_env_var_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ONENTH_DISPATCH", "tree")
    assert load("--dispatch=tree").ignored == []
    assert load("--dispatch=flat").ignored == [
        "ONENTH_DISPATCH=tree: overridden by --dispatch=flat"
    ]


def test_an_empty_env_var_is_reported_if_the_setting_stays_nonempty(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """An empty variable is treated as unset, so the setting keeps its default.

    The operator needs to know this for metricsBindAddress, whose default is an address, but not for
    clusterCIDR, whose default is empty anyway.
    """
    monkeypatch.setenv("ONENTH_CLUSTER_CIDR", "")
    monkeypatch.setenv("ONENTH_METRICS_BIND_ADDRESS", "")
    (reported,) = load().ignored
    assert reported.endswith("is treated as unset, so metricsBindAddress is 127.0.0.1:10249")


@pytest.mark.parametrize("name", ["ONENTH_HEALTHZ_PORT", "ONENTH_NODE_PORT_ADDRESSES"])
def test_an_unknown_env_var_is_not_mistaken_for_a_service_link(
    monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    """An unknown ``ONENTH_*`` variable is an error even if its name contains ``PORT``.

    Only service links are exempt. These are the variables that the kubelet injects for each
    Service, such as ``ONENTH_API_PORT`` for one named onenth-api.
    """
    monkeypatch.setenv("ONENTH_API_PORT", "tcp://10.96.0.7:80")
    monkeypatch.setenv("ONENTH_API_SERVICE_PORT_HTTP", "80")
    monkeypatch.setenv(name, "8080")
    with pytest.raises(click.UsageError, match=f"unknown environment variable {name}"):
        load()


def test_init_prints_unused_settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agent.linux.sysctl.ROOT", tmp_path)  # leave the test machine alone
    flags = ("max-per-core=0", "min=9", "tcp-timeout-established=0", "tcp-timeout-close-wait=0")
    result = CliRunner().invoke(cli, ["init", NFTABLES, *(f"--conntrack-{flag}" for flag in flags)])
    assert result.stderr.startswith("ignored: conntrack.min: 9: conntrack.maxPerCore is 0")


@pytest.mark.parametrize("mode", ["iptables", "nftables", "ipvs"])
def test_node_ports_on_localhost_can_be_forbidden_in_every_mode(tmp_path: Path, mode: str) -> None:
    fields = (
        f"mode: {mode}, nodePortAddresses: [127.0.0.0/8], iptables: {{localhostNodePorts: false}}"
    )

    assert not node_settings(load(kube_proxy_file(tmp_path, fields)).config).localhost_node_ports
