"""Test the ``onenth-failover`` nftables table: its lifecycle, repair, set overflows and metrics.

When a TCP handshake fails, the table's rules give the client's retransmitted SYN (a *retry*) a
chance to reach another endpoint. They can *steer* the retry, which means DNATing it themselves
instead of leaving that to the Service's rules. The target is an *alternate*: one of up to five
endpoints that the agent lists for each Service address.

The *level* is the value of ``--failover``. ``none`` disables failover, and ``retry`` enables
retries. With ``eject``, the agent also stops using the endpoints of dead nodes.
"""

import re
import shutil
import signal
import subprocess
from pathlib import Path

import pytest
import yaml
from scapy.layers.inet import IP, TCP

from agent.addresses import Family
from agent.diagnostics.testbed.namespaces import Namespace
from agent.diagnostics.testbed.testbed import CLIENT_IPS, NODE_IPS
from agent.diagnostics.top.failover import refusing_endpoints
from agent.failover.packets import ACK, SYN, tcp_segment
from agent.failover.table import rules, sets
from agent.failover.table.reader import FailoverTable, read_template
from agent.failover.table.writer import TableWriter
from agent.linux.ruleset import RulesetPoller
from agent.linux.subprocess_runner import SubprocessRunner
from agent.proxy.state.model import FailoverLevel, NodeConfig
from tests.support import objects, programs
from tests.support.failover.endpoints import REFUSED, failures, retransmissions, send_packets
from tests.support.failover.failover_cluster import V4, V6, FailoverCluster, count_packets
from tests.support.netns.forked import run_onenth
from tests.support.netns.running import NFTABLES, Host, flows, iptables
from tests.support.wait import until

TABLE = "ip onenth-failover"
WEB = (objects.service("web", "10.96.0.1"), objects.endpoint_slice("web", "10.1.0.1", "10.1.0.2"))


def listing(namespace: Namespace) -> str:
    """Return nft's listing of the IPv4 failover table, or an empty string if there is none."""
    return namespace.run(["nft", f"list table {TABLE}"], check=False).stdout


def test_level_none_has_no_table_and_deletes_unanswered_entries_of_removed_endpoints() -> None:
    with FailoverCluster(NFTABLES, "none") as cluster:
        assert "failover" not in cluster.nft("list tables")
        for family in (V4, V6):
            removed, healthy = cluster.endpoints(2, family)
            service = cluster.service([removed])
            with cluster.connect(service, 3) as established:
                established.wait()
                removed.filter("tcp flags == syn drop")
                with cluster.connect(service, 3) as unanswered:
                    cluster.set_endpoints(service, [healthy])
                    assert unanswered.wait() == {healthy.ip: 3}
                established.expect(established.sockets, ask=True)
                assert established.wait() == {removed.ip: 3}


def test_level_none_deletes_the_table_of_an_earlier_agent(host: Host) -> None:
    text = rules.replace_table(
        read_template(), NodeConfig(Family.V4, "", failover=FailoverLevel.RETRY), {}
    )
    host.namespace.run(["nft", "--file", "-"], stdin=text)
    host.agent("--failover", "none", backend=NFTABLES).start()
    until(lambda: not listing(host.namespace))


def test_table_with_another_layout_is_replaced(host: Host) -> None:
    """Simulate a table left by an older version, with maps missing and a different set key."""
    earlier = "set refusing { typeof ip daddr . tcp dport; elements = { 10.1.0.1 . 80 }; }"
    host.namespace.run(["nft", f"table {TABLE} {{ {earlier}; chain gone {{ }}; }}"])
    assert host.namespace.call(lambda: refusing_endpoints(Family.V4, 60)) == []
    host.api.put(*WEB)
    agent = host.agent().start()
    assert "gone" not in listing(host.namespace)
    assert "10.96.0.1 . 80 : 10.1.0.2" in listing(host.namespace)
    assert not agent.logged("failover unavailable")


def test_stopped_agent_leaves_the_rules_but_no_alternates(host: Host) -> None:
    host.api.put(*WEB)
    assert host.agent().start().stop() == 0
    assert "10.96.0.1 . 80" in listing(host.namespace)
    assert "10.1.0.2" not in listing(host.namespace)


