"""Test that each kind of change by another program is repaired, in every table that we write.

Each test runs one agent through several changes, but too few for its repairs to back off much.
"""

from pathlib import Path

import pytest

from tests.support.netns.other_programs import restore
from tests.support.netns.running import (
    BACKENDS,
    NFTABLES,
    Host,
    RunningAgent,
    Tables,
    nftables_objects,
    without_history,
)
from tests.support.netns.shim import Shim
from tests.support.objects import endpoint, endpoint_slice, service
from tests.support.wait import until

WEB_CHAIN = "KUBE-SVC-LOLE4ISW44XBNF3G"  # default/web, TCP
MARK_MASQ = "-j MARK --or-mark"
FAILOVER = "onenth-failover"
NO_AUDITS = "1h"
FLUSH = "flush table ip onenth; flush map ip onenth services; flush map ip onenth tcp-endpoints"


def start_agent(host: Host, backend: str, period: str = "200ms") -> RunningAgent:
    host.api.put(service("web", "10.96.0.1"), endpoint_slice("web", endpoint("10.0.0.1")))
    return host.agent("--iptables-sync-period", period, backend=backend).start()


@pytest.mark.parametrize("backend", BACKENDS)
def test_iptables_rules_are_repaired(host: Host, backend: str) -> None:
    agent = start_agent(host, backend)
    intact = agent.tables()["nat"]

    def is_repaired() -> bool:
        chains = agent.tables()["nat"]
        # A jump to a renamed chain now belongs to the other program, so the agent leaves it alone.
        ours = {name: [rule for rule in chains[name] if "RENAMED" not in rule] for name in chains}
        return intact.items() <= ours.items()

    for lines in (
        ["-F"],
        ["-F KUBE-SERVICES", f"-F {WEB_CHAIN}", f"-X {WEB_CHAIN}"],
        ["-E KUBE-SERVICES RENAMED-ROOT"],
        [f"-E {WEB_CHAIN} RENAMED-SERVICE"],
        [f"-R KUBE-MARK-MASQ 1 {MARK_MASQ} 0x1"],
    ):
        restore(host.namespace, backend, "nat", *lines)
        until(is_repaired, what=agent.recent_log)


@pytest.mark.parametrize("backend", [*BACKENDS, NFTABLES])
def test_an_edited_root_chain_is_rewritten_without_a_full_sync(host: Host, backend: str) -> None:
    agent = start_agent(host, backend, NO_AUDITS)
    intact = agent.tables()

    if backend == NFTABLES:
        host.namespace.run(["nft", "insert rule ip onenth filter-forward accept"])
    else:
        restore(host.namespace, backend, "nat", "-I KUBE-POSTROUTING -j RETURN")
    agent.wait_logged("synced", family="IPv4", full=False, transactions=1)

    assert agent.tables() == intact
    assert len(agent.logged("synced", family="IPv4", full=True)) == 1


@pytest.mark.parametrize(
    ("backend", "save", "load"),
    [
        *(
            (backend, f"iptables-{backend}-save", f"iptables-{backend}-restore -w {option}")
            for backend in BACKENDS
            for option in ("", "--noflush")
        ),
        (NFTABLES, "echo flush ruleset; nft list ruleset", "nft -f -"),
        (NFTABLES, f"echo '{FLUSH}'; nft list table ip onenth", "nft -f -"),
    ],
)
def test_a_restored_snapshot_is_noticed_without_an_audit(
    host: Host, backend: str, save: str, load: str
) -> None:
    """The root chains look right in the snapshot. Only the Service's endpoints are outdated."""
    agent = start_agent(host, backend, NO_AUDITS)
    snapshot = host.namespace.run(["sh", "-c", save]).stdout
    host.api.put(endpoint_slice("web", "10.0.0.2", "10.0.0.3"))
    agent.wait_logged("synced", family="IPv4", full=False, services=1)

    host.namespace.run(load.split(), stdin=snapshot)

    until(lambda: "10.0.0.1" not in str(agent.tables()), what=agent.recent_log)
    assert "10.0.0.2" in str(agent.tables())


