"""Tests how iptables mode handles conflicting programs, failed restores and held locks.

These are faults that users have reported. A *restore* is one run of iptables-restore. ``Shim``
wraps the iptables binaries so that a test can stall or fail a restore whose input matches a
pattern. An *audit* is the agent's periodic check that the kernel still has the rules it applied.
"""

import fcntl
import os
from pathlib import Path

import pytest

from tests.support.commands import onenth
from tests.support.netns.other_programs import restore
from tests.support.netns.running import BACKENDS, LOCALHOST_NODE_PORTS, Host, RunningAgent, iptables
from tests.support.netns.shim import Shim
from tests.support.objects import endpoint, endpoint_slice, port, service
from tests.support.wait import stays, until

CLUSTER_IP_A, CLUSTER_IP_B, POD = "10.96.0.1", "10.96.0.2", "10.0.0.1"
EVERY_BACKEND = pytest.mark.parametrize("backend", BACKENDS)
#: Audit every second, so that tests don't have to wait long for the next audit.
FAST_AUDITS = ("--iptables-sync-period", "1s")
FAILURES = "kubeproxy_sync_proxy_rules_iptables_restore_failures_total"
PARTIAL_FAILURES = "kubeproxy_sync_proxy_rules_iptables_partial_restore_failures_total"


def put_service_a(host: Host, *ips: str) -> None:
    """Create the Service default/a with the given endpoint IPs, or with ``POD`` by default."""
    host.api.put(service("a", CLUSTER_IP_A), endpoint_slice("a", *map(endpoint, ips or (POD,))))


def test_repeated_changes_by_another_program_are_reported_as_a_conflict(host: Host) -> None:
    """Every change is repaired, but the conflict is logged only once.

    The agent also emits an Event and sets a metric, which clears when the changes stop.
    """
    put_service_a(host)
    agent = host.agent("--iptables-sync-period", "300ms").start()
    metric = "onenth_rules_contested"
    before = agent.metric(metric, ip_family="IPv4")

    def sabotaged() -> bool:
        restore(host.namespace, "nft", "nat", "-F KUBE-SERVICES")
        until(lambda: "-d 10.96.0.1/32" in agent.rules(), what=agent.recent_log)
        return agent.metric(metric, ip_family="IPv4") == 1

    until(sabotaged, what=agent.recent_log)
    event = until(lambda: [e for e in host.api.events if e["reason"] == "ProxyConflict"])[0]
    until(lambda: agent.metric(metric, ip_family="IPv4") == 0, what=agent.recent_log)

    message = "another program keeps changing the rules, restoring them each time"
    assert before == 0
    assert [line["family"] for line in agent.logged(message)] == ["IPv4"]
    assert "kube-proxy" in event["note"]
    assert agent.logged("conflict with another program resolved", family="IPv4")
    assert agent.metric(metric, ip_family="IPv6") == 0


@EVERY_BACKEND
def test_partial_sync_falls_back_to_a_full_sync_if_a_chain_is_missing(
    host: Host, tmp_path: Path, backend: str
) -> None:
    """The nat table is wiped during a partial sync, which fails once. A full sync repairs it."""
    host.api.put(service("web", CLUSTER_IP_A), endpoint_slice("web", endpoint(POD)))
    host.api.put(service("b", CLUSTER_IP_B), endpoint_slice("b", endpoint("10.0.0.2")))
    shim = Shim(tmp_path)
    agent = host.agent("--iptables-sync-period", "1h", backend=backend, prefix=shim.prefix).start()
    # Wipe the table while the partial sync is stalled. If it were wiped earlier, the agent might
    # repair the table before the partial sync starts.
    shim.hold("10.0.0.9")
    host.api.put(endpoint_slice("web", endpoint("10.0.0.9")))
    until(lambda: "10.0.0.9" in "".join(shim.inputs()), what=agent.recent_log)
    restore(host.namespace, backend, "nat", "-F", "-X")
    shim.hold(None)
    agent.wait_rules("10.0.0.9:8080")
    agent.wait_rules("10.0.0.2:8080")

    assert agent.metric(PARTIAL_FAILURES, ip_family="IPv4") == 1
    assert agent.metric(FAILURES, ip_family="IPv4") == 1
    assert "KUBE-SERVICES" in str(agent.tables()["nat"]["PREROUTING"])