def test_stop_and_restart_leave_nothing_ejected_and_keep_connections() -> None:
    with FailoverCluster(NFTABLES, "eject", "--conntrack-tcp-timeout-established", "2h") as cluster:
        node = cluster.other_node()
        (dead,), (healthy,) = node.pods, cluster.endpoints(1)
        service = cluster.service([dead, healthy])

        def eject() -> None:
            node.recover()
            until(lambda: cluster.agent.metric("onenth_failover_nodes", state="answering"))
            node.die()
            cluster.wait_ejected(service)

        def assert_nothing_ejected() -> None:
            node.recover()
            assert cluster.outcomes(service, 32).keys() == {dead.ip, healthy.ip}
            assert dead.ip not in cluster.nft(f"list set {TABLE} ejected")

        eject()
        with cluster.connect(service, 1, "host cluster-ip") as connection:
            assert connection.wait() == {healthy.ip: 1}
            # Failover attaches a conntrack timeout policy to shorten the SYN timeout. That policy
            # must keep the node's other timeouts, such as the 2 h for established connections.
            (entry,) = flows(cluster.node, "--orig-src", NODE_IPS[V4], "-d", service.address()[0])
            assert 60 < int(entry.split()[2]) <= 7200
            assert re.search(r"established ?: (7200|2h)\b", listing(cluster.node))

            cluster.agent.stop(signal.SIGKILL)
            cluster.agent.start()
            cluster.settle()
            assert dead.ip in str(cluster.agent.tables())
            connection.expect(connection.sockets, ask=True)
            assert connection.wait() == {healthy.ip: 1}

        eject()
        ruleset = cluster.nft("list ruleset")
        assert cluster.agent.stop() == 0
        assert_nothing_ejected()
        cluster.node.run(["nft", "--json", "list ruleset"])
        # The listing must load again, as when an admin saves and restores the node's firewall.
        cluster.nft(f"flush ruleset\n{ruleset}")
        assert cluster.outcomes(service, 8) == {healthy.ip: 8}


def test_refusal_by_a_host_port_does_not_bypass_source_ranges() -> None:
    """A client outside ``loadBalancerSourceRanges`` must not be steered to an endpoint.

    In iptables mode, another program's nat rule can see such a client's SYN first. Here the load
    balancer IP is also a node IP, so a hostPort rule sends the SYN to a pod that refuses it.
    Treating that refusal as a failure of one of the Service's endpoints would let the client in.
    """
    with FailoverCluster("nft", "retry", "--iptables-sync-period", "1s") as cluster:
        host_port, *endpoints = cluster.endpoints(3)
        host_port.refuse()
        service = cluster.service(endpoints, loadBalancerSourceRanges=["172.31.0.0/16"])
        ip, _ = service.address("load-balancer")
        cluster.node.run(["ip", "address", "add", ip, "dev", "eth0"])
        rule = f"-t nat -I PREROUTING -d {ip} -j DNAT --to-destination {host_port.ip}"
        iptables(cluster.node, "nft", *rule.split())
        until(lambda: ip in cluster.nft(f"list set {TABLE} node-ips"))
        assert cluster.outcomes(service, 3, "external load-balancer") == {REFUSED: 3}


def test_services_stay_reachable_with_full_sets() -> None:
    with FailoverCluster(NFTABLES, "retry") as cluster:
        groups = [cluster.endpoints(2) for _ in range(3)]
        for endpoint in groups[1]:
            endpoint.slow_down(1.3)
        for endpoint in groups[2]:
            endpoint.refuse()
        healthy, slow, refusing = map(cluster.service, groups)
        present = cluster.node.call(FailoverTable(Family.V4).elements)
        cluster.agent.stop()  # or the agent would undo the test's changes to the table
        path = "external node-port"
        for names in (
            "connecting",
            "attempts nudged steer-masqueraded",
            "endpoints clients retried",
            "slow accepting masqueraded",
            "refusing refused known-good replied-late steer-0 tried-1",
        ):
            cluster.fill_sets(present, names.split())
            with (
                cluster.connect(slow, 3, path) as to_slow,
                cluster.connect(refusing, 3, path) as to_refusing,
            ):
                assert failures(cluster.outcomes(healthy, 3, path).elements()) == 0, names
                assert failures(to_slow.wait().elements()) == 0, names
                assert to_refusing.wait() == {REFUSED: 3}, names


