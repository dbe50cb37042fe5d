"""Test ``onenth explain`` on nftables rules written by onenth, kube-proxy and firewalls."""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Any

import pytest

from agent.diagnostics.nftables.actual_rules import NftablesRules
from agent.diagnostics.nftables.json_parser import parse_tables
from agent.diagnostics.trace.packet import Host, Packet
from agent.diagnostics.trace.tracer import trace
from agent.modes.iptables.sync.planner import render
from agent.state.model import Family
from tests.support.netns.forked import run_onenth
from tests.support.netns.nftables_cases import (
    RECORDED_NFTABLES,
    kube_proxy_commands,
    replace_ruleset,
)
from tests.support.netns.other_programs import FIREWALLD
from tests.support.objects import endpoint_slice, port, service
from tests.support.parity_cases import build, golden_file, load_cases
from tests.support.table_updates import TableUpdates

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from agent.testbed.namespaces import Namespace


def load(namespace: Namespace, family: Family, commands: str) -> NftablesRules:
    replace_ruleset(namespace, commands)
    listing = namespace.run(["nft", "-j", "list", "ruleset"]).stdout
    return NftablesRules(family, parse_tables(listing))


def outcomes(namespace: Namespace, *arguments: str) -> list[dict[str, Any]]:
    """Run ``explain``, and return each destination's port, Service and possible outcomes.

    An outcome is ``[verdict, endpoint, masqueraded, probability]``. The matching rules are left out
    so that results can be compared between proxy modes.
    """
    explanations = json.loads(run_onenth(namespace, "explain", "-o", "json", *arguments).stdout)
    return [
        {
            "destination": explanation["destination"]["port"],
            "service": explanation["destination"]["service"],
            "outcomes": sorted(
                [
                    outcome["end"],
                    outcome["endpoint"],
                    outcome["masqueraded"],
                    outcome["probability"],
                ]
                for outcome in explanation["trace"]["outcomes"]
            ),
        }
        for explanation in explanations
    ]


@pytest.mark.parametrize("family", Family)
def test_explain_has_the_same_outcomes_in_iptables_and_nftables_mode(
    make_namespace: Callable[[], Namespace], family: Family
) -> None:
    """Compare our iptables rules with kube-proxy's recorded nftables rules for the same Service."""
    recorded = {case["name"]: case["expected"] for case in load_cases(RECORDED_NFTABLES)}
    case = next(
        case
        for case in load_cases(golden_file())
        if case["config"]["ipFamily"] == family.value
        and case["config"]["detectLocal"].get("mode") == "ClusterCIDR"
        and str(case["expected"]).count("--probability") > 2
    )
    chain = next(
        rule
        for rules in case["expected"]["nat"].values()
        for rule in rules
        if "--probability" in rule
    )
    name = chain.partition('--comment "')[2].partition(" -> ")[0]
    iptables, nftables = make_namespace(), make_namespace()
    tool = "iptables-nft-restore" if family is Family.V4 else "ip6tables-nft-restore"
    iptables.run([tool], stdin=render(build(case)[1]))
    commands = kube_proxy_commands(family.nft_name, recorded[case["name"]])
    nftables.run(["nft", "-f", "-"], stdin=commands)

    for sender in ("pod", "outside"):
        arguments = name, "--from", sender, "--family", family.value
        expected = outcomes(iptables, *arguments)
        assert len(expected[0]["outcomes"]) > 1
        assert outcomes(nftables, *arguments) == expected


def test_explain_shows_the_firewall_rule_that_rejects_a_packet(namespace: Namespace) -> None:
    """After DNAT, the packet is forwarded to the endpoint, so firewalld's forward chain sees it."""
    updates = TableUpdates()
    updates.put(service("a", "10.96.0.1"), endpoint_slice("a", "10.64.1.1", name="a"))
    namespace.run(["nft", "-f", "-"], stdin=f"{updates.rules.full_sync_commands()}{FIREWALLD}")
    text = run_onenth(namespace, "explain", "default/a", "--from", "outside").stdout

    assert "FORWARD, table inet firewalld" in text
    assert "reject with icmpx admin-prohibited" in text
    assert "1  is rejected by inet firewalld filter_FORWARD rule 3" in text


def test_explain_shows_masquerading_only_for_external_clients(namespace: Namespace) -> None:
    updates = TableUpdates()
    updates.put(service("a", "10.96.0.1"), endpoint_slice("a", "10.64.1.1", name="a"))
    namespace.run(["nft", "-f", "-"], stdin=updates.rules.full_sync_commands())
    pod, outside = (
        outcomes(namespace, "10.96.0.1:80", "--from", sender)[0]["outcomes"]
        for sender in ("10.64.0.5", "203.0.113.9")
    )

    assert pod == [["passed", "10.64.1.1:8080", False, "1"]]
    assert outside == [["passed", "10.64.1.1:8080", True, "1"]]


