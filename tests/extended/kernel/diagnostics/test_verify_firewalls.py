"""Tests how ``onenth verify --connect`` reports host firewalls that block Service traffic.

``verify`` distinguishes *findings*, which make it fail, from inconclusive probes. Those exit with
2 if an address fails every probe.
"""

import contextlib
import json
import subprocess
from collections.abc import Iterator
from typing import Any

import pytest

from agent.diagnostics.testbed.namespaces import Namespace
from agent.diagnostics.testbed.testbed import NODE_IPS, Testbed
from tests.support import objects
from tests.support.netns.forked import run_onenth
from tests.support.netns.node_with_rules import FLAGS
from tests.support.netns.running import NFTABLES, RunningAgent
from tests.support.wait import until

PODS = ("10.64.0.11", "10.64.0.12")
OBJECTS = (
    objects.node(NODE_IPS[0]),
    objects.service("web", "10.96.0.10", type="NodePort", ports=[objects.port(node_port=30080)]),
    objects.endpoint_slice("web", *PODS),
    objects.service(
        "shop",
        "10.96.0.11",
        type="LoadBalancer",
        ports=[objects.port(node_port=30081)],
        ingress=["198.51.100.80"],
    ),
    objects.endpoint_slice("shop", *PODS),
    # onenth's own rules drop the probes for this Service, which is never a finding.
    objects.service(
        "vpn",
        "10.96.0.12",
        type="LoadBalancer",
        ingress=["198.51.100.81"],
        loadBalancerSourceRanges=["172.16.0.0/12"],
    ),
    objects.endpoint_slice("vpn", *PODS),
)
NODE_PORT = "node port 30080/tcp"


@pytest.fixture(name="node", params=["nft", NFTABLES], scope="module")
def _node(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Namespace]:
    """A node with a running agent, and two pods that serve ``OBJECTS``."""
    directory = tmp_path_factory.mktemp("node")
    manifests = directory / "objects.json"
    manifests.write_text(json.dumps({"kind": "List", "items": OBJECTS}), "utf-8")
    with Testbed(pods=2) as testbed:
        testbed.serve()
        agent = RunningAgent(testbed.node, directory, manifests, *FLAGS, backend=request.param)
        with contextlib.closing(agent):
            agent.start()
            yield testbed.node


def verify(node: Namespace) -> dict[str, Any]:
    result = run_onenth(node, "verify", "--connect", "-ojson")
    report: dict[str, Any] = json.loads(result.stdout)
    assert result.returncode == (1 if report["findings"] else 2 if report["suspects"] else 0)
    return report


def verify_with(node: Namespace, hook: str, rules: str) -> dict[str, Any]:
    """Return the report while ``inet filter``, Debian's firewall table, has these rules."""
    table = f"table inet filter {{ chain c {{ type filter hook {hook}; {rules}; }}; }}"
    node.run(["nft", "-f", "-"], stdin=table)
    try:
        return verify(node)
    finally:
        node.run(["nft", "delete table inet filter"])


@pytest.mark.parametrize(
    ("hook", "rule", "blocked"),
    [
        (
            "forward priority 10",
            "ct state new reject with icmpx admin-prohibited",
            "from 10.64.0.1",
        ),
        ("output priority 0", "tcp dport 8080 drop", "from the node"),
        ("postrouting priority 0", "tcp dport 8080 drop", "the node"),
    ],
)
def test_a_rule_that_blocks_a_service_is_a_finding(
    node: Namespace, hook: str, rule: str, blocked: str
) -> None:
    (finding,) = verify_with(node, hook, rule)["findings"]

    assert (finding["kind"], finding["rule"]) == ("firewall", rule)
    assert blocked in finding["text"]
    assert finding["text"].endswith("by inet filter c rule 1")


@pytest.mark.parametrize(
    ("hook", "rule", "blocked"),
    [
        ("prerouting priority -300", "tcp dport 30080 drop", NODE_PORT),
        ("prerouting priority -120", "ip daddr 198.51.100.80 drop", "198.51.100.80:80/tcp"),
        ("forward priority 0", "ip saddr != 10.64.0.0/16 ct state new drop", NODE_PORT),
    ],
)
def test_a_rule_that_only_stops_a_made_up_address_is_inconclusive(
    node: Namespace, hook: str, rule: str, blocked: str
) -> None:
    report = verify_with(node, hook, rule)

    (text,) = (text for text in report["inconclusive"] if "from outside" in text)
    assert (blocked in text, "by inet filter c rule 1" in text) == (True, True), text
    assert (report["findings"], report["ok"]) == ([], "saddr" in rule)


def test_the_first_line_admits_that_a_probe_was_stopped(node: Namespace) -> None:
    rule = "PREROUTING -t raw -p tcp --dport 30080 -j DROP"
    node.run(["iptables-nft", "-I", *rule.split()])
    try:
        output = run_onenth(node, "verify", "--connect").stdout
    finally:
        node.run(["iptables-nft", "-D", *rule.split()])

    assert output.splitlines()[0] == f"connections to {NODE_PORT} may fail"


@pytest.mark.parametrize(
    ("hook", "rules"),
    [
        ("input priority 0", "tcp dport 22 drop"),
        ("prerouting priority -110", "tcp dport 30081 drop"),
        ("prerouting priority -110", "ip saddr 192.168.0.0/24 accept; tcp dport 30080 drop"),
        ("forward priority 0", "jump cali-tw-1; }; chain cali-tw-1 { drop"),
    ],
    ids=["other port", "unused node port", "source restriction", "network policy"],
)
def test_a_rule_that_may_be_intended_is_not_a_finding(
    node: Namespace, hook: str, rules: str
) -> None:
    assert verify_with(node, hook, rules)["findings"] == []


def test_source_ranges_and_network_policies_that_stop_every_probe_are_ok(node: Namespace) -> None:
    assert verify_with(node, "forward priority 0", "jump cali-tw-1; }; chain cali-tw-1 { drop")[
        "ok"
    ]


def test_the_policy_of_a_table_that_another_process_owns_is_named(node: Namespace) -> None:
    """firewalld 2.2 and later sets the ``owner`` flag on its table."""
    chain = "chain c { type filter hook forward priority 0; policy drop; }"
    with node.popen(["nft", "-i"], stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as owner:
        print(f"table inet owned {{ flags owner; {chain}; }}", file=owner.stdin, flush=True)
        until(lambda: "owned" in node.run(["nft", "list", "tables"]).stdout)
        (finding,) = verify(node)["findings"]

    assert finding["text"].endswith("dropped by the policy of inet owned c")