def test_connections_wait_for_slow_endpoints_even_if_the_slow_set_is_full() -> None:
    """The ``slow`` set lists endpoints that reply slowly, so that the rules don't give up on them.

    If that set is full, the rules treat all endpoints with the same port as slow instead.

    Here, replies take 1.3 s. A client that stays with its endpoint therefore retransmits its SYN
    exactly once (after 1 s), just as it would without failover.
    """
    with FailoverCluster(NFTABLES, "retry") as cluster:
        endpoints = cluster.endpoints(2)
        for endpoint in endpoints:
            endpoint.slow_down(1.3)
        service = cluster.service(endpoints)
        present = cluster.node.call(FailoverTable(Family.V4).elements)
        cluster.agent.stop()  # or the agent would undo the test's changes to the table
        cluster.fill_sets(present, ["slow"])
        cluster.outcomes(service, 1, "external node-port")
        with cluster.connect(service, 5, "external node-port") as clients:
            assert failures(clients.wait().elements()) == 0
            assert set(map(retransmissions, clients.sockets)) == {1}


def test_stray_syn_acks_do_not_turn_off_retries_for_other_services() -> None:
    """A tenant's pod sends late replies for a range of sequence numbers, including the victim's."""
    with FailoverCluster(NFTABLES, "retry") as cluster:
        (hostile,) = cluster.outcomes(cluster.service(cluster.endpoints(2)), 1)
        dead, healthy = endpoints = cluster.endpoints(2)
        dead.die()
        victim = cluster.service(endpoints)
        cluster.select(victim, dead, dead, healthy)
        header = IP(src=hostile, dst=NODE_IPS[V4])
        replies = [TCP(sport=objects.TARGET, flags="SA", ack=bits << 16) for bits in range(400)]
        send_packets(dead.namespace, [bytes(header / reply) for reply in replies])
        assert cluster.outcomes(victim, 1, sequence=399 << 16) == {healthy.ip: 1}


def test_rules_report_each_essential_set_if_it_is_full() -> None:
    with FailoverCluster(NFTABLES, "eject") as cluster:
        refusing, healthy = endpoints = cluster.endpoints(2)
        refusing.refuse()
        service = cluster.service(endpoints)
        plain = cluster.service(cluster.endpoints(2))
        cluster.select(service, refusing)
        table = TableWriter(Family.V4, SubprocessRunner(), RulesetPoller(), lambda: None)
        cluster.callback(table.close)
        present = cluster.node.call(table.elements)
        cluster.agent.stop()  # or the agent would undo the test's changes to the table
        late = tcp_segment(
            (healthy.ip, objects.TARGET), (NODE_IPS[V4], 9), flags=SYN | ACK, sequence=1
        )
        # The next test covers the sets that only open connections use.
        handshake_sets = set(sets.ESSENTIAL_SETS) - {"silent", "stalled"}
        for names in [(), *zip(sorted(handshake_sets))]:
            cluster.fill_sets(present, names)
            cluster.outcomes(service, 1, udp=True)
            cluster.outcomes(plain, 1, "external node-port")
            cluster.outcomes(service, 1)
            send_packets(cluster.clients["pod"], [late])
            overflows = cluster.node.call(table.overflows)
            assert tuple(filter(overflows.get, overflows)) == names


def test_rules_report_each_tally_if_it_is_full() -> None:
    with FailoverCluster(NFTABLES, "retry") as cluster:
        refusing, healthy = cluster.endpoints(2)
        refusing.refuse()
        empty, closed = cluster.service([healthy]), cluster.service([refusing])
        cluster.set_endpoints(empty, [])
        remote = cluster.service([healthy], internalTrafficPolicy="Local")
        retried = cluster.service([refusing, healthy])
        cluster.select(retried, refusing)
        table = TableWriter(Family.V4, SubprocessRunner(), RulesetPoller(), lambda: None)
        cluster.callback(table.close)
        present = cluster.node.call(table.elements)
        cluster.agent.stop()  # or the agent would undo the test's changes to the table
        for names in [(), *zip(sets.TALLIES.values())]:
            cluster.fill_sets(present, names)
            for service in (empty, closed, remote):
                cluster.outcomes(service, 1, seconds=0.05)
            assert cluster.outcomes(retried, 1) == {healthy.ip: 1}
            overflows = cluster.node.call(table.overflows)
            assert tuple(filter(overflows.get, overflows)) == names


