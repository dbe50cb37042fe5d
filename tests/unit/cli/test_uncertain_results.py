"""Tests for how ``onenth explain`` and ``onenth verify`` handle incomplete information.

An iptables-save dump doesn't reveal a pod's interface, the contents of IP sets or the proxy's
settings. The commands must say what their result depends on and what they couldn't check.

``VALID_DUMP`` holds correct rules for sample Services. One of them, shop/web, has three endpoints
and is served on 10.96.0.1:80 and node port 30080.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

import pytest

from agent.diagnostics.iptables.evaluator import base_chains
from agent.diagnostics.iptables.tables import read_tables
from agent.diagnostics.trace.packet import Host, Packet
from agent.diagnostics.trace.result import PathEnd
from agent.diagnostics.trace.tracer import trace
from agent.state.model import Family
from tests.support.commands import VALID_DUMP, agent_flags, manifests, onenth
from tests.support.fakes.calico import with_calico

if TYPE_CHECKING:
    from pathlib import Path


def run(dump: str, *argv: str) -> tuple[int, str]:
    """Run an onenth command on a dump. Return its exit code, and its output as one line."""
    result = onenth(*argv, "--from-file", "-", stdin=dump)
    return result.exit_code, " ".join(result.output.split())


def with_forward_rule(rule: str) -> str:
    """Return ``VALID_DUMP`` with ``rule`` inserted at the top of the FORWARD chain."""
    return VALID_DUMP.replace("\n-A FORWARD ", f"\n-A FORWARD {rule}\n-A FORWARD ", 1)


def test_explain_says_that_calico_rules_depend_on_the_incoming_interface() -> None:
    _, text = run(with_calico(VALID_DUMP, pods=2), "explain", "shop/web")

    assert "Each new connection depends on the incoming interface" in text
    assert "it passes to 10.64.0.1:8080, source IP preserved, for example if -" in text


def test_tracing_an_unknown_interface_is_linear_in_the_number_of_pods() -> None:
    """Simulating a packet that could come from any pod's interface must stay cheap.

    ``trace`` raises if it needs more than ``budget`` rule evaluations. The budget allows each of
    the 100 pods' 1,400 Calico rules to be evaluated nine times: once for each combination of three
    DNAT endpoints and three packet mark values.
    """
    chains = base_chains(read_tables(with_calico(VALID_DUMP, pods=100)))
    packet = Packet(Family.V4, "tcp", "10.64.0.200", "10.96.0.1", 80, interface=None)

    result = trace(chains, packet, Host(), budget=12_600)

    assert {outcome.end for outcome in result.outcomes} == {PathEnd.PASSED, PathEnd.DROPPED}


@pytest.mark.parametrize(
    ("rule", "result", "code"),
    [
        ("-j LOG", "passes", 0),
        ("-m set --match-set trusted src -j ACCEPT", "passes", 0),
        ("-d 10.64.0.2/32 -j DROP", "partly", 1),
        ("-m set --match-set banned src -j DROP", "depends", 0),
        ("-j NFQUEUE --queue-num 1", "depends", 0),
        ("-j DROP", "fails", 1),
    ],
)
def test_explain_exits_with_1_only_if_connections_are_known_to_fail(
    rule: str, result: str, code: int
) -> None:
    actual_code, text = run(with_forward_rule(rule), "explain", "shop/web", "-ojson")

    assert (json.loads(text)[0]["result"], actual_code) == (result, code)


@pytest.mark.parametrize(
    ("pattern", "matches"), [("ca+", True), ("cali+", True), ("cali1", None), ("eth0", False)]
)
def test_an_unknown_interface_is_matched_by_its_known_prefix(
    pattern: str, *, matches: bool | None
) -> None:
    """All that is known about the packet's interface is that its name starts with ``cali``.

    In iptables patterns, ``+`` is a wildcard. None means that the pattern may or may not match.
    """
    packet = Packet(Family.V4, "tcp", "", "", 80, interface=None, interface_prefix="cali")

    assert packet.matches_unknown_interface(pattern) is matches


def test_explain_names_the_setting_needed_for_localhost_node_ports() -> None:
    dump = VALID_DUMP.replace(
        "-m addrtype --dst-type LOCAL -j KUBE-NODEPORTS", "-d 192.0.2.10/32 -j KUBE-NODEPORTS"
    )

    code, text = run(dump, "explain", "127.0.0.1:30080")

    assert code == 1
    assert "are not served on 127.0.0.1: this requires iptables.localhostNodePorts" in text
    assert "route_localnet=1" in text


@pytest.mark.parametrize("target", ["shop/web", "30080"])
def test_explain_fails_for_stale_rules(tmp_path: Path, target: str) -> None:
    """After the dump was taken, shop/web was re-created with a new cluster IP and no node port."""
    ports = [{"name": "http", "port": 80}]
    directory = manifests(tmp_path, type="ClusterIP", clusterIP="10.96.0.77", ports=ports)

    code, text = run(VALID_DUMP, "explain", target, *agent_flags(directory))

    assert "no Service has this address and port, but the rules remain" in text
    assert code == 1


def test_explain_fails_for_a_service_whose_node_port_is_blocked() -> None:
    """The output lists the blocked node port in addition to the cluster IP, which still works."""
    raw = "*raw\n:PREROUTING ACCEPT [0:0]\n-A PREROUTING -p tcp --dport 30080 -j DROP\nCOMMIT\n"

    code, text = run(raw + VALID_DUMP, "explain", "shop/web", "-ojson")

    results = [(each["destination"]["port"], each["result"]) for each in json.loads(text)]
    assert (results, code) == ([(80, "passes"), (30080, "fails")], 1)


def test_rules_after_an_nfqueue_target_are_still_traced() -> None:
    """NFQUEUE hands the packet to a userspace program, whose verdict ``explain`` can't predict.

    If a later rule drops the packet anyway, the connection is still known to fail.
    """
    queue = "*raw\n:PREROUTING ACCEPT [0:0]\n-A PREROUTING -j NFQUEUE\nCOMMIT\n"

    code, text = run(queue + with_forward_rule("-j DROP"), "explain", "shop/web")

    assert "Another program may drop connections: raw PREROUTING rule 1 queues them" in text
    assert code == 1
