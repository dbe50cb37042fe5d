"""Test node-specific behavior: node port IPs, loopback protection, sysctls and old proxy rules.

Node ports on 127.0.0.1 need the route_localnet sysctl, which also exposes loopback services to
neighboring hosts (CVE-2020-8558). The agent adds a firewall rule to block those hosts.
"""

import dataclasses
import json
from pathlib import Path

import pytest

from agent.diagnostics.testbed.testbed import CLIENT_IPS, NODE_IPS, Testbed
from agent.migration.cleanup import clean
from tests.extended.kernel.proxy.loopback import route_client_loopback_to_node
from tests.long.faults.tools import Tools
from tests.support import objects
from tests.support.netns.connections import DialTarget, dial
from tests.support.netns.other_programs import restore
from tests.support.netns.running import (
    BACKENDS,
    HOST_IPS,
    LOCALHOST_NODE_PORTS,
    NFTABLES,
    Host,
    RunningAgent,
    serve_api,
)
from tests.support.objects import endpoint, endpoint_slice, port, service
from tests.support.wait import until

CLUSTER_IP, POD_IP, NODE_PORT = "10.96.0.1", "10.0.0.1", 30001
ROUTE_LOCALNET = "/proc/sys/net/ipv4/conf/all/route_localnet"


def put_node_port_service(host: Host) -> None:
    """Add a dual-stack NodePort Service with one endpoint per IP family to the fake API server."""
    ips = [CLUSTER_IP, "fd00:96::1"]
    host.api.put(
        service("a", *ips, type="NodePort", ports=[port(node_port=NODE_PORT)]),
        endpoint_slice("a", endpoint(POD_IP), suffix="4"),
        endpoint_slice("a", endpoint("fd00::1"), suffix="6"),
    )


def test_agent_is_unhealthy_if_the_primary_ip_family_is_unavailable(
    host: Host, tmp_path: Path
) -> None:
    """iptables fails as if the kernel had no IPv4 support, while ip6tables works.

    The agent still syncs IPv6, but /readyz, /healthz, /statusz and the log report the IPv4 failure.
    """
    put_node_port_service(host)
    tools = Tools(tmp_path / "tools")
    agent = host.agent(prefix=tools.prefix)
    with tools.doing(
        'case "$1" in iptables*) [ "$2" = --version ] ||'
        ' { echo "$1: Address family not supported by protocol" >&2; exit 3; };; esac\n'
    ):
        agent.launch().wait_logged("synced", family="IPv6")
        until(lambda: json.loads(agent.get("/readyz").body)["synced"]["IPv6"])  # it is logged first
        ready, healthy = agent.get("/readyz"), agent.get("/healthz")
        status = json.loads(agent.get("/statusz", 10249).body)

    assert (ready.status, json.loads(ready.body)["synced"]) == (503, {"IPv4": False, "IPv6": True})
    assert (healthy.status, json.loads(healthy.body)["unserved"]) == (503, "IPv4")
    assert status["summary"].startswith("IPv4 Services do not work")
    assert agent.logged("Node's primary IP family is unavailable", family="IPv4", level="error")


def node_port_rules(agent: RunningAgent, family: str = "IPv4") -> list[str]:
    """Return the KUBE-SERVICES rules that jump to KUBE-NODEPORTS, with their comments removed."""
    rules = agent.tables(family)["nat"]["KUBE-SERVICES"]
    return [
        " ".join(word for word in rule.split('"')[::2]).replace("-m comment --comment ", "").strip()
        for rule in rules
        if rule.endswith("-j KUBE-NODEPORTS")
    ]


@pytest.mark.parametrize("backend", BACKENDS)
def test_node_ports_track_interface_addresses(host: Host, backend: str) -> None:
    """Node ports are served on the local IPs in ``--nodeport-addresses``, as those come and go.

    An IPv4 CIDR by itself closes IPv6.
    """
    put_node_port_service(host)
    host.namespace.run(["ip", "address", "add", "198.51.100.1/24", "dev", "lo"])
    flags = ("--nodeport-addresses", "192.0.2.0/24", "--iptables-sync-period", "1s")
    agent = host.agent(*flags, backend=backend).start()

    def destinations() -> list[str]:
        return [rule.split()[1] for rule in node_port_rules(agent)]

    at_start = destinations()
    other_family = node_port_rules(agent, "IPv6")
    host.namespace.run(["ip", "address", "add", "192.0.2.77/24", "dev", "lo"])
    until(
        lambda: sorted(destinations()) == ["192.0.2.10/32", "192.0.2.77/32"], what=agent.recent_log
    )
    host.namespace.run(["ip", "address", "del", "192.0.2.10/32", "dev", "lo"])
    until(lambda: destinations() == ["192.0.2.77/32"], what=agent.recent_log)

    assert at_start == ["192.0.2.10/32"]
    assert other_family == []


