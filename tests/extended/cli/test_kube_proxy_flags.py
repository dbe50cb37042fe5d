"""Tests that onenth accepts the same command lines and configuration files as kube-proxy."""

import json
import re
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner

from agent.addresses import Family
from agent.build import build_version
from agent.cli.main import cli, load_command
from agent.proxy.config.config_file import KUBE_PROXY
from agent.proxy.config.loader import load
from agent.proxy.config.settings import node_settings
from agent.proxy.state.node import KernelFacts, NodeInfo, node_config
from tests.support import programs

HEADER = f"apiVersion: {KUBE_PROXY[0]}\nkind: {KUBE_PROXY[1]}\n"
JSON = json.dumps(
    {"apiVersion": KUBE_PROXY[0], "kind": KUBE_PROXY[1], "mode": "nftables"}, indent="\t"
)


def kube_proxy(*arguments: str) -> str:
    """Run the real kube-proxy binary and return its stdout. A nonzero exit fails the test."""
    argv = [programs.require("kube-proxy"), *arguments]
    return subprocess.run(argv, capture_output=True, text=True, check=True).stdout


def test_onenth_run_accepts_every_kube_proxy_flag() -> None:
    """Every flag in the output of ``kube-proxy --help`` must be an option of ``onenth run``."""
    flags = set(re.findall(r"^ {2}(?:-\w,| {3}) (--[\w-]+)", kube_proxy("--help"), re.MULTILINE))
    options = {flag for option in load_command("run").params for flag in option.opts}
    assert len(flags) > 50
    # Click provides --help itself, without listing it in ``params``.
    assert flags - options == {"--help"}


@pytest.mark.parametrize(
    ("text", "key", "value"),
    [
        (JSON, "mode", "nftables"),
        (HEADER + "mode:\tnftables\t# a comment\nclusterCIDR: ''\t\n", "mode", "nftables"),
        (
            HEADER + "detectLocalMode: NodeCIDR\nclusterCIDR: 10.8.0.0/16,10.9.0.0/16",
            "clusterCIDR",
            ("10.8.0.0/16", "10.9.0.0/16"),
        ),
        (HEADER + "mode: iptables\nmode: nftables", "mode", "nftables"),
        (HEADER + "mode: nftables\n---\n{{{", "mode", "nftables"),
        (HEADER + "Mode: nftables\nother: !tag a", "mode", "iptables"),
        (HEADER + "iptables: {syncPeriod: 0ms}", "iptables.syncPeriod", 30.0),
        (HEADER + "iptables: {syncPeriod: +5s}", "iptables.syncPeriod", 5.0),
        (HEADER + "iptables: {masqueradeBit: 13.0}", "iptables.masqueradeBit", 13),
        (HEADER + "mode: ipvs\niptables: {minSyncPeriod: 1h}", "iptables.minSyncPeriod", "auto"),
        (HEADER + "iptables: {minSyncPeriod: 1s}", "iptables.minSyncPeriod", 1.0),
        (HEADER + "conntrack: {min: 010}", "conntrack.min", 8),
    ],
)
def test_unusual_kube_proxy_files_are_accepted(
    text: str, key: str, value: object, tmp_path: Path
) -> None:
    """Each file is first passed to the real kube-proxy, to confirm that it accepts the file too."""
    file = tmp_path / "config"
    file.write_text(text)
    kube_proxy(f"--config={file}", f"--write-config-to={tmp_path / 'written'}")
    assert load(f"--config={file}").values[key] == value


@pytest.mark.parametrize(
    ("line", "key", "value"),
    [
        ("--proxy-mode=", "mode", "iptables"),
        ("--detect-local-mode=", "detectLocalMode", "ClusterCIDR"),
        ("--bind-address=", "bindAddress", "0.0.0.0"),
        ("-v=2", "logging.verbosity", 2),
        ("--conntrack_min=0x10", "conntrack.min", 16),
        ("--masquerade-all=T --cleanup=false", "iptables.masqueradeAll", True),
        ("--healthz-bind-address=::1 --healthz-port=7", "healthzBindAddress", "[::1]:7"),
        ("--healthz-port=0", "healthzBindAddress", ""),
        ("--bind-address=:: --metrics-port=0", "metricsBindAddress", ""),
        ("--metrics-port=7", "metricsBindAddress", "127.0.0.1:10249"),
    ],
)
def test_flag_syntax_is_interpreted_as_in_kube_proxy(line: str, key: str, value: object) -> None:
    assert load(*line.split()).values[key] == value


def test_flags_without_effect_are_reported_once() -> None:
    """kube-proxy flags that onenth doesn't use are accepted, and listed as ignored.

    That includes a flag without a value, and a flag whose value starts with a dash (-998).
    ``--log_file`` and ``--log-file`` are two spellings of one flag, so they produce a single entry.
    """
    line = "--ipvs-scheduler=rr --logtostderr --oom-score-adj -998 --log_file=a --log-file=b"
    assert load(*line.split()).ignored == [
        "--oom-score-adj=-998: not supported by onenth",
        "--log-file=b: not supported by onenth",
        "--logtostderr=true: not supported by onenth",
        "--ipvs-scheduler=rr: only used in ipvs mode",
    ]


def test_version_prints_the_version_instead_of_running() -> None:
    """``--version`` must work without the node name and cluster that ``run`` otherwise needs."""
    result = CliRunner().invoke(cli, ["run", "--version"])
    assert (result.exit_code, result.output) == (0, f"onenth, version {build_version()}\n")


def test_write_config_to_produces_a_file_equivalent_to_the_flags(tmp_path: Path) -> None:
    file = tmp_path / "written"
    result = CliRunner().invoke(cli, ["run", "--conntrack_min=7", f"--write-config-to={file}"])
    assert result.exit_code == 0
    assert load(f"--config={file}").config == load("--conntrack-min=7").config


@pytest.mark.parametrize(
    ("mode", "value", "addresses", "localhost"),
    [
        ("nftables", "all", None, False),
        ("nftables", "all,localhost", None, True),
        ("nftables", "primary,localhost", ("127.0.0.1", "192.0.2.1"), True),
        ("nftables", "127.0.0.1/32", ("127.0.0.1",), True),
        ("nftables", "primary,198.51.100.0/24", ("192.0.2.1", "198.51.100.1"), False),
        ("iptables", "primary,all", None, False),
        ("iptables", "all,localhost", None, True),
        ("iptables", "localhost", ("127.0.0.1",), True),
    ],
)
def test_node_port_address_keywords_can_be_combined(
    mode: str, value: str, addresses: tuple[str, ...] | None, *, localhost: bool
) -> None:
    """Node ports are served on 127.0.0.1 only if loopback is listed explicitly.

    ``addresses`` is None if node ports aren't restricted to specific IPs.
    """
    settings = node_settings(load(f"--proxy-mode={mode}", f"--nodeport-addresses={value}").config)
    facts = KernelFacts(addresses=("127.0.0.1/8", "192.0.2.1/24", "198.51.100.1/24"))
    node = node_config(Family.V4, settings, NodeInfo(ips=("192.0.2.1",)), facts)
    assert (node.node_port_ips, node.localhost_node_ports) == (addresses, localhost)
