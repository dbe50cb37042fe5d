"""Test that each kind of change by another program is repaired, in every table that we write.

Each test runs one agent through several changes, but too few for its repairs to back off much.
"""

from __future__ import annotations

import contextlib
import signal
from typing import TYPE_CHECKING

import pytest

from tests.support.netns.other_programs import restore
from tests.support.netns.running import BACKENDS, NFTABLES, nftables_objects, without_history
from tests.support.objects import endpoint, endpoint_slice, service
from tests.support.wait import until

if TYPE_CHECKING:
    from collections.abc import Iterator

    from tests.support.netns.running import Host, RunningAgent, Tables

WEB_CHAIN = "KUBE-SVC-LOLE4ISW44XBNF3G"  # default/web, TCP
MARK_MASQ = "-j MARK --or-mark"
FAILOVER = "onenth-failover"
#: The notifications about this many set elements with long comments overflow the agent's socket.
FLOOD_ELEMENTS = 50_000
DROPS_COLUMN = 8


def start_agent(host: Host, backend: str) -> RunningAgent:
    host.api.put(service("web", "10.96.0.1"), endpoint_slice("web", endpoint("10.0.0.1")))
    return host.agent("--iptables-sync-period", "200ms", backend=backend).start()


@contextlib.contextmanager
def losing_notifications(host: Host, agent: RunningAgent) -> Iterator[None]:
    """Pause the agent and fill its socket, so that it never hears of the changes in the block.

    The flood goes to an ``inet`` table that has the same name as the failover table. It passes the
    socket's filter, but isn't one of the agent's tables.
    """
    elements = ", ".join(f'{number} comment "{"x" * 120}"' for number in range(FLOOD_ELEMENTS))
    flood = f"table inet {FAILOVER} {{ set s {{ type mark; elements = {{ {elements} }}; }}; }}\n"
    agent.send(signal.SIGSTOP)
    host.namespace.run(["nft", "--file", "-"], stdin=flood)
    sockets = host.namespace.run(["cat", "/proc/net/netlink"]).stdout.splitlines()[1:]
    assert any(line.split()[DROPS_COLUMN] != "0" for line in sockets)
    yield
    agent.send(signal.SIGCONT)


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

    if backend == "nft":
        with losing_notifications(host, agent):
            restore(host.namespace, backend, "nat", f"-F {WEB_CHAIN}")
        until(is_repaired, what=agent.recent_log)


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

    with losing_notifications(host, agent):
        change_nftables(host, "flush set {table} {set}")
    until(lambda: read_nftables(host) == intact, what=agent.recent_log)


def test_intact_failover_table_survives_lost_notifications(host: Host) -> None:
    """A rewrite would forget what the rules have learned, and give the table a new handle."""
    agent = start_agent(host, "nft")

    def header() -> str:
        listing = host.namespace.run(["nft", "--handle", "list", "table", "ip", FAILOVER]).stdout
        return listing.partition("\n")[0]

    def audits() -> float:
        return agent.metric("onenth_audit_rounds_total", ip_family="IPv4", result="same") or 0

    before = header()
    with losing_notifications(host, agent):
        pass
    enough = audits() + 5
    until(lambda: audits() >= enough)

    assert header() == before


def test_failover_rule_deleted_during_a_loss_is_restored(host: Host) -> None:
    agent = start_agent(host, NFTABLES)
    intact = read_nftables(host)

    with losing_notifications(host, agent):
        host.namespace.run(["nft", f"flush chain ip {FAILOVER} steer-output"])

    until(lambda: read_nftables(host) == intact, what=agent.recent_log)
