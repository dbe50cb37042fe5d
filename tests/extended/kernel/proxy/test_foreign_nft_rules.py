"""Tests iptables mode when another program has added native nft rules to iptables-nft's tables.

iptables-nft can't print these *foreign* rules, yet onenth still has to read its own rules from the
same tables.
"""

import functools
from pathlib import Path

import pytest

from agent.diagnostics.testbed.namespaces import Namespace
from agent.diagnostics.testbed.testbed import NODE_IPS, Testbed
from tests.support import objects
from tests.support.netns.forked import run_onenth
from tests.support.netns.other_programs import REPAIRED, restore
from tests.support.netns.running import Host, RunningAgent, serve_api
from tests.support.wait import until

CLUSTER_IP = "10.96.0.10"
#: The native nft form of ``-o eth9 -j MASQUERADE``, as written by ``iptables-restore-translate``.
#: If a table has such a rule, iptables-nft-save prints none of that table's rules.
MASQUERADE = """
add table ip nat
add chain ip nat POSTROUTING { type nat hook postrouting priority 100; policy accept; }
add rule ip nat POSTROUTING oifname "eth9" counter masquerade
"""
#: Native nft rules, keyed by table and chain. Each stops iptables-nft from printing its chain.
FOREIGN_RULES = {
    "nat POSTROUTING": "oifname eth9 snat to 192.0.2.10",
    "filter INPUT": "iifname eth9 ct state new drop",
}
WEB = (
    objects.service("web", CLUSTER_IP),
    objects.endpoint_slice("web", objects.endpoint("10.0.0.1")),
)


def test_services_work_alongside_a_native_nft_rule(tmp_path: Path) -> None:
    """The foreign rule survives, and a restart doesn't duplicate the jump to KUBE-POSTROUTING."""
    with Testbed(pods=1) as testbed, serve_api(testbed.node) as api:
        testbed.serve()
        testbed.node.run(["nft", "-f", "-"], stdin=MASQUERADE)
        endpoint = objects.endpoint(testbed.pods[0].ips[0])
        web = objects.service("web", CLUSTER_IP), objects.endpoint_slice("web", endpoint)
        api.put(objects.node(*NODE_IPS), *web)
        agent = RunningAgent(testbed.node, tmp_path, api)
        agent.start().stop()
        agent.start()
        clients = testbed.connect(testbed.client, CLUSTER_IP, 80, count=5)
        postrouting = testbed.node.run(["nft", "list", "chain", "ip", "nat", "POSTROUTING"]).stdout
        agent.stop()

    assert (clients.answered, clients.failures) == (5, {})
    assert postrouting.count("jump KUBE-POSTROUTING") == 1
    assert 'oifname "eth9" counter' in postrouting


@pytest.mark.parametrize(
    ("table", "name", "rule"),
    [("filter", "own", "ct state new accept"), ("nat", "INPUT", "accept")],
)
def test_syncs_and_repairs_work_alongside_a_foreign_base_chain(
    host: Host, table: str, name: str, rule: str
) -> None:
    """Add a base chain with a nonstandard name or priority, which iptables-nft can't list.

    The agent must still write its rules, and restore its jump after OUTPUT is flushed.
    """
    chains = f"chain {name} {{ type {table} hook input priority 5; }}; chain other {{ {rule}; }}"
    host.namespace.run(["nft", f"table ip {table} {{ {chains}; }}"])
    host.api.put(*WEB)
    agent = host.agent("--iptables-sync-period", "500ms").start()

    def listing(chain: str) -> str:
        return host.namespace.run(["nft", f"list chain ip {chain}"]).stdout

    assert CLUSTER_IP in listing("nat KUBE-SERVICES")
    restore(host.namespace, "nft", table, "-F OUTPUT")
    until(lambda: "jump KUBE-SERVICES" in listing(f"{table} OUTPUT"), what=agent.recent_log)


def add_foreign_rules(namespace: Namespace) -> None:
    """In both the nat and filter tables, use nft to append a rule that iptables can't print."""
    commands = "\n".join(f"add rule ip {chain} {rule}" for chain, rule in FOREIGN_RULES.items())
    namespace.run(["nft", "-f", "-"], stdin=commands)


def test_syncs_and_audits_see_all_chains(host: Host) -> None:
    """The foreign rules don't cause needless repairs.

    While the agent is stopped, the test adds the foreign rules and a stale KUBE-SVC chain. On
    restart, the agent must delete that chain. The test then flushes KUBE-SERVICES,
    which the agent must repair exactly once.
    """
    host.api.put(*WEB)
    agent = host.agent("--iptables-sync-period", "500ms").start()
    before = agent.tables()
    agent.stop()
    add_foreign_rules(host.namespace)
    restore(host.namespace, "nft", "nat", ":KUBE-SVC-AAAAAAAAAAAAAAAA - [0:0]")
    agent.start()
    restore(host.namespace, "nft", "nat", "-F KUBE-SERVICES")
    agent.wait_logged(REPAIRED)
    audits = functools.partial(
        agent.metric, "onenth_audit_rounds_total", ip_family="IPv4", result="same"
    )
    audits_so_far = audits() or 0
    until(lambda: (audits() or 0) > audits_so_far + 1)
    agent.stop()
    for name in FOREIGN_RULES:
        chain = ["ip", *name.split()]
        listed = host.namespace.run(["nft", "-a", "list", "chain", *chain]).stdout
        (handle,) = (line.split()[-1] for line in listed.splitlines() if "eth9" in line)
        host.namespace.run(["nft", "delete", "rule", *chain, "handle", handle])

    assert len(agent.logged(REPAIRED)) == 1
    assert agent.tables() == before


def test_commands_see_all_chains(host: Host) -> None:
    """verify and cleanup succeed despite the foreign rules, which cleanup leaves in place."""
    # verify reports a problem if the node has no route to an endpoint.
    host.namespace.run(["ip", "route", "add", "default", "dev", "lo"])
    host.api.put(*WEB)
    agent = host.agent().start()
    add_foreign_rules(host.namespace)
    verified = run_onenth(host.namespace, "verify")
    agent.stop()
    cleaned = run_onenth(host.namespace, "cleanup")
    left = host.namespace.run(["nft", "list", "ruleset"]).stdout

    for result in (verified, cleaned):
        assert result.returncode == 0, result
    assert "KUBE-S" not in left
    assert left.count("eth9") == len(FOREIGN_RULES)
