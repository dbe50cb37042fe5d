"""Tests IPs and CIDRs that iptables, nft or libc format differently than onenth does.

For example, they print ``::102:304`` as ``::1.2.3.4``, and nft can merge adjacent CIDRs. When
onenth reads the rules back, it must not mistake this for *drift* (a change by another program).
"""

import json
from typing import Any

import pytest

from tests.support.commands import onenth
from tests.support.netns.running import NFTABLES, Host, flows, iptables
from tests.support.objects import endpoint, endpoint_slice, node, port, service
from tests.support.wait import until

pytestmark = pytest.mark.parametrize("backend", ["legacy", NFTABLES])

#: iptables and nft print these IPs as ::1.2.3.4, ::5.6.7.8, ::5.6.7.9 and ::9.9.9.9.
CLUSTER_IP = "::102:304"
PODS = ("::506:708", "::506:709")
NODE_IP = "::909:909"
TREE_DISPATCH = ("--dispatch", "tree")
#: Unusual values of ``loadBalancerSourceRanges``, keyed by the name of the Service to create.
SOURCE_RANGES = {
    "host-bits": ["10.1.2.3/8", "2001:DB8:0::0001/32"],
    "hosts": ["10.0.0.1/32", "010.0.0.003/32", "fd00::1/128", "::1.2.3.4/128"],
    "adjacent": ["10.0.1.0/24", "10.0.2.0/24", "::1.2.1.0/120", "::1.2.2.0/120"],
    "adjacent-hosts": ["10.0.0.1/32", "10.0.0.2/32", "9.0.0.0/8", "::1/128", "::2/128"],
    "overlapping": ["10.0.0.0/8", "10.1.0.0/16", "10.0.0.0/8", "::1.2.0.0/112", "::1.2.3.0/120"],
    "halves": ["0.0.0.0/1", "128.0.0.0/1", "::/1", "8000::/1"],
    "zeros": ["0.0.0.0/32", "0.0.0.0/8", "::/128", "::/96"],
    "ends": ["255.255.255.255/32", "0.0.0.0/2", "64.0.0.0/3", "ffff::/16", "::/2", "4000::/3"],
    "everyone": ["0.0.0.0/0", "::/0"],
    "mapped": ["::ffff:10.0.0.0/104", "::fffe:0:0/95", "::fffd:0:0/96"],
}


def put_objects(host: Host) -> None:
    """Create the Node and Services with unusual addresses, and add the node's IP and routes."""
    host.namespace.run(["ip", "address", "add", NODE_IP, "dev", "lo"])
    for route in ("10.64.0.0/16", "::/96", "fd00::/16"):
        host.namespace.run(["ip", "route", "add", route, "dev", "lo"])
    host.api.put(
        node("192.0.2.10", NODE_IP),
        service(
            "web",
            "::1.2.3.4",
            type="NodePort",
            ports=[port(node_port=30080)],
            externalIPs=["::0.1.0.0", "::ffff", "2001:DB8:0:0:1:0:0:01", "1:0:2:3:4:5:6:7"],
        ),
        endpoint_slice("web", *map(endpoint, PODS)),
        service("sticky", "::102:305", sessionAffinity="ClientIP"),
        endpoint_slice("sticky", *map(endpoint, PODS)),
        # With this many Services, ``--dispatch tree`` splits KUBE-SERVICES into subchains by
        # destination, which adds rules that match CIDRs such as ::1.2.4.0/124.
        *(service(f"empty-{number}", f"::102:4{number:02x}") for number in range(40)),
    )
    for number, (name, ranges) in enumerate(SOURCE_RANGES.items(), 1):
        host.api.put(
            service(
                name,
                f"10.96.1.{number}",
                f"fd00:96::{number}",
                type="LoadBalancer",
                ingress=[f"::ffff:198.51.100.{number}", f"::198.51.100.{number}"],
                loadBalancerSourceRanges=ranges,
            ),
            endpoint_slice(name, "10.64.0.1"),
            endpoint_slice(name, PODS[0], suffix="2"),
        )


def onenth_json(host: Host, *arguments: str) -> Any:
    """Run an onenth command on the node and return its parsed JSON output."""
    result = host.namespace.call(lambda: onenth(*arguments, "-ojson"))
    assert result.stdout, result.stderr
    return json.loads(result.stdout)


