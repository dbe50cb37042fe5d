"""Test a running agent in nftables mode: mode switches, drift repair, restarts and the CLI.

``backend=NFTABLES`` selects nftables mode, which keeps its rules in the ``onenth`` table. The
backends ``"nft"`` and ``"legacy"`` select iptables mode, with iptables-nft or iptables-legacy.
"""

import contextlib
import json
import socket
from pathlib import Path

import pytest

from agent.diagnostics.testbed.testbed import CLUSTER_CIDRS, NODE_IPS, Testbed
from tests.support import objects
from tests.support.fakes.apiserver import Fault
from tests.support.netns.connections import no_connection_fails
from tests.support.netns.forked import run_onenth
from tests.support.netns.running import NFTABLES, Host, RunningAgent, serve_api, tables
from tests.support.objects import endpoint, endpoint_slice, port, service
from tests.support.wait import until

WEB, NODE_PORT = "10.97.5.1", 31510
POD_IP = "10.64.0.99"
SHORT_SYNC_PERIOD = ("--iptables-sync-period", "1s")


def put_web(host: Host, name: str = "web", ip: str = WEB) -> None:
    """Add a Service with one endpoint to the fake API server."""
    host.api.put(service(name, ip), endpoint_slice(name, endpoint(POD_IP)))


@pytest.mark.parametrize("policy", ["ACCEPT", "DROP"])
def test_switching_proxy_modes_breaks_no_connection(tmp_path: Path, policy: str) -> None:
    """Open and new connections work while the node goes from iptables to nftables mode and back."""
    with contextlib.ExitStack() as stack:
        testbed = stack.enter_context(Testbed(pods=3))
        api = stack.enter_context(serve_api(testbed.node))
        testbed.serve()
        testbed.node.run(["xtables-nft-multi", "iptables", "-P", "FORWARD", policy])
        api.put(
            objects.node(*NODE_IPS),
            service("web", WEB, type="NodePort", ports=[port(node_port=NODE_PORT)]),
            endpoint_slice("web", *(endpoint(pod.ips[0]) for pod in testbed.pods)),
        )
        agents = []
        for backend in ("nft", NFTABLES, "legacy"):
            directory = tmp_path / backend
            directory.mkdir()
            flags = ("--cluster-cidr", ",".join(CLUSTER_CIDRS))
            agents.append(RunningAgent(testbed.node, directory, api, *flags, backend=backend))
            stack.callback(agents[-1].close)
        iptables, nftables, legacy = agents
        iptables.start()
        with no_connection_fails(testbed, (WEB, 80), (NODE_IPS[0], NODE_PORT)):
            iptables.stop()
            nftables.start()
            removed = nftables.wait_logged(
                "removed leftovers from another proxy mode", family="IPv4"
            )
            rules_in_nftables_mode = "KUBE-SVC" in str(tables(testbed.node, "nft"))
            nftables.stop()
            legacy.start()
            until(lambda: not nftables.tables())
        legacy.stop()

    assert removed["leftovers"] == ["iptables rules (nft)"]
    assert not rules_in_nftables_mode


def test_first_sync_deletes_the_kube_proxy_table(host: Host) -> None:
    """The agent deletes kube-proxy's nftables table at startup, but leaves it if it reappears.

    A recreated table means that kube-proxy is still running, which the agent reports in its log.
    """
    create = ["nft", "add table ip kube-proxy; add chain ip kube-proxy services"]
    host.namespace.run(create)
    put_web(host)
    agent = host.agent(*SHORT_SYNC_PERIOD, backend=NFTABLES).start()
    removed = agent.logged("removed leftovers from another proxy mode")
    after_sync = host.namespace.run(["nft", "list", "tables"]).stdout
    host.namespace.run(create)
    agent.wait_logged("another kube-proxy is running")
    remaining = host.namespace.run(["nft", "list", "tables"]).stdout

    assert [line["leftovers"] for line in removed] == [["nftables table ip kube-proxy"]]
    assert "kube-proxy" not in after_sync
    assert "table ip kube-proxy" in remaining


