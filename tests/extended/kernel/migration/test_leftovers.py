"""Test the detection and removal of leftovers from kube-proxy's nftables and ipvs modes.

Leftovers are the tables, chains, IP sets and interface that remain after kube-proxy stops. The
tests create them by hand instead of running kube-proxy.
"""

import json
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
from pyroute2 import IPRoute, IPSet

from agent.diagnostics.testbed.namespaces import Namespace
from agent.diagnostics.testbed.testbed import CLUSTER_CIDRS, NODE_IPS, Testbed
from tests.extended.kernel.migration.takeover import sets_and_interfaces
from tests.support import objects as builders
from tests.support.fakes.apiserver import FakeAPIServer
from tests.support.netns.connections import no_connection_fails
from tests.support.netns.forked import run_onenth
from tests.support.netns.other_programs import restore
from tests.support.netns.running import BACKENDS, Host, RunningAgent, iptables, serve_api
from tests.support.objects import endpoint, endpoint_slice, port, service
from tests.support.wait import until

CLUSTER_IP, NODE_PORT = "10.96.0.10", 30080
TARGETS = ((CLUSTER_IP, 80), (NODE_IPS[0], NODE_PORT))
#: Rules modeled on kube-proxy 1.36's nftables mode (see tests/parity/recorded), for one Service.
#: The placeholders are its two endpoint IPs.
KUBE_PROXY_RULESET = """
table ip kube-proxy {
    comment "rules for kube-proxy"
    map service-ips {
        type ipv4_addr . inet_proto . inet_service : verdict
        elements = { 10.96.0.10 . tcp . 80 : goto service-web }
    }
    map service-nodeports {
        type inet_proto . inet_service : verdict
        elements = { tcp . 30080 : goto external-web }
    }
    chain endpoint-1 { meta l4proto tcp dnat to %s:8080; }
    chain endpoint-2 { meta l4proto tcp dnat to %s:8080; }
    chain service-web { numgen random mod 2 vmap { 0 : goto endpoint-1, 1 : goto endpoint-2 }; }
    chain external-web { mark set mark or 0x4000; goto service-web; }
    chain services {
        ip daddr . meta l4proto . th dport vmap @service-ips
        fib daddr type local meta l4proto . th dport vmap @service-nodeports
    }
    chain nat-prerouting { type nat hook prerouting priority -100; jump services; }
    chain nat-output { type nat hook output priority -100; jump services; }
    chain nat-postrouting {
        type nat hook postrouting priority 100
        mark and 0x4000 != 0 mark set mark xor 0x4000 masquerade fully-random
    }
}
table ip6 kube-proxy { comment "rules for kube-proxy"; }
"""

#: IP sets and rules of kube-proxy's ipvs mode. The exception is KUBE-SRC-NOTOURS, which represents
#: a kube-router set and must never be removed.
IPVS_SETS = ("KUBE-CLUSTER-IP", "KUBE-IPVS-IPS", "KUBE-SRC-NOTOURS")
IPVS_FILTER = (
    ":KUBE-IPVS-FILTER - [0:0]", ":KUBE-NODE-PORT - [0:0]", ":KUBE-PROXY-FIREWALL - [0:0]",
    '-A INPUT -m comment --comment "kubernetes ipvs access filter" -j KUBE-IPVS-FILTER',
    '-A INPUT -m comment --comment "kube-proxy firewall rules" -j KUBE-PROXY-FIREWALL',
    ":KUBE-SOURCE-RANGES-FIREWALL - [0:0]", "-A KUBE-PROXY-FIREWALL -j KUBE-SOURCE-RANGES-FIREWALL",
    "-A KUBE-IPVS-FILTER -m set --match-set KUBE-CLUSTER-IP dst,dst -j RETURN",
    "-A KUBE-IPVS-FILTER -m conntrack --ctstate NEW -m set --match-set KUBE-IPVS-IPS dst -j REJECT",
)  # fmt: skip
IPVS_NAT = (
    ":KUBE-SERVICES - [0:0]", ":KUBE-LOAD-BALANCER - [0:0]", ":KUBE-MARK-MASQ - [0:0]",
    "-A KUBE-SERVICES -m set --match-set KUBE-CLUSTER-IP dst,dst -j KUBE-LOAD-BALANCER",
    "-A KUBE-LOAD-BALANCER -j KUBE-MARK-MASQ", ":KUBE-NODE-PORT - [0:0]",
    "-A KUBE-SERVICES -m addrtype --dst-type LOCAL -j KUBE-NODE-PORT",
    "-A KUBE-SERVICES -m set --match-set KUBE-CLUSTER-IP dst,dst -j ACCEPT",
)  # fmt: skip


