"""Test what ``explain`` infers from its node, such as the client to simulate and the routes."""

from __future__ import annotations

import json
import socket
from typing import TYPE_CHECKING, Any

import pytest

from tests.support.commands import onenth
from tests.support.kube_proxy_dumps import KUBE_PROXY_DUMPS

if TYPE_CHECKING:
    from collections.abc import Iterator

    from agent.testbed.namespaces import Namespace

NFTABLES = (KUBE_PROXY_DUMPS / "nftables-1.34.txt").read_text()
IPTABLES = (KUBE_PROXY_DUMPS / "iptables-1.29.txt").read_text()


@pytest.fixture(name="node")
def _node(namespace: Namespace, monkeypatch: pytest.MonkeyPatch) -> Iterator[Namespace]:
    """A namespace that resembles a kind node, with a veth uplink and one pod at 10.64.7.5.

    A socket listens on the health check port, 10256, so that kube-proxy appears to be running.
    """
    commands = """
        link add eth0 up type veth peer name router
        link add veth1 up type veth peer name pod
        link set router up
        link set pod up
        address add 192.168.0.2/24 dev eth0
        route add default via 192.168.0.1
        route add 10.64.7.5 dev veth1
    """
    namespace.run(["ip", "-batch", "-"], stdin=commands.strip())
    namespace.write_sysctl("net/ipv4/ip_forward", 1)
    monkeypatch.setattr("agent.diagnostics.checks.stability.SETTLE_SECONDS", 0)
    with namespace.call(lambda: socket.create_server(("", 10256))):
        yield namespace


def report(node: Namespace, *argv: str) -> Any:
    """Run an onenth command on the node, for IPv4 only, and return its parsed JSON output."""
    return json.loads(node.call(lambda: onenth(*argv, "-4", "-ojson")).stdout)


def load_nftables(node: Namespace, rules: str) -> None:
    node.run(["nft", "-f", "-"], stdin=rules)


@pytest.mark.parametrize(("interface", "result"), [("veth*", "fails"), ("eth0", "passes")])
def test_explain_simulates_a_local_pod_by_default(
    node: Namespace, interface: str, result: str
) -> None:
    """A pod's packets arrive on its veth, so a firewall rule for eth0 doesn't affect them."""
    chain = f'type filter hook forward priority 0; iifname "{interface}" drop;'
    load_nftables(node, f"{NFTABLES}\ntable inet firewall {{ chain forward {{ {chain} }}; }}\n")

    (explanation,) = report(node, "explain", "10.96.0.1:80", "--node-name", "n1")

    assert (explanation["sender"]["source"], explanation["node"]) == ("10.64.7.5", "n1")
    assert explanation["result"] == result


@pytest.mark.parametrize("address", ["127.0.0.1", "192.168.0.50"])
def test_explain_mentions_node_port_addresses_for_an_ip_without_node_ports(
    node: Namespace, address: str
) -> None:
    node.run(["ip", "address", "add", "192.168.0.50/32", "dev", "eth0"])
    load_nftables(node, NFTABLES)

    (explanation,) = report(node, "explain", f"{address}:30080")

    assert explanation["result"] == "fails"
    assert "nodePortAddresses" in explanation["hints"][0]


@pytest.mark.parametrize(
    ("successor", "options", "result"),
    [("10.64.7.5", [], "passes"), ("", [], "kernel"), ("10.64.7.5", ["--no-wait"], "kernel")],
    ids=["replaced", "persistent", "no-wait"],
)
def test_explain_ignores_a_missing_route_if_the_next_sync_replaces_the_endpoint(
    node: Namespace,
    monkeypatch: pytest.MonkeyPatch,
    successor: str,
    options: list[str],
    result: str,
) -> None:
    """A deleted pod's route can disappear while the proxy's rules still point to the pod.

    When a route is missing, ``explain`` therefore waits for a sync and checks again, unless
    ``--no-wait`` is given. The result ``kernel`` means that the rules are fine but the missing
    route breaks connections.
    """

    def sync(_period: float | None) -> None:
        load_nftables(node, "flush ruleset\n" + NFTABLES.replace(ip, successor or ip))

    load_nftables(node, NFTABLES)
    (before,) = report(node, "explain", "10.96.0.1:80")
    ip, _ = before["trace"]["outcomes"][0]["endpoint"].split(":")
    node.run(["ip", "route", "add", "unreachable", ip])
    monkeypatch.setattr("agent.diagnostics.commands.explain.wait_for_sync", sync)

    (explanation,) = report(node, "explain", "10.96.0.1:80", *options)

    assert explanation["result"] == result