def failover_table(host: Host, family: str) -> str:
    """Return nft's listing of the ``onenth-failover`` table, or "" if it doesn't exist.

    ``family`` is "ip" or "ip6". The agent uses this table to retry failed connection attempts.
    """
    return host.namespace.run(["nft", f"list table {family} onenth-failover"], check=False).stdout


def add_flow(host: Host, pod: str, client_port: int) -> None:
    """Add a conntrack entry for a UDP flow to the cluster IP that was DNATed to the IP ``pod``."""
    entry = (
        f"-I -t 3000 -u SEEN_REPLY -p udp -s fd00::1 -d {CLUSTER_IP} --sport {client_port}"
        f" --dport 53 --reply-src {pod} --reply-dst fd00::1 --reply-port-src 8080"
        f" --reply-port-dst {client_port}"
    )
    host.namespace.run(["conntrack", *entry.split()])


def test_audits_find_no_drift(host: Host, backend: str) -> None:
    """The agent's periodic drift checks (audits) must accept the unusual IPv6 addresses.

    A false positive would show up as a warning or a recreated IPv6 table. To be sure that audits
    have run, the test causes real drift in IPv4: it empties the ``node-ips`` set in the agent's
    ``onenth-failover`` table, and waits for the repair.
    """
    put_objects(host)
    agent = host.agent("--iptables-sync-period", "200ms", *TREE_DISPATCH, backend=backend).start()

    def handles() -> list[str]:
        tables = json.loads(host.namespace.run(["nft", "-j", "list tables"]).stdout)["nftables"]
        return [t["table"]["handle"] for t in tables[1:] if t["table"]["family"] == "ip6"]

    until(lambda: "192.0.2.10" in failover_table(host, "ip") and failover_table(host, "ip6"))
    before = handles()
    # The first IPv4 repair may come before IPv6 has been audited, so wait for a second repair.
    for _ in range(2):
        host.namespace.run(["nft", "flush set ip onenth-failover node-ips"])
        until(lambda: "192.0.2.10" in failover_table(host, "ip"))

    assert handles() == before
    warnings = [line for line in agent.logs() if line["level"] != "info"]
    assert [line for line in warnings if line.get("family") == "IPv6"] == []
    assert [line for line in warnings if "drift" in line["event"]] == []


def test_commands_find_no_drift_and_print_normalized_addresses(host: Host, backend: str) -> None:
    put_objects(host)
    host.agent(*TREE_DISPATCH, backend=backend).start()
    until(lambda: "::1.2.3.4" in failover_table(host, "ip6"))
    if backend != NFTABLES:
        assert "::1.2.4.0/124" in iptables(host.namespace, backend, "save", family="IPv6")

    findings = onenth_json(host, "verify")["findings"]
    assert [each for each in findings if each["kind"].startswith(("drift", "not-audited"))] == []
    for target in ("default/web", "[::1.2.3.4]:80", f"[{NODE_IP}]:30080"):
        (rules,) = onenth_json(host, "explain", target)["ports"]
        assert list(rules["destinations"][0]["endpoints"]) == [f"[{pod}]:8080" for pod in PODS]
    rows = onenth_json(host, "top", "-6", "--once", "--interval=0")["rows"]
    shown = {each["endpoint"] for row in rows for each in row["endpoints"]}
    assert shown == {f"[{pod}]:8080" for pod in PODS}


def test_udp_flows_are_deleted_along_with_their_endpoint_or_service(
    host: Host, backend: str
) -> None:
    """Conntrack cleanup recognizes an IP regardless of its notation."""
    ports = [port(8080, protocol="UDP")]
    host.api.put(
        service("dns", CLUSTER_IP, ports=[port(53, protocol="UDP")]),
        endpoint_slice("dns", *PODS, ports=ports),
    )
    agent = host.agent(backend=backend).start()
    for client_port, pod in enumerate(PODS, 5000):
        add_flow(host, pod, client_port)

    def remaining() -> str:
        return str(flows(host.namespace, "-p", "udp", family="ipv6"))

    host.api.put(endpoint_slice("dns", PODS[1], ports=ports))
    until(lambda: "sport=5000" not in remaining(), what=agent.recent_log)
    assert "sport=5001" in remaining()

    host.api.delete("Service", "dns")
    until(lambda: "sport=5001" not in remaining(), what=agent.recent_log)