def test_primary_node_port_addresses_track_the_node_object(host: Host) -> None:
    """``--nodeport-addresses=primary`` selects only the Node's current IPs, and never loopback."""
    put_node_port_service(host)
    host.namespace.run(["ip", "address", "add", "192.0.2.77/24", "dev", "lo"])
    agent = host.agent("--nodeport-addresses", "primary").start()
    at_start = node_port_rules(agent), node_port_rules(agent, "IPv6")
    host.api.put(objects.node("192.0.2.77", HOST_IPS[1]))
    until(lambda: "192.0.2.77/32" in str(node_port_rules(agent)), what=agent.recent_log)

    assert [[rule.split()[1] for rule in rules] for rules in at_start] == [
        ["192.0.2.10/32"],
        ["2001:db8::10/128"],
    ]
    assert len(node_port_rules(agent)) == 1


def test_deleted_node_is_reported_and_rules_keep_its_addresses(host: Host) -> None:
    """The rules keep the Node's last known IPs and pod CIDR until the Node is recreated.

    In the meantime, /healthz fails and /statusz lists the Node as an invalid object.
    """
    put_node_port_service(host)
    host.api.put(objects.node(*HOST_IPS, podCIDR="10.0.0.0/24"))
    flags = ("--nodeport-addresses", "primary", "--detect-local-mode", "NodeCIDR")
    agent = host.agent(*flags).start()
    before = agent.tables()
    host.api.delete("Node", objects.NODE, "")
    until(lambda: agent.get("/healthz").status == 503, what=agent.recent_log)
    invalid = until(
        lambda: json.loads(agent.get("/statusz?format=json", 10249).body)["invalidObjects"]
    )
    during = agent.tables()
    host.api.put(objects.node("192.0.2.77", HOST_IPS[1], podCIDR="10.0.9.0/24"))
    until(lambda: agent.get("/healthz").status == 200, what=agent.recent_log)
    until(lambda: "! -s 10.0.9.0/24" in str(agent.tables()["nat"]), what=agent.recent_log)

    assert "! -s 10.0.0.0/24" in str(before["nat"])
    assert before == during
    assert [(entry["kind"], entry["object"]) for entry in invalid] == [("Node", objects.NODE)]


@pytest.mark.parametrize(
    ("flags", "needed"),
    [
        ((), False),
        ((LOCALHOST_NODE_PORTS,), True),
        (("--nodeport-addresses", "primary,localhost"), True),
        ((LOCALHOST_NODE_PORTS, "--nodeport-addresses", "192.0.2.0/24"), False),
    ],
)
def test_route_localnet_is_set_only_for_localhost_node_ports(
    host: Host, flags: tuple[str, ...], *, needed: bool
) -> None:
    """The loopback firewall rule is added together with the sysctl, and only for IPv4."""
    put_node_port_service(host)
    agent = host.agent(*flags).start()
    firewall = agent.tables()["filter"].get("KUBE-FIREWALL")
    jumps = [
        chain
        for chain in ("INPUT", "OUTPUT")
        if "-j KUBE-FIREWALL" in str(agent.tables()["filter"][chain])
    ]

    assert host.namespace.run(["cat", ROUTE_LOCALNET]).stdout.strip() == str(int(needed))
    assert (firewall is not None) is needed
    assert jumps == (["INPUT", "OUTPUT"] if needed else [])
    assert "KUBE-FIREWALL" not in str(agent.tables("IPv6"))
    if firewall is not None:
        (rule,) = firewall
        assert "! -s 127.0.0.0/8" in rule
        assert " -d 127.0.0.0/8" in rule
        assert "! --ctstate RELATED,ESTABLISHED,DNAT" in rule
        assert rule.endswith("-j DROP")


def test_loopback_firewall_rule_stays_while_route_localnet_is_set(host: Host) -> None:
    """Turning off localhost node ports reverts neither the sysctl nor the firewall rule.

    Other programs may have come to rely on the sysctl, so the agent leaves it on. The rule must
    then stay as well, to keep neighbors from reaching loopback services.
    """
    put_node_port_service(host)
    agent = host.agent(LOCALHOST_NODE_PORTS).start()
    guarded = agent.tables()["filter"]
    agent.stop()
    agent = host.agent().start()
    after = agent.tables()

    assert "! -d 127.0.0.0/8" in after["nat"]["KUBE-SERVICES"][-1]
    assert host.namespace.run(["cat", ROUTE_LOCALNET]).stdout.strip() == "1"
    for chain in ("KUBE-FIREWALL", "INPUT", "OUTPUT"):
        assert after["filter"][chain] == guarded[chain]