def objects(testbed: Testbed) -> list[builders.Object]:
    """Build the Node, and a NodePort Service backed by the testbed's pods."""
    return [
        builders.node(*NODE_IPS),
        service("web", CLUSTER_IP, type="NodePort", ports=[port(node_port=NODE_PORT)]),
        endpoint_slice("web", *(endpoint(pod.ips[0]) for pod in testbed.pods)),
    ]


@pytest.fixture
def served(tmp_path: Path) -> Iterator[tuple[Testbed, RunningAgent, FakeAPIServer]]:
    """Yield a testbed, an unstarted agent, and an API server with a two-pod Service."""
    with Testbed(pods=2) as testbed, serve_api(testbed.node) as api:
        testbed.serve()
        api.put(*objects(testbed))
        flags = ("--cluster-cidr", CLUSTER_CIDRS[0], "--iptables-sync-period", "500ms")
        agent = RunningAgent(testbed.node, tmp_path, api, *flags)
        yield testbed, agent, api
        agent.close()


def add_nftables_leftovers(testbed: Testbed) -> None:
    """Load the rules of kube-proxy's nftables mode."""
    testbed.node.run(
        ["nft", "-f", "-"], stdin=KUBE_PROXY_RULESET % tuple(pod.ips[0] for pod in testbed.pods)
    )


def nft_tables(namespace: Namespace) -> list[str]:
    """Return the lines of ``nft list tables`` that name a kube-proxy table."""
    lines = namespace.run(["nft", "list", "tables"]).stdout.splitlines()
    return [line for line in lines if "kube-proxy" in line]


def test_agent_removes_nftables_tables_of_kube_proxy_under_traffic(
    served: tuple[Testbed, RunningAgent, FakeAPIServer],
) -> None:
    """The tables are gone by the time the agent is ready, and no new or open connection fails."""
    testbed, agent, _ = served
    add_nftables_leftovers(testbed)
    with no_connection_fails(testbed, *TARGETS):
        agent.start()
        left = nft_tables(testbed.node)
    removed = [
        line["leftovers"] for line in agent.logged("removed leftovers from another proxy mode")
    ]

    assert left == []
    assert removed == [["nftables table ip kube-proxy"], ["nftables table ip6 kube-proxy"]]


def test_recreated_kube_proxy_tables_are_reported_as_a_conflict(
    served: tuple[Testbed, RunningAgent, FakeAPIServer],
) -> None:
    """Tables that appear after startup suggest a running kube-proxy, so the agent keeps them.

    It reports the conflict in its log, an Event, /healthz and a metric. Once the tables are gone,
    /healthz and the metric return to normal.
    """
    testbed, agent, api = served
    agent.start()
    add_nftables_leftovers(testbed)
    logged = agent.wait_logged("another kube-proxy is running", family="IPv4")
    event = until(lambda: [e for e in api.events if e["reason"] == "ProxyConflict"])[0]
    health = agent.get("/healthz")
    metric = agent.metric("onenth_rules_contested", ip_family="IPv4")
    left = nft_tables(testbed.node)
    for family in ("ip", "ip6"):
        testbed.node.run(["nft", "delete", "table", family, "kube-proxy"])
    until(lambda: "conflict" not in agent.get("/healthz").body, what=agent.recent_log)

    assert left == ["table ip kube-proxy", "table ip6 kube-proxy"]
    assert logged["found"] == "nftables table ip kube-proxy"
    assert "nftables table ip" in event["note"]
    assert (health.status, json.loads(health.body)["status"]["IPv4"]["conflict"]) == (200, True)
    assert metric == 1
    assert agent.metric("onenth_rules_contested", ip_family="IPv4") == 0


def add_ipvs_leftovers() -> None:
    """Create ``IPVS_SETS`` and kube-ipvs0 in the calling thread's network namespace."""
    with IPSet() as sets:
        for name in IPVS_SETS:
            sets.create(name, stype="hash:ip" if name == "KUBE-IPVS-IPS" else "hash:ip,port")
    with IPRoute() as route:  # use a bridge, because some kernels have no dummy interfaces
        route.link("add", ifname="kube-ipvs0", kind="bridge")