def test_an_edit_that_audits_cannot_see_is_reverted_when_a_conflict_ends(host: Host) -> None:
    """A second agent's last sync can replace a Service's rules with as many different ones."""
    put_web(host)
    agent = host.agent("--iptables-sync-period", "300ms", backend=NFTABLES).start()
    written = agent.tables()

    def is_contested() -> bool:
        host.namespace.run(["nft", "flush chain ip onenth nat-prerouting"])
        until(lambda: agent.tables() == written, what=agent.recent_log)
        return agent.metric("onenth_rules_contested", ip_family="IPv4") == 1

    until(is_contested, what=agent.recent_log)
    chain = next(name for name in written["onenth"] if name.startswith("tcp-cluster-"))
    edit = f"add rule ip onenth {chain} accept;" * len(written["onenth"][chain])
    host.namespace.run(["nft", f"flush chain ip onenth {chain}; {edit}"])

    until(lambda: agent.tables() == written, what=agent.recent_log)


def test_session_affinity_survives_a_restart(host: Host) -> None:
    """A restart rewrites the whole table, but must keep each endpoint's set of client IPs.

    The Service and port names are as long as Kubernetes allows, to produce long set names.
    """
    name = "n" * 63
    host.api.put(
        service(
            name, WEB, "fd00:97::5", sessionAffinity="ClientIP",
            ports=[{"name": "p" * 15, "port": 80, "protocol": "SCTP"}],
        ),
        *(
            endpoint_slice(
                name, endpoint(ip), suffix=str(number),
                ports=[{"name": "p" * 15, "port": 65535, "protocol": "SCTP"}],
            )
            for number, ip in enumerate((POD_IP, "fd00:1111:2222:3333:4444:5555:6666:7777"))
        ),
    )  # fmt: skip
    agent = host.agent(backend=NFTABLES).start()
    (clients,) = [set_name for set_name in agent.tables()["onenth"] if POD_IP in set_name]
    host.namespace.run(["nft", f"add element ip onenth {clients} {{ 198.51.100.7 }}"])
    agent.stop()
    agent.start()
    remembered = str(agent.tables()["onenth"][clients])
    in_ipv6 = [set_name for set_name in agent.tables("IPv6")["onenth"] if "5555.6666" in set_name]

    assert "198.51.100.7" in remembered
    assert len(in_ipv6) == 1


def test_affinity_sets_remember_10000_clients_and_have_a_size_limit(host: Host) -> None:
    """Each client must reach the same endpoint before and after an agent restart.

    Each endpoint has a set of the client IPs that stick to it. A client that changed endpoints
    would be in two sets, raising the total above 10,000.
    """
    pods = [f"10.64.0.{number}" for number in (97, 98, 99)]
    udp = [{"name": "", "port": 80, "protocol": "UDP"}]
    host.api.put(
        service("web", WEB, sessionAffinity="ClientIP", ports=udp),
        endpoint_slice("web", *map(endpoint, pods), ports=udp),
    )
    host.namespace.run(["ip", "route", "add", "local", "10.0.0.0/8", "dev", "lo"])

    def send() -> None:
        for number in range(10_000):
            with socket.socket(type=socket.SOCK_DGRAM) as client:
                client.bind((f"10.200.{number // 250}.{number % 250 + 1}", 0))
                client.sendto(b"", (WEB, 80))

    for _ in range(2):
        host.agent(backend=NFTABLES).start().stop()
        host.namespace.call(send)

    listed = json.loads(host.namespace.run(["nft", "-j", "list", "ruleset"]).stdout)["nftables"]
    sets = [item["set"] for item in listed if "endpoint-" in item.get("set", {}).get("name", "")]
    assert sum(len(clients["elem"]) for clients in sets) == 10_000
    assert [clients["size"] for clients in sets] == [65_535] * 3


