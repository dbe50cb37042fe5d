"""Test ``onenth verify`` against a running agent and the real kernel.

An agent normally repairs *drift* (another program's change to its rules) within a second. Most
tests therefore use one whose own checks are disabled, which leaves the drift to the full audit.
"""

import base64
import json
import signal
import socket
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from agent.addresses import Family
from agent.diagnostics.testbed.namespaces import Namespace, owned_name
from agent.linux.sysctl import ROUTE_LOCALNET
from tests.long.faults.oracle import failover_table, own_rules
from tests.support.netns.fixtures import backend_skip_reason
from tests.support.netns.forked import run_onenth
from tests.support.netns.other_programs import REPAIRED, restore
from tests.support.netns.running import (
    BACKENDS,
    HOST_IPS,
    LOCALHOST_NODE_PORTS,
    NFTABLES,
    Host,
    RunningAgent,
    iptables,
)
from tests.support.netns.shim import Shim
from tests.support.objects import endpoint_slice, node, port, service
from tests.support.wait import until

UNAWARE = "tests.support.netns.unaware_agent"
MODES = [*BACKENDS, NFTABLES]
WEB = "default/web"
#: The chain that balances default/web, and that of its endpoint 10.0.0.1.
SVC, SEP = "KUBE-SVC-LOLE4ISW44XBNF3G", "KUBE-SEP-URMRIV37XXAKAAWL"
PORTALS = '-m comment --comment "kubernetes service portals" -j KUBE-SERVICES'
FAILOVER = "ip onenth-failover"


def prepare(host: Host) -> None:
    """Add routes, the dual-stack Service ``web``, one with affinity, and one without endpoints."""
    host.namespace.run(["ip", "route", "add", "local", "10.0.0.0/8", "dev", "lo"])
    host.namespace.run(["ip", "route", "add", "local", "fd00::/16", "dev", "lo"])
    host.api.put(
        service("web", "10.96.0.1", "fd00:96::1", type="NodePort", ports=[port(node_port=30080)]),
        endpoint_slice("web", "10.0.0.1", "10.0.0.2", "10.0.0.3"),
        endpoint_slice("web", "fd00::1", suffix="v6"),
        service("sticky", "10.96.0.2", sessionAffinity="ClientIP"),
        endpoint_slice("sticky", "10.0.1.1", "10.0.1.2"),
        service("empty", "10.96.0.3"),
    )


def verify(namespace: Namespace) -> dict[str, Any]:
    """Run ``onenth verify``, check that its exit status matches its report, and return that."""
    done = run_onenth(namespace, "verify", "-o", "json")
    assert done.stdout, done.stderr
    report: dict[str, Any] = json.loads(done.stdout)
    assert done.returncode == int(bool(report["findings"]))
    return report


def findings(namespace: Namespace, *fields: str) -> list[tuple[str, ...]]:
    """Run ``onenth verify``, and return the named fields of each finding."""
    return [tuple(each[name] for name in fields) for each in verify(namespace)["findings"]]


def all_rules(agent: RunningAgent) -> list[object]:
    return [
        (own_rules(agent.tables(family.value)), failover_table(agent.namespace, family))
        for family in Family
    ]


def unaware_agent(backend: str, directory: Path) -> Iterator[RunningAgent]:
    if backend != NFTABLES and (reason := backend_skip_reason(backend)):
        pytest.skip(reason)
    namespace = Namespace.create(owned_name("test"))
    try:
        namespace.run(["ip", "link", "set", "lo", "up"])
        with Host(namespace, directory) as host:
            prepare(host)
            yield host.agent(LOCALHOST_NODE_PORTS, backend=backend, module=UNAWARE).start()
    finally:
        namespace.close(grace=0.2)


@pytest.fixture(scope="module", params=BACKENDS)
def iptables_agent(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[RunningAgent]:
    yield from unaware_agent(request.param, tmp_path_factory.mktemp("node"))


@pytest.fixture(scope="module")
def nftables_agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningAgent]:
    yield from unaware_agent(NFTABLES, tmp_path_factory.mktemp("node"))