def test_a_flush_during_a_full_sync_is_noticed_without_an_audit(host: Host, tmp_path: Path) -> None:
    """The sync's write of the mangle canary changes nothing, so it must not hide another commit."""
    host.api.put(service("web", "10.96.0.1"), endpoint_slice("web", endpoint("10.0.0.1")))
    shim = Shim(tmp_path)
    flags = ("--iptables-sync-period", NO_AUDITS, "--failover", "none")
    agent = host.agent(*flags, prefix=shim.prefix).start()
    until(lambda: any("-S KUBE-MARK-MASQ" in text for text in shim.inputs()))  # the first poll
    shim.hold("10.0.0.1")
    restore(host.namespace, "nft", "nat", "-F")
    until(lambda: sum("10.0.0.1" in text for text in shim.inputs()) == 2, what=agent.recent_log)

    restore(host.namespace, "nft", "filter", "-F")
    shim.hold(None)

    agent.wait_rules("KUBE-FORWARD", table="filter", chain="FORWARD")


def read_nftables(host: Host) -> Tables:
    """Read the Service table and the failover table. A dormant table counts as missing."""
    if "dormant" in host.namespace.run(["nft", "list", "ruleset"]).stdout:
        return {}
    names = ("onenth", FAILOVER)
    return without_history({name: nftables_objects(host.namespace, name, "IPv4") for name in names})


def change_nftables(host: Host, command: str) -> None:
    """Run an nft command on both the Service table and the failover table, in one transaction."""
    commands = [
        command.format(table="ip onenth", chain="filter-forward", set="cluster-ips"),
        command.format(table=f"ip {FAILOVER}", chain="steer-output", set="retry-tcp"),
    ]
    host.namespace.run(["nft", "; ".join(commands)])


def test_nftables_rules_are_repaired(host: Host) -> None:
    agent = start_agent(host, NFTABLES)
    intact = read_nftables(host)

    for command in (
        "flush ruleset",
        "flush chain {table} {chain}; delete chain {table} {chain}",
        "rename chain {table} {chain} renamed",
        "add chain {table} {chain} {{ policy drop; }}",
    ):
        change_nftables(host, command)
        until(lambda: read_nftables(host) == intact, what=agent.recent_log)


def test_nftables_changes_that_leave_the_rules_alone_are_repaired(host: Host) -> None:
    agent = start_agent(host, NFTABLES)
    intact = read_nftables(host)

    for command in ("flush set {table} {set}", "add table {table} {{ flags dormant; }}"):
        change_nftables(host, command)
        until(lambda: read_nftables(host) == intact, what=agent.recent_log)


def test_a_stray_nftables_chain_is_deleted_even_if_it_has_no_rules(host: Host) -> None:
    agent = start_agent(host, NFTABLES)
    intact = agent.tables()

    chain = "stray { type filter hook forward priority 0; policy drop; }"
    host.namespace.run(["nft", f"add chain ip onenth {chain}"])

    until(lambda: agent.tables() == intact, what=agent.recent_log)


def test_a_flushed_map_is_refilled_without_an_audit(host: Host) -> None:
    agent = start_agent(host, NFTABLES, NO_AUDITS)

    host.namespace.run(["nft", "flush map ip onenth tcp-endpoints"])

    agent.wait_rules("10.0.0.1", table="onenth", chain="tcp-endpoints")


def test_a_flushed_top_level_chain_is_refilled_without_an_audit(host: Host) -> None:
    """All TCP Services with one endpoint share this chain."""
    agent = start_agent(host, NFTABLES, NO_AUDITS)
    intact = agent.tables()

    host.namespace.run(["nft", "flush chain ip onenth tcp-cluster-1"])

    until(lambda: agent.tables() == intact, what=agent.recent_log)


@pytest.mark.parametrize(
    ("algorithm", "command"),
    [
        ("random", "add element ip onenth tcp-endpoints { 10.96.0.1 . 80 . 1 : 10.0.0.9 . 80 }"),
        ("round-robin", "flush map ip onenth map-0-tcp-endpoints"),
        ("round-robin", "flush chain ip onenth tcp-cluster-1-map-0-default/web/tcp//round-robin"),
        ("source-hash", "flush chain ip onenth everywhere-default/web/tcp/"),
    ],
)
def test_an_audit_counts_a_services_own_rules_and_elements(
    host: Host, algorithm: str, command: str
) -> None:
    web = service("web", "10.96.0.1")
    web["metadata"]["annotations"] = {"onenth.dev/algorithm": algorithm}
    host.api.put(web, endpoint_slice("web", "10.0.0.1"))
    agent = host.agent("--iptables-sync-period", "200ms", backend=NFTABLES).start()
    intact = agent.tables()

    host.namespace.run(["nft", command])

    until(lambda: agent.tables() == intact, what=agent.recent_log)
