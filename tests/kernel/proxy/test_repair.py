"""Test that the agent restores its rules after another program has changed them.

An *audit* is the agent's periodic check that the kernel still has the rules it applied.
"""

import pytest

from tests.support.netns.other_programs import REPAIRED, restore
from tests.support.netns.running import BACKENDS, NFTABLES, Host, Tables, without_history
from tests.support.objects import endpoint, endpoint_slice, service
from tests.support.wait import stays, until

CLUSTER_IP = "10.96.0.1"
WEB_CHAIN = "KUBE-SVC-LOLE4ISW44XBNF3G"  # default/web, TCP
JUMP = '-m comment --comment "kubernetes service portals" -j KUBE-SERVICES'
FORWARD_JUMP = '-m comment --comment "kubernetes forwarding rules" -j KUBE-FORWARD'
FAILURES = "kubeproxy_sync_proxy_rules_iptables_restore_failures_total"


def put_web(host: Host) -> None:
    host.api.put(service("web", CLUSTER_IP), endpoint_slice("web", endpoint("10.0.0.1")))


def without_foreign(tables: Tables) -> Tables:
    """Return the tables without the rules that a test added to simulate another program."""
    return {
        table: {
            chain: [rule for rule in rules if "another tool" not in rule]
            for chain, rules in chains.items()
        }
        for table, chains in without_history(tables).items()
    }


#: Ways in which another program might damage the rules, as ``(table, *iptables-restore lines)``.
SABOTAGE = {
    "nat flushed": ("nat", "-F"),
    "nat flushed and emptied": ("nat", "-F", "-X"),
    "filter flushed and emptied": ("filter", "-F", "-X"),
    "canary of nat gone": ("nat", "-F KUBE-PROXY-CANARY", "-X KUBE-PROXY-CANARY"),
    "one jump gone": ("nat", f"-D PREROUTING {JUMP}"),
    "one of several jumps gone": ("filter", f"-D FORWARD {FORWARD_JUMP}"),
    "a Service's chain flushed": ("nat", f"-F {WEB_CHAIN}"),
    "a Service's chain short-circuited": ("nat", f"-I {WEB_CHAIN} -j RETURN"),
    "a shared chain short-circuited": ("nat", "-I KUBE-MARK-MASQ -j RETURN"),
    "forward rules gone": ("filter", "-F KUBE-FORWARD"),
}


@pytest.mark.parametrize("backend", BACKENDS)
def test_rules_changed_by_another_program_are_restored(host: Host, backend: str) -> None:
    """The agent undoes each change in ``SABOTAGE`` with a single repair.

    The other program's own rules are left alone.
    """
    put_web(host)
    agent = host.agent("--iptables-sync-period", "200ms", backend=backend).start()
    good = without_foreign(agent.tables())
    foreign = '-A FORWARD -m comment --comment "another tool" -j RETURN'
    seen = []
    for number, (table, *lines) in enumerate(SABOTAGE.values(), 1):
        restore(host.namespace, backend, "mangle", foreign)
        restore(host.namespace, backend, table, *lines)

        def repaired(number: int = number) -> bool:
            return len(agent.logged(REPAIRED)) == number and without_foreign(agent.tables()) == good

        until(repaired, what=agent.recent_log)
        seen.append("another tool" in str(agent.tables()["mangle"]))

    assert WEB_CHAIN in good["nat"]
    assert seen == [True] * len(SABOTAGE)
    assert agent.metric(FAILURES, ip_family="IPv4") == 0
    audits = "onenth_audit_rounds_total"
    assert agent.metric(audits, ip_family="IPv4", result="different") == len(SABOTAGE)


@pytest.mark.parametrize("backend", BACKENDS)
def test_a_flush_is_repaired_without_an_audit(host: Host, backend: str) -> None:
    """So is a second one, which leaves the table just as the agent saw it after the first."""
    put_web(host)
    agent = host.agent("--iptables-sync-period", "1h", backend=backend).start()
    good = agent.tables()

    def flush_and_wait() -> None:
        restore(host.namespace, backend, "mangle", "-X")
        restore(host.namespace, backend, "nat", "-F")
        until(lambda: agent.tables() == good, what=agent.recent_log)

    flush_and_wait()
    assert stays(lambda: agent.tables() == good, 1)  # long enough for a poll
    flush_and_wait()


def test_nftables_mode_repairs_its_table_and_ignores_other_tables(host: Host) -> None:
    """Outside changes to the ``onenth`` table are reverted, while other changes trigger no sync."""
    nft = ["nft", "add table ip other; add chain ip other mine"]
    put_web(host)
    agent = host.agent("--iptables-sync-period", "300ms", backend=NFTABLES).start()
    syncs = len(agent.logged("synced"))
    host.namespace.run(nft)
    host.namespace.run(["xtables-nft-multi", "iptables", "-A", "INPUT", "-j", "ACCEPT"])
    until(
        lambda: (
            (agent.metric("onenth_audit_rounds_total", ip_family="IPv4", result="same") or 0) >= 2
        )
    )
    undisturbed = len(agent.logged("synced")) == syncs

    host.namespace.run(["nft", f"delete element ip onenth services {{ {CLUSTER_IP} . tcp . 80 }}"])
    agent.wait_rules(f"{CLUSTER_IP} . tcp . 80", table="onenth", chain="services")
    host.namespace.run(["nft", "insert rule ip onenth translate drop"])
    until(lambda: "drop" not in agent.tables()["onenth"]["translate"])
    host.namespace.run(["nft", "add chain ip onenth foreign; add rule ip onenth foreign drop"])
    until(lambda: "foreign" not in agent.tables()["onenth"])
    host.namespace.run(["nft", "delete table ip onenth"])
    agent.wait_rules(f"{CLUSTER_IP} . tcp . 80", table="onenth", chain="services")

    assert undisturbed
    assert "table ip other" in host.namespace.run(["nft", "list", "tables"]).stdout
