"""Test ``onenth cleanup --leftovers`` on a node that kube-proxy serves."""

import re
import socket
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.diagnostics.testbed.namespaces import Namespace
from tests.long.faults.tools import Tools
from tests.support.commands import onenth
from tests.support.kube_proxy_dumps import KUBE_PROXY_DUMPS, SERVICES

NFTABLES = (KUBE_PROXY_DUMPS / "nftables-1.34.txt").read_text()
IPTABLES = (KUBE_PROXY_DUMPS / "iptables-1.29.txt").read_text()


@pytest.fixture(name="node")
def _node(namespace: Namespace) -> Iterator[Namespace]:
    """A namespace in which kube-proxy appears to run, because its health check port is open."""
    with namespace.call(lambda: socket.create_server(("", 10256))):
        yield namespace


def load_nftables(node: Namespace, rules: str) -> None:
    node.run(["nft", "-f", "-"], stdin=rules)


@pytest.mark.parametrize("leftover", ["iptables rules (nft)", "nftables table ip onenth"])
def test_cleanup_removes_leftovers_but_keeps_the_kube_proxy_table(
    node: Namespace, leftover: str
) -> None:
    load_nftables(node, NFTABLES)
    if leftover.startswith("iptables"):
        chains = re.sub("(?m)^-A (PREROUTING|INPUT|FORWARD|OUTPUT|POSTROUTING) .*\n", "", IPTABLES)
        node.run(["iptables-nft-restore"], stdin=chains)
    else:
        load_nftables(node, onenth("render", "-4", "--proxy-mode", "nftables", *SERVICES).stdout)

    output = node.call(lambda: onenth("cleanup", "--leftovers")).stdout

    assert f"removed {leftover}" in output
    assert "table ip kube-proxy" in node.run(["nft", "list tables"]).stdout


def test_onenth_table_is_a_leftover_when_kube_proxy_runs_in_iptables_mode(node: Namespace) -> None:
    node.run(["iptables-nft-restore"], stdin=IPTABLES)
    load_nftables(node, onenth("render", "-4", "--proxy-mode", "nftables", *SERVICES).stdout)

    node.call(lambda: onenth("cleanup", "--leftovers"))

    rules = node.run(["nft", "list ruleset"]).stdout
    assert ("table ip onenth" in rules, "KUBE-SVC-" in rules) == (False, True)


def test_iptables_rules_in_use_are_kept_if_reading_them_fails_at_first(
    node: Namespace, tmp_path: Path
) -> None:
    node.run(["iptables-nft-restore"], stdin=IPTABLES)
    load_nftables(node, onenth("render", "-4", "--proxy-mode", "nftables", *SERVICES).stdout)
    tools = Tools(tmp_path)
    failed = tools.mark("failed")
    fail_once = f"""
        case "$real $1" in *nft-multi\\ iptables-*)
            mkdir {failed} 2>/dev/null && echo Cannot allocate memory >&2 && exit 1
        esac
    """

    with tools.doing(fail_once):
        node.run([*tools.prefix, sys.executable, "-m", "agent", "cleanup", "--leftovers"])

    assert failed.exists()
    assert "KUBE-SVC-" in node.run(["iptables-nft-save"]).stdout
