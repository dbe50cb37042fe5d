"""Test that onenth coexists with CNI plugins and other programs when it takes over a node.

Calico auto-detects nftables by looking for a chain in the ``kube-proxy`` table. onenth therefore
keeps an empty chain there as a placeholder.
"""

import json

import pytest

from agent.addresses import Family
from agent.diagnostics.testbed.namespaces import Namespace
from agent.linux.subprocess_runner import SubprocessRunner
from agent.nftables.installed_rules import NftablesRules
from agent.proxy.iptables.kernel.backend_choice import choose
from agent.proxy.iptables.syntax.save_parser import parse_save
from agent.proxy.state.model import Proxy
from tests.support.commands import onenth as invoke
from tests.support.netns.running import NFTABLES, Host
from tests.support.wait import until

KUBE_PROXY = "table ip kube-proxy { chain services { }; }\n"
CALICO = "table ip calico { chain filter-FORWARD { }; }\n"
PLACEHOLDER = "table ip kube-proxy { chain onenth-marker-for-calico { }; }\n"
INVALID_PACKETS_EVENT = "INVALID packets are dropped from now on, which breaks asymmetric routing"
ODD_NAMES = ('my "x" y', '"a', 'a"b"c', "two\nlines", "-j", "n" * 100)


def nft(namespace: Namespace, commands: str) -> str:
    return namespace.run(["nft", "-f", "-"], stdin=commands).stdout


def test_calico_placeholder_exists_after_a_takeover_and_after_a_flush(host: Host) -> None:
    """The placeholder replaces kube-proxy's chains, and is restored after ``nft flush ruleset``.

    The agent also logs advice on two settings: Calico's ``nftablesMode``, and ``tcpBeLiberal`` for
    nodes with asymmetric routing.
    """
    nft(host.namespace, KUBE_PROXY + CALICO)

    agent = host.agent("--iptables-sync-period", "1s", backend=NFTABLES).start()

    table = nft(host.namespace, "list table ip kube-proxy")
    assert table.split() == PLACEHOLDER.replace(";", "").split()
    assert "nftablesMode" in str(agent.logs())
    assert "tcpBeLiberal" in agent.wait_logged(INVALID_PACKETS_EVENT)["remedy"]
    nft(host.namespace, "flush ruleset")
    until(lambda: "onenth-marker-for-calico" in nft(host.namespace, "list chains"))


@pytest.mark.parametrize(
    ("tables", "proxies"), [(PLACEHOLDER, set()), (PLACEHOLDER + KUBE_PROXY, {Proxy.KUBE_PROXY})]
)
def test_the_placeholder_alone_is_not_mistaken_for_kube_proxy(
    namespace: Namespace, tables: str, proxies: set[Proxy]
) -> None:
    """A ``kube-proxy`` table that holds only the placeholder doesn't count as kube-proxy's rules.

    The test covers two code paths: detecting which proxies have rules on the node, and finding a
    previous proxy's rules to delete.
    """
    nft(namespace, tables)
    rules = NftablesRules(SubprocessRunner())

    leftovers = namespace.call(lambda: list(rules.leftovers(Family.V4, {Proxy.KUBE_PROXY})))

    assert namespace.call(rules.proxies, [Family.V4]) == proxies
    assert len(leftovers) == len(proxies)


def test_cleanup_removes_the_placeholder(namespace: Namespace) -> None:
    nft(namespace, PLACEHOLDER)

    namespace.call(lambda: invoke("cleanup"))

    assert "kube-proxy" not in nft(namespace, "list tables")


@pytest.mark.parametrize("has_nft_rule", [False, True])
def test_chains_with_any_name_are_read(namespace: Namespace, *, has_nft_rule: bool) -> None:
    """Names that would break the parsing of iptables-save output are percent-encoded.

    With ``has_nft_rule``, the table also has a native nftables rule that iptables-save can't print.
    onenth then reads the table chain by chain, and must encode the names in the same way.
    """
    namespace.run(["iptables-nft", "-t", "nat", "-A", "OUTPUT", "-j", "RETURN"])
    table = {"family": "ip", "table": "nat"}
    objects: list[object] = []
    for name in ODD_NAMES:
        objects.append({"chain": {**table, "name": name}})
        objects.append({"rule": {**table, "chain": name, "expr": [{"return": None}]}})
        objects.append({"rule": {**table, "chain": "OUTPUT", "expr": [{"jump": {"target": name}}]}})
    commands = json.dumps({"nftables": [{"add": item} for item in objects]})
    namespace.run(["nft", "-j", "-f", "-"], stdin=commands)
    if has_nft_rule:
        nft(namespace, "add chain ip nat other; add rule ip nat other oifname eth9 masquerade")
    runner = SubprocessRunner()

    nat = parse_save(namespace.call(choose("nft", runner).tool.save, Family.V4, runner))["nat"]

    names = ["my%20%22x%22%20y", "%22a", 'a"b"c', "two%0Alines", "-j", "n" * 100]
    assert nat["OUTPUT"][1:] == [f"-j {name}" for name in names]
    assert [len(nat[name]) for name in names] == [1] * len(names)