@pytest.mark.parametrize(
    ("rule", "expected"),
    [
        ("tcp flags { syn, syn|ack } drop", {"dropped": 1}),
        ("ct status ! dnat drop", {"dropped": 1}),
        ("tcp flags ! syn,rst drop", {"passed": 1}),
        ("meta l4proto 1-20 drop", {"dropped": 1}),
        ("ip protocol < 200 drop", {"dropped": 1}),
        ('iifname "new" drop', {"dropped": 1}),
        ("fib saddr . iif oif 0 drop", {"dropped": 1}),
        ("ip saddr vmap { 192.0.2.1 : accept, * : drop }", {"dropped": 1}),
        ("add @clients { ip saddr limit rate over 9/second } drop", {"passed": 1, "dropped": 0}),
        ("jump { drop; }", {"unknown": 1}),
        ("tcp dport set 81", {"unknown": 1}),
    ],
)
def test_trace_evaluates_rules_of_handwritten_firewalls(
    namespace: Namespace, rule: str, expected: dict[str, int]
) -> None:
    """Simulate a TCP SYN against one rule. ``expected`` maps each outcome to its probability.

    The SYN arrives on an interface named ``new``, but the route back to the client uses ``eth0``.
    The SYN therefore fails the reverse path check in the ``fib`` rule.
    """
    commands = f"""table ip t {{
        set clients {{ type ipv4_addr; flags dynamic; }}
        chain c {{ type filter hook prerouting priority 0; {rule}; }}
    }}"""
    packet = Packet(Family.V4, "tcp", "203.0.113.7", "10.96.0.1", 80, "new")
    ruleset = load(namespace, Family.V4, commands)

    result = trace(ruleset.base_chains(), packet, Host(route=lambda _: "eth0"))

    assert {outcome.end.value: outcome.probability for outcome in result.outcomes} == expected


def test_explain_lists_all_endpoints_even_for_a_client_in_an_affinity_set(
    namespace: Namespace,
) -> None:
    updates = TableUpdates()
    updates.put(
        service("a", "10.96.0.1", sessionAffinity="ClientIP"),
        endpoint_slice("a", "10.64.1.1", "10.64.1.2", name="a"),
    )
    rules = updates.rules.full_sync_commands()
    clients = re.findall(r"saddr @(endpoint-\S+)", rules)[0]
    namespace.run(
        ["nft", "-f", "-"], stdin=f"{rules}add element ip onenth {clients} {{ 10.64.0.5 }}"
    )

    assert outcomes(namespace, "default/a", "--from", "10.64.0.5")[0]["outcomes"] == [
        ["passed", "10.64.1.1:8080", False, "1/2"],
        ["passed", "10.64.1.2:8080", False, "1/2"],
    ]


@pytest.mark.parametrize(
    ("client", "end", "unknowns"),
    [("192.0.2.8", "dropped", []), ("192.0.2.9", "passed", ["the @banned match"])],
)
def test_firewall_ban_list_is_not_mistaken_for_session_affinity(
    namespace: Namespace, client: str, end: str, unknowns: list[str]
) -> None:
    """A ban list looks like a session affinity set: a dynamic set of source IPs with a timeout.

    The packet simulation must still report that a banned client's packets are dropped.
    """
    commands = """table ip t {
        set banned { type ipv4_addr; flags dynamic; timeout 1h; elements = { 192.0.2.8 }; }
        chain c {
            type filter hook prerouting priority 0
            tcp dport 23 update @banned { ip saddr }
            ip saddr @banned drop
        }
    }"""
    packet = Packet(Family.V4, "tcp", client, "10.96.0.1", 80, "eth0")

    result = trace(load(namespace, Family.V4, commands).base_chains(), packet, Host())

    assert (result.default_outcomes[0].end.value, result.unknowns) == (end, unknowns)


def test_port_name_truncated_in_an_nft_comment_is_recovered_from_the_service(
    namespace: Namespace, tmp_path: Path
) -> None:
    """nft limits comments to 128 bytes, and ``namespace/name:port`` needs 129 here."""
    name = "x" * 63
    web = service(name, "10.96.0.1", namespace=name, ports=[port(80, name="a"), port(81, name="b")])
    (tmp_path / "web.json").write_text(json.dumps(web), "utf-8")
    updates = TableUpdates()
    updates.put(web)
    namespace.run(["nft", "-f", "-"], stdin=updates.rules.full_sync_commands())

    (result,) = outcomes(namespace, f"{name}/{name}:b", f"--manifests={tmp_path}")

    assert result["destination"] == 81