@pytest.mark.parametrize("backend", BACKENDS)
def test_neighbors_cannot_reach_loopback_services(tmp_path: Path, backend: str) -> None:
    """The firewall rule drops a neighbor's packets to 127.0.0.1, which route_localnet lets in.

    As a control, the same packets must get a reply before the agent starts.
    """
    with Testbed(pods=1) as testbed, serve_api(testbed.node) as api:
        testbed.serve()
        api.put(
            objects.node(*NODE_IPS),
            service("a", CLUSTER_IP, type="NodePort", ports=[port(node_port=NODE_PORT)]),
            endpoint_slice("a", endpoint(testbed.pods[0].ips[0])),
        )
        server = testbed.start(
            testbed.node, ["python3", "-m", "http.server", "--bind", "127.0.0.1", "9999"],
            stdout=-3, stderr=-3,
        )  # fmt: skip
        route_client_loopback_to_node(testbed)
        testbed.node.write_sysctl("net/ipv4/conf/all/route_localnet", 1)
        attack = {"loopback": DialTarget("127.0.0.1", 9999, source=CLIENT_IPS[0])}
        until(lambda: dial(testbed.client, attack)["loopback"] != "refused")
        before = dial(testbed.client, attack)["loopback"]
        agent = RunningAgent(
            testbed.node, tmp_path, api, LOCALHOST_NODE_PORTS, backend=backend
        ).start()
        guarded = dataclasses.replace(attack["loopback"], may_be_dropped=True)
        after = dial(testbed.client, {"loopback": guarded})["loopback"]
        own = dial(testbed.node, {"own": DialTarget("127.0.0.1", NODE_PORT)})["own"]
        agent.stop()
        server.kill()

    assert before.startswith(("<!DOCTYPE", "HTTP", "reset"))  # any reply will do
    assert after == "dropped"
    assert own == "pod-1 10.64.0.1"


@pytest.mark.parametrize("backend", ["legacy", NFTABLES])
def test_loopback_is_protected_if_another_program_turned_route_localnet_on(
    tmp_path: Path, backend: str
) -> None:
    """Another program sets route_localnet and adds its own rule that DNATs to 127.0.0.1.

    A neighbor's packets must be accepted if that rule DNATs them, but dropped if they are sent to
    127.0.0.1 directly. ``onenth cleanup`` must not change either result.
    """
    attack = {
        "direct": DialTarget("127.0.0.1", 9999, source=CLIENT_IPS[0], may_be_dropped=True),
        "translated": DialTarget(NODE_IPS[0], 9999),
    }
    translation = (
        "add table ip other; add chain ip other in { type nat hook prerouting priority -100; };"
        f" add rule ip other in ip daddr {NODE_IPS[0]} dnat to 127.0.0.1"
    )
    with Testbed(pods=1) as testbed, serve_api(testbed.node) as api:
        api.put(objects.node(*NODE_IPS))
        route_client_loopback_to_node(testbed)
        testbed.node.run(["nft", translation])
        testbed.node.write_sysctl("net/ipv4/conf/all/route_localnet", 1)
        RunningAgent(testbed.node, tmp_path, api, backend=backend).start().stop()
        before = dial(testbed.client, attack)
        testbed.node.call(clean, None, dry_run=False)
        after = dial(testbed.client, attack)

    # Nothing listens on the port, so "refused" shows that the packet got through.
    assert before == after == {"direct": "dropped", "translated": "refused"}


def test_localhost_keyword_enables_loopback_node_ports_in_nftables_mode(tmp_path: Path) -> None:
    """A node port on 127.0.0.1 works from the node itself, but a neighbor's packets are dropped."""
    with Testbed(pods=1) as testbed, serve_api(testbed.node) as api:
        testbed.serve()
        api.put(
            objects.node(*NODE_IPS),
            service("a", CLUSTER_IP, type="NodePort", ports=[port(node_port=NODE_PORT)]),
            endpoint_slice("a", endpoint(testbed.pods[0].ips[0])),
        )
        route_client_loopback_to_node(testbed)
        flag = "--nodeport-addresses=primary,localhost"
        RunningAgent(testbed.node, tmp_path, api, flag, backend=NFTABLES).start().stop()
        own = dial(testbed.node, {"call": DialTarget("127.0.0.1", NODE_PORT)})
        attack = DialTarget("127.0.0.1", NODE_PORT, source=CLIENT_IPS[0], may_be_dropped=True)
        foreign = dial(testbed.client, {"call": attack})

    assert (own["call"], foreign["call"]) == ("pod-1 10.64.0.1", "dropped")