# Drift ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("table", "change", "chain", "owner"),
    [
        ("nat", f"-D PREROUTING {PORTALS}", "PREROUTING", ""),
        ("nat", "-D KUBE-SERVICES 1", "KUBE-SERVICES", ""),
        ("nat", "-I KUBE-NODEPORTS -j RETURN", "KUBE-NODEPORTS", ""),
        ("nat", "-D KUBE-POSTROUTING 3", "KUBE-POSTROUTING", ""),
        ("nat", "-R KUBE-MARK-MASQ 1 -j MARK --or-mark 0x8000", "KUBE-MARK-MASQ", ""),
        ("nat", f"-F {SVC}", SVC, WEB),
        ("nat", f"-R {SVC} 1 -m statistic --mode random --probability 0.25 -j {SEP}", SVC, WEB),
        ("nat", f"-R {SEP} 2 -p tcp -j DNAT --to-destination 10.0.0.9:8080", SEP, WEB),
        ("nat", ":KUBE-SEP-AAAAAAAAAAAAAAAA - [0:0]", "KUBE-SEP-AAAAAAAAAAAAAAAA", ""),
        ("filter", "-F KUBE-SERVICES", "KUBE-SERVICES", ""),
        ("filter", "-F KUBE-FIREWALL", "KUBE-FIREWALL", ""),
    ],
)
def test_a_changed_iptables_chain_is_found_and_repaired(
    iptables_agent: RunningAgent, *, table: str, change: str, chain: str, owner: str
) -> None:
    before = all_rules(iptables_agent)
    restore(iptables_agent.namespace, iptables_agent.backend, table, change)

    found = findings(iptables_agent.namespace, "kind", "table", "chain", "service")

    assert found == [("drift-repaired", table, chain, owner)]
    assert all_rules(iptables_agent) == before


@pytest.mark.parametrize(
    ("table", "chain", "old", "new"),
    [
        ("nat", SEP, "-p tcp", "-p udp"),
        ("nat", "KUBE-SERVICES", "--dst-type LOCAL", "--dst-type UNICAST"),
        ("nat", "KUBE-MARK-MASQ", "-j", "-m length --length 1 -j"),
        ("filter", "KUBE-FORWARD", "INVALID", "NEW"),
    ],
)
def test_a_rule_that_differs_in_one_match_is_found(
    iptables_agent: RunningAgent, table: str, chain: str, old: str, new: str
) -> None:
    rules = enumerate(iptables_agent.tables()[table][chain], 1)
    number, rule = next((number, rule) for number, rule in rules if old in rule)
    change = f"-R {chain} {number} {rule.replace(old, new).replace(' -m tcp', '')}"
    restore(iptables_agent.namespace, iptables_agent.backend, table, change)

    assert findings(iptables_agent.namespace, "kind", "chain") == [("drift-repaired", chain)]


def test_a_jump_with_another_match_does_not_pass_for_ours(iptables_agent: RunningAgent) -> None:
    namespace, backend = iptables_agent.namespace, iptables_agent.backend
    restore(namespace, backend, "nat", f"-R PREROUTING 1 -i docker0 {PORTALS}")

    found = findings(namespace, "kind", "chain")
    restore(namespace, backend, "nat", f"-D PREROUTING -i docker0 {PORTALS}")

    assert found == [("drift-repaired", "PREROUTING")]


def test_a_flushed_ipv6_table_is_found_and_repaired(iptables_agent: RunningAgent) -> None:
    before = all_rules(iptables_agent)
    iptables(iptables_agent.namespace, iptables_agent.backend, "-t", "nat", "-F", family="IPv6")

    found = findings(iptables_agent.namespace, "kind", "family")

    assert set(found) == {("drift-repaired", "IPv6")}
    assert all_rules(iptables_agent) == before