def test_a_failed_sync_names_the_rejected_rule_and_its_service(host: Host) -> None:
    """Another program has deleted a chain that the rule jumps to. nft would only blame COMMIT."""
    put_service_a(host)
    agent = host.agent("--iptables-sync-period", "1h", backend="legacy").start()
    chains = {name[:8]: name for name in agent.tables()["nat"]}
    svc, sep = chains["KUBE-SVC"], chains["KUBE-SEP"]
    restore(host.namespace, "legacy", "nat", f"-F {svc}", f"-F {sep}", f"-X {sep}")
    put_service_a(host, POD, "10.0.0.2")

    line = agent.wait_logged("sync failed")

    assert (line["table"], line["service"]) == ("nat", "default/a")
    assert line["rule"].startswith(f"-A {svc} ")
    assert line["rule"].endswith(f" -j {sep}")


@EVERY_BACKEND
def test_a_write_does_not_adopt_a_snapshot_that_was_restored_just_before_it(
    host: Host, tmp_path: Path, backend: str
) -> None:
    """The write's own chains would apply cleanly, and leave ``a`` with its former endpoint."""
    put_service_a(host)
    host.api.put(service("b", CLUSTER_IP_B), endpoint_slice("b", "10.0.0.2"))
    shim = Shim(tmp_path)
    agent = host.agent("--iptables-sync-period", "1h", backend=backend, prefix=shim.prefix).start()
    snapshot = iptables(host.namespace, backend, "save")
    host.api.put(endpoint_slice("a", "10.0.0.8"))
    agent.wait_rules("10.0.0.8:8080")
    shim.hold("10.0.0.9")
    host.api.put(endpoint_slice("b", "10.0.0.9"))
    until(lambda: "10.0.0.9" in "".join(shim.inputs()), what=agent.recent_log)

    host.namespace.run([f"iptables-{backend}-restore", "-w"], stdin=snapshot)
    shim.hold(None)

    agent.wait_rules("10.0.0.9:8080")
    agent.wait_rules("10.0.0.8:8080")


@pytest.mark.parametrize(("backend", "period"), [("nft", 2), ("legacy", 1)])
def test_a_failed_sync_loses_no_changes(
    host: Host, tmp_path: Path, backend: str, period: int
) -> None:
    """A failed sync is retried as a full sync, without needing another API event.

    /healthz returns 503 once the change has been pending too long, and 200 after a successful sync.
    The failures are in IPv4, and don't affect IPv6.
    """
    put_service_a(host)
    host.api.put(service("b", CLUSTER_IP_B), endpoint_slice("b", endpoint("10.0.0.2")))
    shim = Shim(tmp_path)
    agent = host.agent(
        "--iptables-sync-period", f"{period}s", backend=backend, prefix=shim.prefix
    ).start()
    healthy = agent.get("/healthz").status
    shim.fail("10.0.0.9")
    host.api.put(endpoint_slice("a", endpoint("10.0.0.9")))  # an endpoint changes
    host.api.put(endpoint_slice("b"))  # b loses its only endpoint
    host.api.put(endpoint_slice("b", endpoint("10.0.0.2")))  # and gets it back
    until(lambda: agent.get("/healthz").status == 503, what=agent.recent_log)
    ready = agent.get("/readyz").status
    failed = until(lambda: len(lines := agent.logged("sync failed")) >= 3 and lines)
    shim.fail(None)
    agent.wait_rules("10.0.0.9:8080")
    until(lambda: agent.get("/healthz").status == 200, what=agent.recent_log)

    assert (healthy, ready) == (200, 200)
    assert "10.0.0.2:8080" in str(agent.tables()["nat"])
    assert f"{POD}:8080" not in str(agent.tables()["nat"])
    assert {line["family"] for line in failed} == {"IPv4"}
    assert [line["full"] for line in failed] == [False] + [True] * (len(failed) - 1)
    assert failed[0]["retry_seconds"] == 1
    failures = agent.metric(FAILURES, ip_family="IPv4")
    assert failures is not None
    assert failures >= 3
    assert agent.metric(PARTIAL_FAILURES, ip_family="IPv4") == 1
    assert agent.metric(FAILURES, ip_family="IPv6") == 0


