"""Test ``onenth explain`` on a node. test_probes.py covers the faults that probes find."""

import json
import re
import socket
import sys
from collections.abc import Iterator

import pytest

from agent.diagnostics.testbed.testbed import CLIENT_IPS, PORT, Testbed
from tests.support import objects
from tests.support.netns.node_with_rules import VIPS, Node


@pytest.fixture(name="node")
def _node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    """A node with rules for the Service ``web``, whose three pods aren't listening yet."""
    with Testbed(pods=3) as testbed:
        yield Node(testbed, "nft", tmp_path_factory.mktemp("node"))


WEB = f"{VIPS[0]}:80"


def load_service(node: Node, *endpoints: str, protocol: str = "TCP", **spec) -> None:
    """Replace the IPv4 rules with those for a Service at ``WEB`` that has these endpoint IPs."""
    items = [
        objects.service("web", VIPS[0], ports=[objects.port(protocol=protocol)], **spec),
        objects.endpoint_slice("web", *endpoints, ports=[objects.port(PORT, protocol=protocol)]),
    ]
    (node.manifests / "all.json").write_text(json.dumps({"kind": "List", "items": items}), "utf-8")
    node.hold("IPv4")


def test_the_cascade_is_shown_with_the_share_of_each_endpoint(node: Node) -> None:
    lines = node.onenth("explain", WEB).stdout.splitlines()

    assert [line.split()[-3][:4] for line in lines if "--probability" in line] == ["0.33", "0.50"]
    assert lines[-5:-2] == [f"     1/3  10.64.0.{number}:8080" for number in (11, 12, 13)]


def test_shares_of_a_sticky_service_are_said_to_be_for_new_clients(node):
    load_service(node, "10.64.0.11", "10.64.0.12", sessionAffinity="ClientIP")

    assert "these shares are for new clients" in node.onenth("explain", WEB).stdout


def test_read_only_commands_change_nothing(node: Node) -> None:
    before = node.state(), node.namespace.run(["nft", "list tables"]).stdout

    node.onenth("explain", "default/web", "--from", "outside")
    node.onenth("top", "--once", "--interval", "0.1")

    assert (node.state(), node.namespace.run(["nft", "list tables"]).stdout) == before


@pytest.mark.parametrize(
    ("arguments", "families"),
    [
        ("svc/web", ["IPv4", "IPv6"]),
        ("web.default.svc:http", ["IPv4", "IPv6"]),
        ("default/web:80", ["IPv4", "IPv6"]),
        ("30080", ["IPv4", "IPv6"]),
        ("192.168.0.2:30080", ["IPv4"]),
        (VIPS[1], ["IPv6"]),
        ("web --from=2001:db8::1", ["IPv6"]),
    ],
)
def test_a_target_is_a_name_an_address_or_a_node_port(
    node: Node, arguments: str, families: list[str]
) -> None:
    ports = json.loads(node.onenth("explain", *arguments.split(), "-ojson").stdout)["ports"]

    assert [(port["family"], port["destinations"][0]["service"]) for port in ports] == [
        (family, "default/web:http") for family in families
    ]


@pytest.mark.parametrize("target", ["default/wep", "default/web:81", "shop/web:http"])
def test_an_unknown_target_fails_with_a_suggestion(node: Node, target: str) -> None:
    error = node.onenth("explain", target, status=1).stderr

    assert f"no rules found for {target}. 'kubectl onenth explain'" in " ".join(error.split())


def test_a_service_without_endpoints_fails(node: Node) -> None:
    load_service(node)

    assert "no endpoints, so they are rejected" in node.onenth("explain", WEB, status=1).stdout


def test_a_flushed_chain_is_not_taken_for_a_service_without_endpoints(node: Node) -> None:
    chain = re.search(r"KUBE-SVC-\w+", node.onenth("explain", WEB).stdout)[0]
    node.namespace.run(["iptables-nft", "-t", "nat", "-F", chain])

    assert "the rules are incomplete" in node.onenth("explain", WEB, status=1).stdout


def test_the_result_starts_with_the_endpoints_at_which_nothing_listens(node: Node) -> None:
    load_service(node, "10.64.0.11")

    output = " ".join(node.onenth("explain", WEB, "--connect", status=1).stdout.split())

    assert output.startswith(f"{WEB}: connections to 10.64.0.11:8080/tcp fail even from their own")


def test_targets_are_completed_from_the_rules(node: Node) -> None:
    variables = "_ONENTH_COMPLETE=bash_complete", "COMP_WORDS=onenth explain def", "COMP_CWORD=2"

    result = node.namespace.run(["env", *variables, sys.executable, "-m", "agent"])

    assert result.stdout == "plain,default/web:http\n"


