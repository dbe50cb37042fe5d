"""Tests ``onenth verify`` and ``top`` against the nftables rules of both kube-proxy and onenth.

No proxy is running: the tests load recorded or rendered rules into a network namespace. A *finding*
is a problem that ``verify`` reports. ``SERVICES`` holds command-line flags that point to the
manifests from which the rules were generated. ``FIREWALLD`` is a firewall whose third rule rejects
forwarded connections.
"""

from __future__ import annotations

import json
import socket
import subprocess
from typing import TYPE_CHECKING, Any

import pytest

from agent.nft.runner import NftRunner
from agent.state.store import DesiredState
from tests.support.commands import onenth as invoke
from tests.support.kube_proxy_dumps import KUBE_PROXY_DUMPS, SERVICES
from tests.support.netns.nftables_cases import (
    RECORDED_NFTABLES,
    compile_case,
    kube_proxy_commands,
    load,
    node_of,
)
from tests.support.netns.other_programs import FIREWALLD
from tests.support.parity_cases import (
    build,
    golden_file,
    load_cases,
    parts_to_test,
    sample_for_inspection,
)
from tests.support.wait import until

if TYPE_CHECKING:
    from collections.abc import Iterator

    from agent.testbed.namespaces import Namespace

KUBE_PROXY = (KUBE_PROXY_DUMPS / "nftables-1.34.txt").read_text()
#: Number of test cases across which the recorded cluster states are split.
PARTS = 25


@pytest.fixture(name="node")
def _node(namespace: Namespace) -> Iterator[Namespace]:
    """Yield a namespace with a default route and IP forwarding.

    A socket listens on kube-proxy's health port, so that kube-proxy appears to be running.
    """
    commands = """
        link add eth0 up type veth peer name peer
        link set peer up
        address add 192.168.0.2/24 dev eth0
        route add default dev eth0
    """
    namespace.run(["ip", "-batch", "-"], stdin=commands.strip())
    namespace.run(["tee", "/proc/sys/net/ipv4/ip_forward"], stdin="1")
    with namespace.call(lambda: socket.create_server(("", 10256))):
        yield namespace


def verify(node: Namespace, rules: str, *flags: str) -> dict[str, Any]:
    """Load ``rules`` with nft, and return the parsed JSON report of ``onenth verify`` for IPv4."""
    node.run(["nft", "-f", "-"], stdin=rules)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("agent.diagnostics.checks.stability.SETTLE_SECONDS", 0)
        return dict(json.loads(node.call(lambda: invoke("verify", "-4", "-ojson", *flags)).stdout))


def rules_of(proxy: str) -> str:
    """Return the nftables rules of "kube-proxy" (recorded) or "onenth" for the same Services."""
    if proxy == "kube-proxy":
        return KUBE_PROXY
    return invoke("render", "-4", "--proxy-mode", "nftables", *SERVICES).stdout


@pytest.mark.parametrize("part", parts_to_test(PARTS))
def test_rules_for_recorded_cluster_states_have_no_findings(
    namespace: Namespace, part: int
) -> None:
    """Check for false positives on sample cluster states whose kube-proxy rules were recorded.

    Each proxy's rules are verified twice: against the Services that they were generated from, and
    on their own, for internal consistency.
    """
    cases = sample_for_inspection(load_cases(golden_file()))
    recorded = {case["name"]: case["expected"] for case in load_cases(RECORDED_NFTABLES)}
    for case in cases[part::PARTS]:
        node = node_of(case)
        kube_proxy = kube_proxy_commands(node.family.nft_name, recorded[case["name"]])
        for commands in (kube_proxy, compile_case(case).full_sync_commands()):
            ruleset = load(namespace, node.family, commands)

            assert ruleset.services.proxy
            assert ruleset.verify(DesiredState(node, build(case)[0])) == [], case["name"]
            assert ruleset.verify(None) == [], case["name"]


@pytest.mark.parametrize("proxy", ["kube-proxy", "onenth"])
@pytest.mark.parametrize("flags", [(), SERVICES], ids=["alone", "with Services"])
def test_correct_table_has_no_findings(node: Namespace, proxy: str, flags: tuple[str, ...]) -> None:
    report = verify(node, rules_of(proxy), *flags)

    assert report["findings"] == []
    assert report["families"][0]["services"] == 5