@pytest.fixture(name="without_ipv6_marks")
def _without_ipv6_marks(host: Host, tmp_path: Path) -> RunningAgent:
    """Return an agent whose IPv6 syncs keep failing because ip6tables rejects the MARK target.

    Its only Service is IPv4. The fixture waits for three failed syncs, so that the health check's
    timeout (twice the sync period) has expired by the time the test starts.
    """
    put_service_a(host)
    shim = Shim(tmp_path)
    shim.refuse("-j MARK", program="ip6tables")
    agent = host.agent("--iptables-sync-period", "200ms", prefix=shim.prefix).start()
    until(lambda: len(agent.logged("sync failed", family="IPv6")) >= 3, what=agent.recent_log)
    return agent


def test_failing_family_without_services_leaves_the_node_healthy(
    host: Host, without_ipv6_marks: RunningAgent
) -> None:
    """The log and ``onenth status`` still show the error, and suggest setting ``ipFamilies``."""
    agent = without_ipv6_marks
    line = agent.logged("sync failed")[-1]
    status = " ".join(host.namespace.call(lambda: onenth("status")).output.split())

    assert [agent.get(path).status for path in ("/readyz", "/healthz", "/livez")] == [200] * 3
    assert not status.startswith("syncs are failing")
    for text in (status.partition("latest events")[0], f"{line['error']} {line['remedy']}"):
        assert "injected" in text
        assert "set ipFamilies (--ip-families) to IPv4" in text
    assert host.api.events == []


def test_failing_family_makes_the_node_unhealthy_while_it_has_a_service(
    host: Host, without_ipv6_marks: RunningAgent
) -> None:
    """/healthz and /readyz return 503, but /livez stays at 200 because a restart wouldn't help."""
    agent = without_ipv6_marks
    host.api.put(service("b", "fd00:96::2"))
    until(lambda: agent.get("/healthz").status == 503, what=agent.recent_log)
    assert [agent.get(path).status for path in ("/readyz", "/livez")] == [503, 200]

    host.api.delete("Service", "b")
    until(lambda: agent.get("/healthz").status == 200, what=agent.recent_log)


def test_liveness_fails_while_the_main_loop_hangs(host: Host, tmp_path: Path) -> None:
    put_service_a(host)
    shim = Shim(tmp_path)
    agent = host.agent(*FAST_AUDITS, prefix=shim.prefix).start()
    shim.hold("10.0.0.9")
    host.api.put(endpoint_slice("a", endpoint("10.0.0.9")))
    until(lambda: agent.get("/livez").status == 503, what=agent.recent_log)
    shim.hold(None)
    until(lambda: agent.get("/livez").status == 200, what=agent.recent_log)


@EVERY_BACKEND
def test_rejected_service_is_quarantined_and_reported(
    host: Host, tmp_path: Path, backend: str
) -> None:
    """A Service whose rules the kernel rejects is left out (quarantined) so that others can sync.

    The log, a metric and an Event report this. The quarantine ends once the Service is fixed.
    """
    put_service_a(host)
    shim = Shim(tmp_path)
    agent = host.agent(*FAST_AUDITS, backend=backend, prefix=shim.prefix).start()
    shim.refuse("10.0.0.66")
    host.api.put(
        service("bad", CLUSTER_IP_B), endpoint_slice("bad", endpoint("10.0.0.66")),
        service("c", "10.96.0.3"), endpoint_slice("c", endpoint("10.0.0.3")),
    )  # fmt: skip
    agent.wait_rules("10.0.0.3:8080")
    line = agent.wait_logged("Service quarantined, the kernel rejected its rules")
    until(lambda: agent.metric("onenth_quarantined_services", ip_family="IPv4") == 1)
    event = until(lambda: [e for e in host.api.events if e["reason"] == "ServiceQuarantined"])[0]
    health = agent.get("/healthz").status
    shim.refuse(None)
    host.api.put(endpoint_slice("bad", endpoint("10.0.0.67")))
    agent.wait_rules("10.0.0.67:8080")

    assert line["service"] == "default/bad"
    assert "default/bad" in event["note"]
    assert event["regarding"]["kind"] == "Service"
    assert health == 200
    until(lambda: agent.metric("onenth_quarantined_services", ip_family="IPv4") == 0)