@pytest.mark.parametrize("name", ["silent", "stalled"])
def test_rules_report_a_full_set_that_hides_a_stalled_connection(name: str) -> None:
    with FailoverCluster(NFTABLES, "eject") as cluster:
        (dead,) = cluster.endpoints(1)
        service = cluster.service([dead])
        table = TableWriter(Family.V4, SubprocessRunner(), RulesetPoller(), lambda: None)
        cluster.callback(table.close)
        present = cluster.node.call(table.elements)
        cluster.agent.stop()  # or the agent would undo the test's changes to the table
        cluster.fill_sets(present, [name])
        with cluster.connect(service, 1) as clients:
            clients.wait()
            dead.die()
            clients.expect(clients.sockets, ask=True)
            until(lambda: cluster.node.call(table.overflows)[name], min_pause=0.2)


@pytest.mark.parametrize(("chain", "name"), [("data", "silent"), ("expect", "unresponsive")])
def test_reply_on_another_cpu_leaves_no_endpoint_under_suspicion(chain: str, name: str) -> None:
    """An extra rule stands in for the other CPU, which pauses reply tracking at the worst time."""
    with FailoverCluster(NFTABLES, "eject") as cluster:
        service = cluster.service(cluster.endpoints(2))
        cluster.agent.stop()  # or the agent would undo the test's changes to the table
        pause = "add @just-replied { ct reply ip saddr timeout 1h }"
        cluster.nft(f"insert rule {TABLE} {chain} {pause}")
        with cluster.connect(service, 1) as clients:
            clients.wait()
            cluster.nft(f"flush set {TABLE} just-replied")
            if chain == "data":
                clients.peers()
            assert "elements" not in cluster.nft(f"list set {TABLE} {name}")


def test_status_and_metric_show_a_full_set() -> None:
    with FailoverCluster(NFTABLES, "retry") as cluster:
        service = cluster.service(cluster.endpoints(2))
        flood = (f"10.0.0.1 . {port} . 10.0.0.2 . 1 timeout 1h" for port in range(65536))
        cluster.nft(f"add element {TABLE} connecting {{ {', '.join(flood)} }}")
        name = "onenth_failover_full_sets"
        cluster.use_until(service, lambda: cluster.agent.metric(name, ip_family="IPv4") == 1)
        status = run_onenth(cluster.node, "status").stdout
    assert "  full sets     connecting: " in status


def test_full_set_never_causes_an_unmasqueraded_retry() -> None:
    """If a full set keeps the rules from tracking a handshake, its retry must not skip SNAT.

    Otherwise, a remote endpoint would reply directly to the client, bypassing this node.
    """
    with FailoverCluster(NFTABLES, "retry") as cluster:
        refusing, silent = cluster.endpoints(2), cluster.endpoints(2)
        hashed = cluster.service(refusing, algorithm="source-hash")
        round_robin = cluster.service(silent, algorithm="round-robin")
        path = "external node-port"
        (own,) = cluster.outcomes(hashed, 1, path)
        next(endpoint for endpoint in refusing if endpoint.ip == own).refuse()
        present = cluster.node.call(FailoverTable(Family.V4).elements)
        cluster.agent.stop()  # or the agent would undo the test's changes to the table

        cluster.fill_sets(present, ["steer-masqueraded"])
        assert cluster.outcomes(hashed, 1, path) == {REFUSED: 1}

        source = f"ip saddr {CLIENT_IPS[V4]}"
        unmasqueraded = count_packets(silent[0].namespace, "prerouting", source)
        for endpoint in silent:
            endpoint.die()
        for name in ("clients", "masqueraded"):
            cluster.fill_sets(present, [name])
            with cluster.connect(round_robin, 1, path) as clients:
                until(lambda: retransmissions(clients.sockets[0]) >= 2)
            assert unmasqueraded() == 0, name