@pytest.mark.parametrize(
    ("change", "chain", "owner"),
    [
        ("delete element ip onenth services { 10.96.0.1 . tcp . 80 }", "services", WEB),
        ("delete element ip onenth tcp-endpoints { 10.96.0.1 . 80 . 0 }", "tcp-endpoints", WEB),
        (
            (
                "delete element ip onenth tcp-endpoints { 10.96.0.1 . 80 . 0 };"
                " add element ip onenth tcp-endpoints { 10.96.0.1 . 80 . 0 : 10.0.0.9 . 8080 }"
            ),
            "tcp-endpoints",
            WEB,
        ),
        ("add element ip onenth cluster-ips { 10.96.0.9 }", "cluster-ips", ""),
        ("flush set ip onenth node-port-ips", "node-port-ips", ""),
        ("flush chain ip onenth tcp-cluster-3", "tcp-cluster-3", ""),
        ("insert rule ip onenth translate drop", "translate", ""),
        ("add chain ip onenth loopback-guard { policy drop; }", "loopback-guard", ""),
        ("add chain ip onenth other", "other", ""),
        ("add set ip onenth other { type ipv4_addr; }", "other", ""),
        ("add table ip onenth { flags dormant; }", "", ""),
        ("delete table ip6 onenth", "", ""),
        (f"flush chain {FAILOVER} finish", "finish", ""),
        (f"insert rule {FAILOVER} output counter", "output", ""),
        (f"add chain {FAILOVER} other; add rule {FAILOVER} other drop", "other", ""),
        (f"flush set {FAILOVER} node-ips", "node-ips", ""),
        (f"add element {FAILOVER} retry-tcp {{ 10.0.0.9 . 80 }}", "retry-tcp", ""),
        (f"add table {FAILOVER} {{ flags dormant; }}", "", ""),
        ("delete table ip6 onenth-failover", "", ""),
    ],
)
def test_a_changed_nftables_table_is_found_and_repaired(
    nftables_agent: RunningAgent, change: str, chain: str, owner: str
) -> None:
    before = all_rules(nftables_agent)
    nftables_agent.namespace.run(["nft", change])

    found = findings(nftables_agent.namespace, "kind", "table", "chain", "service")

    assert found == [("drift-repaired", " ".join(change.split()[2:4]), chain, owner)]
    assert all_rules(nftables_agent) == before
    assert "dormant" not in nftables_agent.namespace.run(["nft", "list ruleset"]).stdout


def test_clients_recorded_for_session_affinity_are_not_drift(nftables_agent: RunningAgent) -> None:
    with nftables_agent.namespace.call(socket.create_server, ("", 8080)):
        nftables_agent.namespace.call(socket.create_connection, ("10.96.0.2", 80), 10).close()

    assert " expires " in str(nftables_agent.tables())
    assert findings(nftables_agent.namespace) == []


def test_text_output_names_the_chain_and_the_repair(iptables_agent: RunningAgent) -> None:
    restore(iptables_agent.namespace, iptables_agent.backend, "nat", f"-F {SVC}")

    lines = run_onenth(iptables_agent.namespace, "verify").stdout.splitlines()

    assert lines[:5] == [
        "the agent had to repair changed rules: default/web",
        "",
        "default/web",
        f"  IPv4 nat {SVC} [drift-repaired]",
        "    its content was changed; the agent has repaired this",
    ]
    assert iptables_agent.logged(REPAIRED)[-1]["first"] == [f"nat {SVC}: changed (default/web)"]


def test_findings_in_other_namespaces_are_hidden(iptables_agent: RunningAgent) -> None:
    restore(iptables_agent.namespace, iptables_agent.backend, "nat", f"-F {SVC}")

    assert run_onenth(iptables_agent.namespace, "verify", "-n", "shop").returncode == 0