@pytest.mark.parametrize(
    ("old", "new", "flags", "text"),
    [
        ("random mod 3", "random mod 4", (), "1/4 of the connections reach no endpoint"),
        ("random mod 3", "random mod 2", (), "only 2 of 3 endpoints get connections"),
        ("10.96.0.1 . tcp", "10.96.0.9 . tcp", (), "cluster IP 10.96.0.1 has no rule"),
        ("masquerade fully-random", "", (), "from 192.168.0.2 should be masqueraded"),
        ("ip daddr . meta l4proto . th dport vmap @service-ips", "", (), "reach no endpoint"),
        ("\t\treject\n", "", (), "neither DNATed nor rejected"),
        ("ct state new jump cluster-ips-check", "drop", (), "dropped by ip kube-proxy filter-"),
        ("to 10.64.2.13", "to 10.64.2.99", SERVICES, "10.64.2.99:8080 gets connections, but"),
        ("to 10.64.2.13", "to 10.64.2.99", SERVICES, "10.64.2.13:8080 gets no connections"),
        ("tcp . 30080", "tcp . 30099", SERVICES, "node port 30080/tcp: has no rule"),
        ("tcp . 30080", "tcp . 30099", SERVICES, "30099/tcp: has rules, but belongs to no"),
        ("timeout 10m", "timeout 1m", SERVICES, "for 60 s, but the Service has 600 s"),
        ("192.0.2.128/25 drop", "192.0.2.128/25", SERVICES, "outside the source ranges"),
        ("goto local-", "goto service-", SERVICES, "10.64.2.32:8080 gets connections, but"),
        ("!= 10.64.0.0/16", "!= 10.65.0.0/16", SERVICES, "should not be masqueraded"),
        ("saddr 10.64.1.11", "saddr 10.64.1.99", SERVICES, "10.64.1.11 should be masqueraded"),
    ],
)
def test_a_modified_kube_proxy_rule_is_reported(
    node: Namespace, old: str, new: str, flags: tuple[str, ...], text: str
) -> None:
    assert text in str(verify(node, KUBE_PROXY.replace(old, new), *flags)["findings"])


def test_the_table_of_a_stopped_kube_proxy_is_a_leftover(namespace: Namespace) -> None:
    """``verify`` reports kube-proxy's table as left behind by a proxy that is no longer running.

    kube-proxy appears to be stopped because nothing listens on its health port in this namespace.
    """
    assert "leftover" in [finding["kind"] for finding in verify(namespace, KUBE_PROXY)["findings"]]


@pytest.mark.parametrize("proxy", ["kube-proxy", "onenth"])
def test_a_missing_route_to_an_endpoint_is_reported(node: Namespace, proxy: str) -> None:
    node.run(["ip", "route", "add", "unreachable", "10.64.2.13"])

    (finding,) = verify(node, rules_of(proxy))["findings"]

    assert finding["text"] == "no route to 10.64.2.13"


@pytest.mark.parametrize("mode", ["iptables", "nftables"])
def test_a_firewall_that_blocks_pods_is_reported(node: Namespace, mode: str) -> None:
    """``verify`` finds the rejecting rule in ``inet filter``, Debian's nftables firewall table.

    Despite its name, that table must not be mistaken for iptables' ``filter`` table.
    """
    if mode == "iptables":
        node.run(
            ["iptables-nft-restore"], stdin=(KUBE_PROXY_DUMPS / "iptables-1.29.txt").read_text()
        )
    rules = KUBE_PROXY * (mode == "nftables") + FIREWALLD.replace("firewalld", "filter")

    (finding,) = verify(node, rules)["findings"]

    assert (finding["kind"], finding["table"], finding["number"]) == ("firewall", "inet filter", 3)


def test_a_firewall_that_accepts_only_pods_is_reported_as_blocking_external_clients(
    node: Namespace,
) -> None:
    report = verify(node, KUBE_PROXY + FIREWALLD.replace('iifname "lo"', "ip saddr 10.64.0.0/16"))

    (finding,) = report["findings"]
    assert finding["text"].startswith("this rule blocks connections from external clients to")