def with_fake_nft(directory: Path, commands: str, mode: int = 0o755) -> list[str]:
    """Return a command prefix that bind-mounts a shell script of ``commands`` over nft."""
    fake = directory / "nft"
    fake.write_text(f"#!/bin/sh\n{commands}\n")
    fake.chmod(mode)
    script = f'mount --bind {fake} {programs.require("nft")} && exec "$@"'
    return ["unshare", "--mount", "--propagation", "private", "sh", "-c", script, "sh"]


def test_hung_nft_blocks_neither_syncs_nor_shutdown(host: Host, tmp_path: Path) -> None:
    """The fake nft hangs until the agent exits, so writing the failover table never finishes."""
    hang = 'test "$1" = --file || exit 1; while kill -0 $PPID; do sleep 0.2; done'
    host.api.put(*WEB)
    agent = host.agent(prefix=with_fake_nft(tmp_path, hang))
    agent.launch()
    agent.wait_rules("10.1.0.2")
    host.api.put(objects.endpoint_slice("web", "10.1.0.3"))
    agent.wait_rules("10.1.0.3")
    assert agent.stop() == 0
    assert not agent.logged("failover unavailable")


@pytest.mark.parametrize(
    ("mode", "error"),
    [(0o644, "nft is not installed"), (0o755, "Operation not supported")],
)
def test_services_work_without_a_working_nft(
    host: Host, tmp_path: Path, mode: int, error: str
) -> None:
    prefix = with_fake_nft(tmp_path, "echo 'Error: Operation not supported' >&2; exit 1", mode)
    host.api.put(*WEB)
    agent = host.agent(prefix=prefix).start()

    assert error in agent.wait_logged("failover unavailable")["error"]
    assert error in agent.get("/statusz", 10249).body
    assert agent.metric("onenth_failover_available", ip_family="IPv4") == 0
    host.api.put(objects.endpoint_slice("web", "10.1.0.3"))
    agent.wait_rules("10.1.0.3")
    assert agent.get("/healthz").status == 200


def test_transient_error_does_not_disable_short_timeouts(host: Host, tmp_path: Path) -> None:
    """The first write of the table fails, and the next must still shorten the SYN timeout.

    Shortening requires conntrack timeout policies. The agent must not conclude from a single error
    that the kernel doesn't support them.
    """
    real = shutil.copy(programs.require("nft"), tmp_path / "real-nft")
    error = "/dev/stdin:1:1-9: Error: Could not process rule: No such file or directory"
    is_first_write = f'[ "$1" = --file ] && mkdir {tmp_path}/failed 2>/dev/null'
    script = f'if {is_first_write}; then echo "{error}" >&2; exit 1; fi; exec {real} "$@"'
    host.agent("--ip-families", "IPv4", prefix=with_fake_nft(tmp_path, script)).start()
    # Wait for a chain: the agent's transaction first adds and deletes an empty table, which can
    # briefly show up in a listing.
    until(lambda: "chain" in listing(host.namespace))
    assert "ct timeout set" in listing(host.namespace)


def test_warning_names_a_user_namespace_as_the_reason(host: Host, tmp_path: Path) -> None:
    """Newer kernels reject the table's packet-rewriting rules in a user namespace."""
    manifests = tmp_path / "web.yaml"
    manifests.write_text(yaml.safe_dump_all(WEB))
    rootless = ["unshare", "--user", "--map-root-user", "--net"]
    text = rules.replace_table(
        read_template(), NodeConfig(Family.V4, "", failover=FailoverLevel.RETRY), {}
    )
    if not host.namespace.run([*rootless, "nft", "-f", "-"], stdin=text, check=False).returncode:
        pytest.skip("this kernel allows rules that rewrite packets in a user namespace")
    agent = host.agent(source=manifests, backend=NFTABLES, prefix=rootless).launch()

    error = agent.wait_logged("failover unavailable")["error"]
    assert "in a user namespace" in error
    assert "Linux 5.13" not in error