def test_drift_is_not_called_repaired_if_the_write_fails(host: Host, tmp_path: Path) -> None:
    prepare(host)
    shim = Shim(tmp_path)
    host.agent(module=UNAWARE, prefix=shim.prefix).start()
    restore(host.namespace, "nft", "nat", f"-F {SVC}")
    shim.fail(f":{SVC} ")

    (drift, failure) = verify(host.namespace)["findings"]

    assert (drift["kind"], drift["chain"]) == ("drift", SVC)
    assert failure["kind"] == "not-audited"
    assert "Device or resource busy" in failure["text"]


def test_thousands_of_differences_are_counted_but_not_all_listed(host: Host) -> None:
    prepare(host)
    host.agent(module=UNAWARE).start()
    hashes = (base64.b32encode(number.to_bytes(10)).decode() for number in range(2000))
    restore(host.namespace, "nft", "nat", *(f":KUBE-SEP-{name} - [0:0]" for name in hashes))

    found = findings(host.namespace, "kind", "text")

    assert len(found) == 201
    assert found[-1] == ("drift-repaired", "the agent found 1,800 more differences")


# Syncs and other requests during an audit ------------------------------------------------------


@pytest.mark.parametrize("backend", MODES)
def test_syncs_run_during_an_audit_and_are_not_drift(
    host: Host, tmp_path: Path, backend: str
) -> None:
    prepare(host)
    pause = tmp_path / "pause"
    pause.touch()
    agent = host.agent(backend=backend, module=UNAWARE, environment={"PAUSE_AUDIT": str(pause)})
    agent.start()

    with ThreadPoolExecutor() as pool:
        result = pool.submit(findings, host.namespace)
        until(pause.read_text)
        host.api.delete("Service", "sticky")
        host.api.put(endpoint_slice("web", "10.0.0.1", "10.0.0.7"))
        until(lambda: "10.0.0.7" in (rules := str(agent.tables())) and "10.0.1.1" not in rules)
        assert not result.done()
        pause.unlink()

        assert result.result() == []


def test_concurrent_requests_are_all_answered(nftables_agent: RunningAgent) -> None:
    with ThreadPoolExecutor(8) as pool:
        results = list(pool.map(findings, [nftables_agent.namespace] * 8))

    assert results == [[]] * 8


# Who may ask, and who answers ------------------------------------------------------------------


def test_user_0_without_net_admin_cannot_trigger_an_audit(iptables_agent: RunningAgent) -> None:
    """That is what an ordinary pod with ``hostNetwork`` runs as."""
    namespace = iptables_agent.namespace
    restore(namespace, iptables_agent.backend, "nat", f"-F {SVC}")
    argv = ["setpriv", "--bounding-set=-net_admin", sys.executable, "-m", "agent", "verify"]

    refused = namespace.run(argv, check=False)

    assert (refused.returncode, "NET_ADMIN" in refused.stderr) == (2, True)
    assert findings(namespace, "chain") == [(SVC,)]


def test_exit_status_is_2_without_an_agent(host: Host) -> None:
    host.agent().start().stop()

    done = run_onenth(host.namespace, "verify")

    assert (done.returncode, "no onenth agent is running" in done.stderr) == (2, True)


def test_exit_status_is_2_if_the_agent_hangs_and_it_survives_the_lost_client(host: Host) -> None:
    prepare(host)
    agent = host.agent().start()
    agent.send(signal.SIGSTOP)

    done = run_onenth(host.namespace, "verify", "--timeout", "1s")
    agent.send(signal.SIGCONT)

    assert (done.returncode, "did not answer within 1 s" in done.stderr) == (2, True)
    assert findings(host.namespace) == []


def test_exit_status_is_2_if_the_agent_dies_during_the_audit(host: Host, tmp_path: Path) -> None:
    pause = tmp_path / "pause"
    pause.touch()
    agent = host.agent(module=UNAWARE, environment={"PAUSE_AUDIT": str(pause)}).start()

    with ThreadPoolExecutor() as pool:
        result = pool.submit(run_onenth, host.namespace, "verify", "--timeout", "1h")
        until(pause.read_text)
        agent.stop(signal.SIGKILL)

        assert result.result().returncode == 2