def test_a_dormant_table_is_treated_as_missing(node: Namespace) -> None:
    """The kernel doesn't evaluate a dormant table, so the node effectively has no Service rules."""
    rules = rules_of("onenth").replace("table ip onenth", "table ip onenth { flags dormant; }", 1)

    assert [finding["kind"] for finding in verify(node, rules)["findings"]] == ["no-rules"]


def test_a_table_owned_by_another_process_is_checked(node: Namespace) -> None:
    """``verify`` must read tables with the ``owner`` flag, which firewalld 2.2 and later sets."""
    chain = "chain c { type filter hook forward priority 0; policy drop; }"
    with node.popen(["nft", "-i"], stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as owner:
        print(f"table inet owned {{ flags owner; {chain}; }}", file=owner.stdin, flush=True)
        until(lambda: "owned" in node.run(["nft", "list", "tables"]).stdout)
        (finding,) = verify(node, KUBE_PROXY)["findings"]

    assert finding["table"] == "inet owned"


def test_tables_are_read_in_parts_if_nft_prints_invalid_json(
    node: Namespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A use-after-free in nft 1.0.6 sometimes cuts the JSON short at a table's flags."""
    intact = verify(node, KUBE_PROXY + FIREWALLD)
    output = NftRunner.output

    def cut_short(nft: NftRunner, *arguments: str) -> str:
        return "".join(output(nft, *arguments).partition('{"table": {')[:2])

    monkeypatch.setattr(NftRunner, "output", cut_short)

    assert [finding["number"] for finding in intact["findings"]] == [3]
    assert verify(node, "") == intact


@pytest.mark.parametrize("name", ["1st", "counter", "a; flush ruleset"])
def test_a_table_with_an_unusual_name_is_checked(node: Namespace, name: str) -> None:
    """The kernel accepts table names that nft's text syntax can't express."""
    node.run(["nft", "-f", "-"], stdin=FIREWALLD)
    listing = node.run(["nft", "-j", "list", "ruleset"]).stdout
    node.run(["nft", "flush", "ruleset"])
    node.run(["nft", "-j", "-f", "-"], stdin=listing.replace("firewalld", name))

    (finding,) = verify(node, KUBE_PROXY)["findings"]

    assert (finding["table"], finding["number"]) == (f"inet {name}", 3)


def test_a_native_nft_base_chain_in_an_iptables_table_is_checked(node: Namespace) -> None:
    """The firewall adds its own base chain to ``ip filter``, which iptables-save doesn't print."""
    node.run(["iptables-nft-restore"], stdin=(KUBE_PROXY_DUMPS / "iptables-1.29.txt").read_text())

    firewall = FIREWALLD.replace("inet firewalld", "ip filter").replace("icmpx", "icmp")
    (finding,) = verify(node, firewall)["findings"]

    assert (finding["table"], finding["chain"]) == ("ip filter", "filter_FORWARD")


@pytest.mark.parametrize(("interface", "findings"), [("cali1", 0), ("docker0", 1)])
def test_a_firewall_that_accepts_a_pod_interface_is_not_reported_as_blocking_pods(
    node: Namespace, interface: str, findings: int
) -> None:
    """``verify`` guesses from an interface's name whether pod traffic arrives on it.

    cali1 looks like a Calico pod interface, so a firewall that accepts only cali1 just causes a
    warning. A firewall that accepts only docker0 is reported as blocking pods.

    ``verify`` has to guess because this node has no local endpoints, whose routes would reveal the
    pods' interface.
    """
    node.run(["ip", "link", "add", interface, "type", "bridge"])

    report = verify(node, KUBE_PROXY + FIREWALLD.replace('"lo"', interface))

    assert str(report["findings"]).count("from pods") == findings
    assert ("unless they arrive on cali1" in str(report["warnings"])) is not bool(findings)


def test_a_firewall_that_drops_packets_before_dnat_is_reported(node: Namespace) -> None:
    """This mimics Talos, which filters packets to the node's addresses in the prerouting hook."""
    chain = "type filter hook prerouting priority -120; ip daddr != 10.96.0.0/16 drop;"

    report = verify(node, f"{KUBE_PROXY}table inet talos {{ chain c {{ {chain} }}; }}")

    (finding,) = report["findings"]
    assert finding["table"] == "inet talos"
    assert "from external clients" in finding["text"]