def test_warning_names_the_owner_of_the_table_as_the_reason(host: Host) -> None:
    """Another process creates the table with ``flags owner``, so the agent can't write to it.

    Writes fail with the same errno in a user namespace, and the warning must tell the causes apart.
    """
    with host.namespace.popen(["nft", "--interactive"], stdin=subprocess.PIPE) as owner:
        assert owner.stdin
        owner.stdin.write(f"add table {TABLE} {{ flags owner; }}\n")
        owner.stdin.flush()
        until(lambda: listing(host.namespace))
        agent = host.agent().start()

        assert "another process owns" in agent.wait_logged("failover unavailable")["error"]


def test_only_successful_retries_count_as_recovered() -> None:
    """The metric for recovered connections drives an alert about broken pods.

    If failed retries counted too, a client blocked by a NetworkPolicy would fire that alert.
    """
    with FailoverCluster(NFTABLES, "retry") as cluster:
        denied, refusing = cluster.endpoints(2), cluster.endpoints(3)
        for endpoint in denied:
            endpoint.die()
        with cluster.connect(cluster.service(denied), 1):
            until(lambda: cluster.agent.metric("onenth_failover_retries_total", ip_family="IPv4"))
        service = cluster.service(refusing[1:])
        cluster.outcomes(service, 4)
        refusing[0].refuse()
        cluster.select(service, refusing[0])
        cluster.outcomes(service, 3)
        name = "onenth_failover_recovered_connections_total"
        assert cluster.agent.metric(name, ip_family="IPv4") == 3
        for endpoint in refusing[1:]:
            endpoint.refuse()
        assert cluster.outcomes(service, 1) == {REFUSED: 1}
        assert cluster.agent.metric(name, ip_family="IPv4") == 3


@pytest.mark.parametrize("family", [V4, V6])
def test_time_wait_collision_is_not_a_failed_attempt(family: int) -> None:
    """A socket in TIME_WAIT replies with a bare ACK to a SYN whose sequence number is too low.

    The client sends an RST and retransmits. Nothing has failed, so it must get the same endpoint.
    """
    with FailoverCluster(NFTABLES, "eject") as cluster:
        cluster.clients["pod"].write_sysctl("net/ipv4/tcp_timestamps", 0)
        service = cluster.service(cluster.endpoints(4, family), algorithm="source-hash")
        for port in range(20_000, 20_010):
            server = cluster.leave_in_time_wait(service, source_port=port, sequence=1 << 30)
            with cluster.connect(service, 1, source_port=port, sequence=1 << 29) as clients:
                assert clients.wait() == {server: 1}
                assert retransmissions(clients.sockets[0]) > 0
        name = "onenth_failover_recovered_connections_total"
        assert cluster.agent.metric(name, ip_family=objects.FAMILIES[family]) == 0


def test_retry_after_an_unanswered_syn_counts_as_recovered() -> None:
    with FailoverCluster(NFTABLES, "retry") as cluster:
        dead, healthy = endpoints = cluster.endpoints(2)
        dead.die()
        service = cluster.service(endpoints)
        cluster.select(service, dead, healthy)
        assert cluster.outcomes(service, 1) == {healthy.ip: 1}
        name = "onenth_failover_recovered_connections_total"
        assert cluster.agent.metric(name, ip_family="IPv4") == 1


@pytest.mark.parametrize("level", ["retry", "eject"])
def test_requests_on_established_connections_stop_at_the_first_rule(level: str) -> None:
    """The table's first rule is a fast path for requests on established connections.

    Packets that miss the fast path go on to the ``translated`` chain. The test adds a drop rule to
    that chain, so a request only succeeds if it takes the fast path.
    """
    with FailoverCluster(NFTABLES, level) as cluster:
        service = cluster.service(cluster.endpoints(2))
        cluster.agent.stop()  # or the agent would undo the test's changes to the table
        for path in ("pod cluster-ip", "host cluster-ip"):
            with cluster.connect(service, 1, path) as clients:
                clients.wait()
                cluster.nft(
                    f"insert rule {TABLE} translated ct direction original ct status assured drop"
                )
                clients.expect(clients.sockets, ask=True)
                assert failures(clients.wait().elements()) == 0