def test_connect_reports_a_result_for_each_endpoint(node: Node) -> None:
    """10.64.0.11 listens, .12 has no server, .13 drops all packets, and .99 has no route."""
    load_service(node, *(f"10.64.0.{number}" for number in (11, 12, 13, 99)))
    node.testbed.serve(node.testbed.pods[:1])
    node.testbed.pods[2].namespace.run(["iptables-nft", "-A", "INPUT", "-j", "DROP"])
    node.namespace.run(["ip", "route", "add", "unreachable", "10.64.0.99"])

    output = node.onenth("explain", WEB, "--connect", status=1).stdout

    from_node = output.partition("from the node:\n")[2].splitlines()
    assert {
        "  to 10.64.0.11:8080: accepted",
        "  to 10.64.0.12:8080: refused",
        "  to 10.64.0.13:8080: sent out on cbr0, but no reply came",
        "  to 10.64.0.99:8080: lost, because there is no route to 10.64.0.99",
    } <= set(from_node), output


def test_a_reject_rule_for_one_endpoint_is_named(node: Node) -> None:
    """A REJECT rule causes "connection refused", just as a closed port does."""
    node.testbed.serve()
    node.namespace.run(["iptables-nft", "-I", "OUTPUT", "-d", "10.64.0.12", "-j", "REJECT"])

    output = node.onenth("explain", WEB, "--connect", status=1).stdout

    assert "to 10.64.0.12:8080: rejected by filter OUTPUT rule 1\n" in output


def test_a_reject_rule_is_named_even_if_the_rules_pick_another_endpoint(node: Node) -> None:
    """A DNAT rule stands in for chance, which makes the address's own probe miss the endpoint."""
    node.testbed.serve()
    node.namespace.run(["iptables-nft", "-I", "OUTPUT", "-d", "10.64.0.12", "-j", "REJECT"])
    miss = f"-t nat -I OUTPUT -d {VIPS[0]} -p tcp -j DNAT --to-destination 10.64.0.11:8080"
    node.namespace.run(["iptables-nft", *miss.split()])

    output = node.onenth("explain", WEB, "--connect", status=1).stdout

    assert "to 10.64.0.12:8080: rejected by filter OUTPUT rule 1\n" in output


def test_successful_result_says_what_was_not_checked(node: Node) -> None:
    node.testbed.serve()

    rules_only = node.onenth("explain", "web").stdout.splitlines()
    connected = node.onenth("explain", "web", "--connect").stdout.splitlines()

    assert rules_only[-1].startswith("Nothing was sent. Add --connect")
    assert connected[-1].startswith("Not checked: DNS, rules inside pods")


def test_connect_opens_one_connection_per_endpoint_and_sends_no_data(node: Node) -> None:
    """All 30 endpoints are routed to one socket, so that the test can count the connections."""
    pod = node.testbed.pods[0].namespace
    pod.run(["ip", "route", "add", "local", "10.65.0.0/24", "dev", "lo"])
    node.namespace.run(["ip", "route", "add", "10.65.0.0/24", "dev", "cbr0"])
    load_service(node, *(f"10.65.0.{number}" for number in range(1, 31)))

    with pod.call(socket.create_server, ("", PORT)) as server:
        output = node.onenth("explain", WEB, "--connect").stdout
        server.settimeout(0)
        for _ in range(30):
            with server.accept()[0] as connection:
                assert connection.recv(1) == b""
        with pytest.raises(BlockingIOError):
            server.accept()

    assert "Only 10 of 30 endpoints were probed." in output


def test_udp_port_without_a_reply_counts_as_open_only_if_a_closed_port_refuses(node: Node) -> None:
    """No reply from a UDP port can mean either that it is open or that packets are dropped.

    To tell these apart, ``--connect`` also sends to a closed port, which a reachable pod refuses.

    The first pod listens but never replies, the second has no server, and the third drops all
    packets.
    """
    first, _, third = (pod.namespace for pod in node.testbed.pods)
    third.run(["iptables-nft", "-A", "INPUT", "-j", "DROP"])
    load_service(node, *(pod.ips[0] for pod in node.testbed.pods), protocol="UDP")

    with first.call(socket.socket, type=socket.SOCK_DGRAM) as server:
        server.bind(("10.64.0.11", PORT))
        output = node.onenth("explain", "--connect", "-ojson", WEB, status=1).stdout

    connections = json.loads(output)["traffic"]["connections"]
    results = [each["result"] for each in sorted(connections, key=lambda each: each["target"])]
    assert results == ["accepted", "refused", "no answer"]


@pytest.mark.parametrize(("options", "status"), [(["--from=node"], 1), ([], 2)])
def test_unresponsive_remote_endpoint_is_a_problem_only_if_the_client_is_the_node(
    node: Node, options: list[str], status: int
) -> None:
    """A NetworkPolicy may block the node but allow pods, so a timeout proves nothing about pods."""
    node.testbed.client.run(["iptables-nft", "-t", "raw", "-A", "PREROUTING", "-j", "DROP"])
    for pod in node.testbed.pods:
        node.namespace.run(["ip", "route", "replace", pod.ips[0], "via", CLIENT_IPS[0]])

    result = node.onenth("explain", WEB, "--connect", *options, status=status)

    assert ("a NetworkPolicy may deny" in " ".join(result.stdout.split())) == (status == 2)