def test_held_xtables_lock_delays_the_sync_and_is_reported(host: Host, tmp_path: Path) -> None:
    """While another process holds the lock, syncs fail and /healthz returns 503.

    The pending change is applied once the lock is released. Only iptables-legacy uses this lock.
    """
    put_service_a(host)
    lock = tmp_path / "lock"
    agent = host.agent(*FAST_AUDITS, backend="legacy", environment={"XTABLES_LOCKFILE": str(lock)})
    agent.start()
    before = agent.tables()
    descriptor = os.open(lock, os.O_RDWR | os.O_CREAT)
    fcntl.flock(descriptor, fcntl.LOCK_EX)
    host.api.put(endpoint_slice("a", endpoint("10.0.0.2")))
    line = agent.wait_logged("sync failed")
    until(lambda: agent.get("/healthz").status == 503, what=agent.recent_log)
    during = agent.tables()
    os.close(descriptor)
    agent.wait_rules("10.0.0.2:8080")

    assert line["error_kind"] == "locked"
    assert line["seconds"] > 4  # iptables-restore waits 5 s for the lock
    assert during == before
    assert (agent.metric(FAILURES, ip_family="IPv4") or 0) >= 1
    until(lambda: agent.get("/healthz").status == 200, what=agent.recent_log)


def test_held_xtables_lock_does_not_fail_a_node_without_changes(host: Host, tmp_path: Path) -> None:
    put_service_a(host)
    lock = tmp_path / "lock"
    flags = ("--iptables-sync-period", "200ms")
    agent = host.agent(*flags, backend="legacy", environment={"XTABLES_LOCKFILE": str(lock)})
    agent.start()

    def clean_audits() -> float:
        return agent.metric("onenth_audit_rounds_total", ip_family="IPv4", result="same") or 0

    with lock.open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        enough = clean_audits() + 3
        until(lambda: clean_audits() >= enough, what=agent.recent_log)

        assert agent.get("/healthz").status == 200


def test_xtables_lock_held_at_startup_does_not_disable_an_ip_family(
    host: Host, tmp_path: Path
) -> None:
    """A lock timeout must be retried, not taken to mean that the IP family is unsupported.

    Otherwise the agent would run without that family's rules while appearing healthy, so the
    kubelet would never restart it.
    """
    put_service_a(host)
    lock = tmp_path / "lock"
    agent = host.agent(backend="legacy", environment={"XTABLES_LOCKFILE": str(lock)})
    with lock.open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        agent.launch().wait_logged("cannot check the node, retrying")
    agent.wait_rules(f"{POD}:8080")

    assert not agent.logged("IP family unavailable")


def test_idle_agent_stays_healthy(host: Host) -> None:
    """/healthz stays at 200 through ten sync periods without any API events.

    The sync timestamp metrics are set even for IPv6, which has no Services.
    """
    put_service_a(host)
    agent = host.agent("--iptables-sync-period", "200ms").start()

    assert stays(lambda: agent.get("/healthz").status == 200, 2)
    for name in ("last_timestamp", "last_queued_timestamp"):
        metric = f"kubeproxy_sync_proxy_rules_{name}_seconds"
        assert (agent.metric(metric, ip_family="IPv6") or 0) > 1_600_000_000