@pytest.mark.parametrize("mode", ["iptables", "nftables"])
@pytest.mark.parametrize("backend", BACKENDS)
def test_agent_removes_leftovers_of_ipvs_mode(host: Host, backend: str, mode: str) -> None:
    """kube-proxy's IP sets, interface, chains and jumps are removed; kube-router's set is kept."""
    host.namespace.call(add_ipvs_leftovers)
    restore(host.namespace, backend, "filter", *IPVS_FILTER)
    restore(host.namespace, backend, "nat", *IPVS_NAT)
    agent = host.agent(backend=backend if mode == "iptables" else mode).start()

    assert host.namespace.call(sets_and_interfaces) == ({"KUBE-SRC-NOTOURS"}, False)
    rules = iptables(host.namespace, backend, "save")
    assert ("KUBE-SERVICES" in rules) is (mode == "iptables")
    for word in ("IPVS", "KUBE-NODE-PORT", "KUBE-LOAD-BALANCER", "kube-proxy firewall rules"):
        assert word not in rules
    assert agent.logged("cannot remove kube-proxy leftovers, retrying") == []


def test_an_ipv6_set_whose_name_kube_proxy_has_cut_short_is_removed(host: Host) -> None:
    def add_set() -> None:
        with IPSet() as sets:
            sets.create("KUBE-6-LOAD-BALANCER-SOURCE-CID", stype="hash:ip")

    host.namespace.call(add_set)
    host.agent().start()

    assert host.namespace.call(sets_and_interfaces) == (set(), False)


def test_foreign_rule_keeps_only_the_leftovers_that_it_uses(host: Host) -> None:
    """An IP set can't be deleted while another program's rule refers to it.

    The agent logs the error once, removes the unused leftovers, and deletes the set when the rule
    is gone.
    """
    host.namespace.call(add_ipvs_leftovers)
    restore(host.namespace, "nft", "filter", *IPVS_FILTER, ":FOREIGN - [0:0]")
    rules = ("-m set --match-set KUBE-CLUSTER-IP dst,dst -j ACCEPT", "-j KUBE-NODE-PORT")
    restore(host.namespace, "nft", "filter", *(f"-A FOREIGN {rule}" for rule in rules))
    agent = host.agent("--iptables-sync-period", "500ms").start()
    audits = partial(agent.metric, "onenth_audit_rounds_total", ip_family="IPv4", result="same")
    until(lambda: (audits() or 0) > 1)
    during = host.namespace.call(sets_and_interfaces)
    errors = agent.logged("cannot remove kube-proxy leftovers, retrying")
    restore(host.namespace, "nft", "filter", "-F FOREIGN")
    only_foreign = ({"KUBE-SRC-NOTOURS"}, False)
    until(lambda: host.namespace.call(sets_and_interfaces) == only_foreign)

    assert during == ({"KUBE-CLUSTER-IP", "KUBE-SRC-NOTOURS"}, False)
    (error,) = (line["error"] for line in errors)
    assert error.startswith("cannot delete IP set KUBE-CLUSTER-IP: another program's rule uses")


def test_commands_show_and_remove_leftovers(namespace: Namespace) -> None:
    """``cleanup --leftovers`` removes the leftovers, and ``cleanup --dry-run`` only lists them."""
    namespace.call(add_ipvs_leftovers)
    restore(namespace, "nft", "filter", *IPVS_FILTER)
    restore(namespace, "nft", "nat", *IPVS_NAT)
    namespace.run(["nft", "-f", "-"], stdin=KUBE_PROXY_RULESET % ("10.64.0.11", "10.64.0.12"))
    planned = run_onenth(namespace, "cleanup", "--dry-run")
    before = nft_tables(namespace)
    cleaned = run_onenth(namespace, "cleanup", "--leftovers")
    after = namespace.call(sets_and_interfaces)
    again = run_onenth(namespace, "cleanup", "--leftovers")

    assert planned.stdout.count("nftables table") == 2
    assert before == ["table ip kube-proxy", "table ip6 kube-proxy"]
    assert (cleaned.returncode, cleaned.stdout.count("removed")) == (0, 2), cleaned.stderr
    assert (nft_tables(namespace), after) == ([], ({"KUBE-SRC-NOTOURS"}, False))
    assert again.stdout == "nothing to remove\n"