# Other findings --------------------------------------------------------------------------------


@pytest.mark.parametrize("backend", MODES)
def test_a_healthy_node_passes_and_nothing_is_written(host: Host, backend: str) -> None:
    prepare(host)
    agent = host.agent(backend=backend).start()
    syncs = agent.logged("synced")

    report = verify(host.namespace)

    assert (report["findings"], report["warnings"], report["not_checked"]) == ([], [], [])
    assert [family["services"] for family in report["families"]] == [3, 1]
    assert {"Service", "EndpointSlice", "Node"} <= report["watches"].keys()
    assert agent.logged("synced") == syncs


def test_a_quarantined_service_is_a_finding(host: Host, tmp_path: Path) -> None:
    prepare(host)
    shim = Shim(tmp_path)
    shim.refuse("10.0.1.1:8080")
    host.agent(prefix=shim.prefix).start()

    assert findings(host.namespace, "kind", "service") == [("quarantined", "default/sticky")]


def test_intact_rules_fail_the_check_while_the_api_server_is_down(host: Host) -> None:
    prepare(host)
    agent = host.agent().start()
    host.api.stop()
    until(lambda: "No updates" in agent.get("/statusz", 10249).body)

    assert findings(host.namespace, "kind") == [("watch-failing",)]


def test_an_agent_that_has_never_synced_fails_the_check(host: Host) -> None:
    agent = host.agent()
    host.api.stop()
    agent.launch()
    until(lambda: "No updates" in agent.get("/statusz", 10249).body)

    assert {("watch-failing",), ("not-audited",)} <= set(findings(host.namespace, "kind"))


@pytest.mark.parametrize(("backend", "other"), [BACKENDS, BACKENDS[::-1]])
def test_service_chains_in_the_other_backend_are_a_finding_until_cleaned_up(
    host: Host, backend: str, other: str
) -> None:
    prepare(host)
    host.agent(backend=backend).start()
    restore(host.namespace, other, "nat", ":KUBE-SERVICES - [0:0]")

    ((kind, remedy),) = findings(host.namespace, "kind", "expected")
    run_onenth(host.namespace, *remedy.split("'")[1].split()[1:], check=True)

    assert (kind, remedy.endswith(f"--backend {other}'")) == ("both-backends", True)
    assert findings(host.namespace) == []


@pytest.mark.parametrize(
    ("backend", "command", "name"),
    [
        ("nft", "nft add table ip onenth", "nftables table ip onenth"),
        (NFTABLES, "iptables-nft -t nat -N KUBE-SERVICES", "iptables rules (nft)"),
    ],
)
def test_rules_of_another_mode_are_a_finding_until_the_agent_restarts(
    host: Host, backend: str, command: str, name: str
) -> None:
    prepare(host)
    agent = host.agent(backend=backend).start()
    host.namespace.run(command.split())

    ((kind, text),) = findings(host.namespace, "kind", "text")
    agent.stop()
    agent.start()

    assert (kind, text.startswith(name)) == ("leftover", True)
    assert findings(host.namespace) == []


@pytest.mark.parametrize("backend", MODES)
@pytest.mark.parametrize(("family", "expected"), [("IPv4", []), ("IPv6", [("loopback-open",)])])
def test_route_localnet_is_a_finding_unless_the_agent_guards_it(
    host: Host, backend: str, family: str, expected: list[tuple[str]]
) -> None:
    """An agent that serves only IPv6 guards 127.0.0.1 only if the sysctl is on when it starts."""
    prepare(host)
    host.namespace.write_sysctl(ROUTE_LOCALNET, int(family == "IPv4"))
    host.api.put(node(*HOST_IPS[::-1]) if family == "IPv6" else node(*HOST_IPS))
    host.agent("--ip-families", family, backend=backend).start()
    host.namespace.write_sysctl(ROUTE_LOCALNET, 1)

    assert findings(host.namespace, "kind") == expected