@pytest.mark.usefixtures("counters")
@pytest.mark.parametrize("both", [True, False], ids=["both", "localhost only"])
def test_rules_omit_the_counter_if_the_kernel_rejects_the_nfacct_match(
    host: Host, tmp_path: Path, *, both: bool
) -> None:
    """Creating an nfacct counter succeeds, but rules that refer to the counter are rejected.

    The agent must log the problem and sync anyway. It has one counter for INVALID packets and one
    for localhost node ports. If only the localhost counter is rejected, the other stays in use.
    """
    host.api.put(
        service("a", CLUSTER_IP_A, type="NodePort", ports=[port(node_port=30001)]),
        endpoint_slice("a", endpoint(POD)),
    )
    shim = Shim(tmp_path)
    shim.refuse("-m nfacct" if both else "localhost_nps_accepted_pkts")
    agent = host.agent(LOCALHOST_NODE_PORTS, prefix=shim.prefix).start()
    invalid = agent.tables()["filter"]["KUBE-FORWARD"][2]  # after the localnet guard
    name = "kubeproxy_iptables_ct_state_invalid_dropped_packets_total"

    assert f"{POD}:8080" in str(agent.tables()["nat"])
    assert "--ctstate INVALID" in invalid
    assert ("nfacct" in invalid) is not both
    assert "localhost_nps" not in str(agent.tables())
    lines = agent.logged("rules without nfacct counter")
    assert len(lines) == (4 if both else 2)  # one for each family and counter
    assert agent.metric(FAILURES, ip_family="IPv4") == 0
    assert (agent.metric(name) is None) is both


BE_LIBERAL_SYSCTL = "net/netfilter/nf_conntrack_tcp_be_liberal"


def has_ctstate_invalid_rule(agent: RunningAgent) -> list[bool]:
    """Return whether KUBE-FORWARD starts with the rule for INVALID packets, as ``[IPv4, IPv6]``."""
    chains = [agent.tables(family)["filter"]["KUBE-FORWARD"] for family in ("IPv4", "IPv6")]
    return ["INVALID" in chain[0] for chain in chains]


@pytest.mark.parametrize(("content", "present"), [("", True), ("many", True), ("2", False)])
def test_ctstate_invalid_rule_is_omitted_only_for_a_nonzero_number(
    host: Host, tmp_path: Path, content: str, *, present: bool
) -> None:
    """A non-numeric nf_conntrack_tcp_be_liberal, faked with a bind mount, is treated as 0."""
    fake_sysctl = tmp_path / "odd"
    fake_sysctl.write_text(content, encoding="utf-8")
    mount = f'mount --bind {fake_sysctl} /proc/sys/{BE_LIBERAL_SYSCTL} && exec "$@"'
    prefix = ["unshare", "--mount", "--propagation", "private", "sh", "-c", mount, "sh"]
    agent = host.agent(prefix=prefix).start()

    assert has_ctstate_invalid_rule(agent) == [present] * 2
    assert agent.metric("onenth_conntrack_tcp_be_liberal") == (
        int(content) if content == "2" else None
    )


@pytest.mark.parametrize(
    ("rule", "shown"),
    [("meta priority set 5", "priority set"), ("fib daddr type local accept", "fib daddr")],
)
def test_rule_that_iptables_cannot_print_is_removed_only_from_proxy_chains(
    host: Host, rule: str, shown: str
) -> None:
    """A native nft rule is removed from the ``KUBE-*`` chains, but left in INPUT.

    Because of the rule in INPUT, iptables-save can't print the filter table at all. Even so, syncs
    continue and don't duplicate the jumps in INPUT.
    """

    def listed(*what: str) -> str:
        return host.namespace.run(["nft", "list", *what]).stdout

    def write(chain: str) -> None:
        host.namespace.run(["nft", "add", "rule", "ip", "filter", chain, *rule.split()])

    put_service_a(host)
    host.agent(*FAST_AUDITS, backend="nft").start()
    jumps = listed("chain", "ip", "filter", "INPUT").count("jump KUBE-")
    write("INPUT")
    for proxy_chain in ("KUBE-FORWARD", "KUBE-EXTERNAL-SERVICES"):
        write(proxy_chain)
    until(lambda: listed("table", "ip", "filter").count(shown) == 1)
    host.api.put(service("b", CLUSTER_IP_B), endpoint_slice("b", endpoint("10.0.0.2")))
    until(lambda: "10.0.0.2" in listed("table", "ip", "nat"))
    write("INPUT")

    assert jumps
    assert stays(lambda: listed("chain", "ip", "filter", "INPUT").count("jump KUBE-") == jumps, 3.0)