def test_agent_replaces_a_table_with_conflicting_declarations(host: Host) -> None:
    """A set already exists with a different type, as if another onenth version had declared it.

    The agent must replace the table, and not take the conflict to mean that the kernel is too old.
    """
    put_web(host)
    host.namespace.run(["nft", "add table ip onenth; add set ip onenth hairpin { type mark; }"])

    agent = host.agent(backend=NFTABLES).start()

    assert WEB in str(agent.tables()["onenth"]["services"])


def test_explain_finds_that_a_node_port_is_closed(host: Host) -> None:
    """The port is closed because the Node object lists no IP on which to serve node ports."""
    host.api.put(
        objects.node(),
        service("web", WEB, type="NodePort", ports=[port(node_port=NODE_PORT)]),
        endpoint_slice("web", endpoint(POD_IP)),
    )
    host.agent(backend=NFTABLES).start().stop()

    result = run_onenth(host.namespace, "explain", str(NODE_PORT), "--connect")

    assert "no Service rule translated it" in result.stdout


def test_packet_missed_by_the_first_nat_chain_is_still_dnated(host: Host) -> None:
    """A second nat base chain catches the packets that race with an nftables commit.

    While the kernel commits a transaction, a packet can match a new map element but find the chain
    that it jumps to still empty. The packet then leaves the first base chain without DNAT. The test
    simulates this by flushing that base chain.
    """
    put_web(host)
    host.agent(backend=NFTABLES).start().stop()
    host.namespace.run(["ip", "route", "add", "local", "10.0.0.0/8", "dev", "lo"])
    host.namespace.run(["nft", "flush chain ip onenth nat-output"])

    def connect() -> object:
        with socket.create_server((POD_IP, 8080)), socket.create_connection((WEB, 80), 5) as client:
            return client.getpeername()

    assert host.namespace.call(connect) == (WEB, 80)


@pytest.mark.parametrize("backend", ["nft", "legacy"])
def test_agent_finishes_an_interrupted_mode_switch(host: Host, backend: str) -> None:
    """An orphaned KUBE-SVC chain is removed even though KUBE-SERVICES is already gone.

    A switch from iptables mode deletes KUBE-SERVICES first, so an interruption leaves this state.
    """
    chain = "KUBE-SVC-67NZLRHBNDSAWJRO"
    host.namespace.run([f"xtables-{backend}-multi", "iptables", "-w", "-t", "nat", "-N", chain])

    host.agent(backend=NFTABLES).start()

    assert chain not in str(tables(host.namespace, backend))


def test_packets_to_unallocated_cluster_ips_are_dropped(host: Host) -> None:
    """A ServiceCIDR created after startup takes effect in both IP families.

    The kernel reports the drop to a local UDP sender as EPERM.
    """
    put_web(host)
    agent = host.agent(backend=NFTABLES).start()
    host.api.put(objects.service_cidr("more", "10.97.0.0/16", "fd00:97::/112"))
    until(lambda: all("unallocated" in str(agent.tables(family)) for family in ("IPv4", "IPv6")))
    host.namespace.run(["ip", "link", "add", "away", "up", "type", "veth"])
    host.namespace.run(["ip", "route", "add", "10.97.0.0/16", "dev", "away"])

    sender = host.namespace.call(socket.socket, type=socket.SOCK_DGRAM)
    with sender, pytest.raises(PermissionError):
        sender.sendto(b"", ("10.97.9.9", 53))


def test_agent_is_healthy_without_permission_to_list_service_cidrs(host: Host) -> None:
    """ServiceCIDRs are optional, so the agent logs the 403 and starts without them."""
    put_web(host)
    host.api.fail(Fault(status=403), plural="servicecidrs", times=None)
    agent = host.agent(backend=NFTABLES).start()
    agent.wait_logged("optional kind unavailable, continuing without it", kind="ServiceCIDR")

    assert agent.get("/healthz").status == 200