#: The nat rules of an older kube-proxy. They masquerade without clearing the mark, and include
#: a Service that no longer exists.
OLD_KUBE_PROXY_RULES = (
    ":KUBE-SERVICES - [0:0]", ":KUBE-POSTROUTING - [0:0]", ":KUBE-MARK-MASQ - [0:0]",
    ":KUBE-MARK-DROP - [0:0]", ":KUBE-SVC-AAAAAAAAAAAAAAAA - [0:0]",
    "-A KUBE-MARK-MASQ -j MARK --set-xmark 0x4000/0x4000",
    "-A KUBE-MARK-DROP -j MARK --set-xmark 0x8000/0x8000",
    "-A KUBE-POSTROUTING -m mark --mark 0x4000/0x4000 -j MASQUERADE",
    "-A KUBE-SERVICES -d 10.96.0.99/32 -p tcp -m tcp --dport 80 -j KUBE-SVC-AAAAAAAAAAAAAAAA",
    '-A POSTROUTING -m comment --comment "kubernetes postrouting rules" -j KUBE-POSTROUTING',
)  # fmt: skip


@pytest.mark.parametrize("backend", BACKENDS)
def test_first_sync_replaces_the_rules_of_an_older_kube_proxy(host: Host, backend: str) -> None:
    """The masquerade chains are rewritten rather than appended to, and the stale Service is gone.

    KUBE-MARK-DROP stays, because it belongs to the kubelet. The existing jump from POSTROUTING
    isn't duplicated.
    """
    put_node_port_service(host)
    restore(host.namespace, backend, "nat", *OLD_KUBE_PROXY_RULES)
    agent = host.agent(backend=backend).start()
    nat = agent.tables()["nat"]
    first, second, third = nat["KUBE-POSTROUTING"]

    assert first == "-m mark ! --mark 0x4000/0x4000 -j RETURN"
    assert second == "-j MARK --set-xmark 0x4000/0x0"  # XOR, which clears the mark
    assert third.endswith("-j MASQUERADE --random-fully")
    assert nat["KUBE-MARK-MASQ"] == ["-j MARK --set-xmark 0x4000/0x4000"]
    assert "KUBE-SVC-AAAAAAAAAAAAAAAA" not in nat
    assert "10.96.0.99" not in str(nat)
    assert nat["KUBE-MARK-DROP"] == ["-j MARK --set-xmark 0x8000/0x8000"]
    assert str(nat["POSTROUTING"]).count("KUBE-POSTROUTING") == 1


def test_overlap_of_ephemeral_ports_and_node_ports_is_logged_once(host: Host) -> None:
    """The ephemeral range 20000-40000 includes all 2,768 default node ports (30000-32767)."""
    put_node_port_service(host)
    host.namespace.write_sysctl("net/ipv4/ip_local_port_range", "20000 40000")
    agent = host.agent().start()
    lines = [line for line in agent.logs() if "overlaps the node port range" in line["event"]]

    assert [(line["level"], line["ports"], line["first"]) for line in lines] == [
        ("warning", 2768, 30000)
    ]


@pytest.mark.parametrize("writable", [True, False], ids=["writable", "read-only"])
def test_conntrack_timeout_is_written_or_causes_a_warning(host: Host, *, writable: bool) -> None:
    """If /proc/sys is read-only, the timeout stays at its 5-day default, but rules still sync."""
    put_node_port_service(host)
    name = "net/netfilter/nf_conntrack_tcp_timeout_established"
    read_only = "mount --bind /proc/sys /proc/sys && mount -o remount,ro,bind /proc/sys && "
    script = ["unshare", "--mount", "--propagation", "private", "sh", "-c"]
    prefix = [] if writable else [*script, read_only + 'exec "$@"', "sh"]
    agent = host.agent(
        "--conntrack-tcp-timeout-established", "7h", "--iptables-localhost-nodeports=false",
        prefix=prefix,
    ).start()  # fmt: skip
    value = host.namespace.run(["cat", f"/proc/sys/{name}"]).stdout.strip()
    refused = agent.logged("cannot change kernel setting", name=name)

    assert value == (str(7 * 3600) if writable else "432000")
    assert len(refused) == int(not writable)
    assert f"{POD_IP}:8080" in str(agent.tables()["nat"])
