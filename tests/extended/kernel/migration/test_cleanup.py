"""Test that ``onenth cleanup`` removes only proxy rules, in each iptables backend and IP family."""

import signal
import sys
from pathlib import Path

import pytest

from agent.diagnostics.testbed.namespaces import Namespace
from tests.long.faults.tools import Tools
from tests.support.netns.forked import run_onenth
from tests.support.netns.other_programs import restore
from tests.support.netns.running import BACKENDS, NFTABLES, Host, Tables, iptables, tables
from tests.support.objects import FAMILIES, endpoint, endpoint_slice, port, service
from tests.support.paths import ROOT

#: Rules that cleanup must keep: the kubelet's, and other programs' (some resembling onenth's).
KUBELET_FILTER = (
    ":KUBE-FIREWALL - [0:0]",
    (
        "-A KUBE-FIREWALL ! -s 127.0.0.0/8 -d 127.0.0.0/8 -m comment --comment"
        ' "block incoming localnet connections"'
        " -m conntrack ! --ctstate RELATED,ESTABLISHED,DNAT -j DROP"
    ),
    "-A INPUT -j KUBE-FIREWALL",
    "-A OUTPUT -j KUBE-FIREWALL",
)
KUBELET_MANGLE = (":KUBE-IPTABLES-HINT - [0:0]", ":KUBE-KUBELET-CANARY - [0:0]")
FOREIGN_NAT = (
    ":CNI-HOSTPORT-DNAT - [0:0]", ":KUBE-ROUTER-X - [0:0]", ":MY-KUBE-SERVICES - [0:0]",
    "-A PREROUTING -p tcp -m tcp --dport 8081 -j CNI-HOSTPORT-DNAT",
    '-A PREROUTING -m comment --comment "kubernetes service portals" -j MY-KUBE-SERVICES',
    "-A POSTROUTING -p udp -j MASQUERADE",
)  # fmt: skip
FOREIGN_FILTER = (
    "-A FORWARD -m comment --comment KUBE-SERVICES -j ACCEPT",
    "-A INPUT -p icmp -j ACCEPT",
)

AllTables = dict[tuple[str, str], Tables]


def all_tables(namespace: Namespace) -> AllTables:
    """Return all tables with rules or user-defined chains, by backend and family."""
    return {
        (backend, family): {
            table: chains
            for table, chains in tables(namespace, backend, family).items()
            if any(chains.values()) or len(chains) > 5
        }
        for backend in BACKENDS
        for family in FAMILIES
    }


def copy_rules(namespace: Namespace, source: str, target: str) -> None:
    """Copy all rules to another iptables backend, as if the node had switched backends."""
    for family, program in (("IPv4", "iptables"), ("IPv6", "ip6tables")):
        saved = iptables(namespace, source, "save", family=family)
        namespace.run([f"xtables-{target}-multi", f"{program}-restore"], stdin=saved)


@pytest.fixture
def populated_host(host: Host) -> tuple[Host, AllTables]:
    """Load rules from onenth, the kubelet and other programs into both backends and IP families.

    Returns the host and a snapshot of its tables without onenth's rules. After cleanup, the tables
    should match that snapshot.
    """
    restore(host.namespace, "nft", "filter", *KUBELET_FILTER)
    for family in ("iptables", "ip6tables"):
        for table, lines in (
            ("mangle", KUBELET_MANGLE), ("nat", FOREIGN_NAT), ("filter", FOREIGN_FILTER),
        ):  # fmt: skip
            text = "\n".join([f"*{table}", *lines, "COMMIT", ""])
            restore_argv = ["xtables-nft-multi", f"{family}-restore", "--noflush"]
            host.namespace.run(restore_argv, stdin=text)
    copy_rules(host.namespace, "nft", "legacy")
    before = all_tables(host.namespace)
    host.api.put(
        service("a", "10.96.0.1", "fd00:96::1", type="NodePort", ports=[port(node_port=30001)]),
        endpoint_slice("a", endpoint("10.0.0.1"), endpoint("10.0.0.2"), suffix="4"),
        endpoint_slice("a", endpoint("fd00::1"), suffix="6"),
        service("empty", "10.96.0.3"),
    )
    agent = host.agent(backend="nft").start()
    agent.stop()
    copy_rules(host.namespace, "nft", "legacy")
    return host, before


def test_cleanup_removes_only_the_proxy_rules(populated_host: tuple[Host, AllTables]) -> None:
    """The kubelet's and other programs' chains are kept, even if their names resemble onenth's."""
    host, before = populated_host
    full = all_tables(host.namespace)
    planned = run_onenth(host.namespace, "cleanup", "--dry-run")
    untouched = all_tables(host.namespace)
    done = run_onenth(host.namespace, "cleanup")
    after = all_tables(host.namespace)
    again = run_onenth(host.namespace, "cleanup")

    assert (planned.returncode, done.returncode, again.returncode) == (0, 0, 0), done.stderr
    assert all("KUBE-SERVICES" in full[where]["nat"] for where in full)
    assert untouched == full
    assert after == before
    assert all_tables(host.namespace) == before
    assert done.stdout.replace("removed", "would remove") == planned.stdout
    gone, (stays, *why) = done.stdout.splitlines()[:6], done.stdout.splitlines()[6:]
    assert [line.split(": ")[0] for line in gone] == [
        *(f"{backend} {family}" for backend in ("legacy", "nft") for family in FAMILIES),
        *FAMILIES,  # each IP family also has an nftables table, onenth-failover, to remove
    ]
    assert stays.startswith("kept KUBE-FIREWALL (legacy IPv4, nft IPv4): the kubelet uses it")
    assert "while route_localnet is on" in " ".join(why)
    assert again.stdout.splitlines() == ["nothing to remove", stays, *why]


def test_cleanup_reports_a_chain_that_a_foreign_rule_uses(
    populated_host: tuple[Host, AllTables],
) -> None:
    """A chain can't be deleted while another program's rule jumps to it, so it is only flushed.

    The error quotes the rule and says to delete it, after which cleanup succeeds.
    """
    host, before = populated_host
    rule = '-A OUTPUT -p udp -m comment --comment "another tool" -j KUBE-SERVICES'
    for backend in BACKENDS:
        restore(host.namespace, backend, "nat", rule)
    done = run_onenth(host.namespace, "cleanup")
    after = all_tables(host.namespace)

    assert done.returncode == 1
    assert done.stdout.count(": removed ") == 6
    assert done.stderr.count(rule) == 2
    assert "Delete that rule" in done.stderr
    for where, tables_before in before.items():
        is_in_use = where[1] == "IPv4"
        assert ("KUBE-SERVICES" in after[where]["nat"]) == is_in_use
        assert after[where].pop("nat").pop("KUBE-SERVICES", []) == []
        assert after[where] == {t: c for t, c in tables_before.items() if t != "nat"}
    for backend in BACKENDS:
        restore(host.namespace, backend, "nat", rule.replace("-A", "-D", 1))
    assert run_onenth(host.namespace, "cleanup").returncode == 0
    assert all_tables(host.namespace) == before


def test_cleanup_of_one_backend_leaves_the_other_unchanged(
    populated_host: tuple[Host, AllTables],
) -> None:
    """``cleanup --backend legacy`` removes the iptables-legacy rules, but not iptables-nft's.

    Users need this after switching backends, because the agent refuses to start while the other
    backend still has Service rules.
    """
    host, before = populated_host
    full = all_tables(host.namespace)
    run_onenth(host.namespace, "cleanup", "--backend", "legacy")
    after = all_tables(host.namespace)

    assert after == {where: (before if where[0] == "legacy" else full)[where] for where in before}


def test_cleanup_without_net_admin_exits_with_3(host: Host) -> None:
    """The error names the missing capability, and no rule is removed."""
    host.agent(backend="nft").start().stop()
    full = all_tables(host.namespace)
    dropped = ["setpriv", "--bounding-set", "-net_admin", "--inh-caps", "-net_admin"]
    argv = [*dropped, sys.executable, "-m", "agent", "cleanup"]
    done = host.namespace.run(["env", f"PYTHONPATH={ROOT}", *argv], check=False)

    assert done.returncode == 3
    assert done.stdout == ""
    assert done.stderr.startswith("Error: iptables-save (nft) ")
    assert "run as root, or in a container with the NET_ADMIN capability" in done.stderr
    assert all_tables(host.namespace) == full


def test_an_unreadable_legacy_backend_is_reported_but_keeps_no_nftables_table(host: Host) -> None:
    iptables(host.namespace, "legacy", "-t", "nat", "-N", "OTHER-PROGRAM")
    host.agent(backend=NFTABLES).start().stop()
    argv = ["setpriv", "--bounding-set=-all,+net_admin", sys.executable, "-m", "agent", "cleanup"]

    done = host.namespace.run(["env", f"PYTHONPATH={ROOT}", *argv], check=False)

    assert (done.returncode, "NET_RAW" in done.stderr) == (1, True)
    assert "onenth" not in host.namespace.run(["nft", "list", "tables"]).stdout


def test_cleanup_requires_force_while_an_agent_is_running(host: Host) -> None:
    """Removing a running agent's rules breaks Services until the agent rewrites the rules.

    ``cleanup`` therefore refuses without ``--force``. With ``--dry-run``, it warns but succeeds.
    """
    agent = host.agent("--iptables-sync-period", "1h", backend="nft").start()
    planned = run_onenth(host.namespace, "cleanup", "--dry-run")
    refused = run_onenth(host.namespace, "cleanup")
    during = agent.rules()
    agent.send(signal.SIGSTOP)  # otherwise the agent would immediately rewrite the rules
    forced = run_onenth(host.namespace, "cleanup", "--force")
    after = agent.rules()
    agent.send(signal.SIGCONT)
    agent.stop()

    assert (planned.returncode, refused.returncode) == (0, 1)
    assert "an agent is running on this node" in planned.stderr
    assert "an agent is running on this node" in refused.stderr
    assert "KUBE-NODEPORTS" in during
    assert (forced.returncode, after) == (0, "")
    assert run_onenth(host.namespace, "cleanup").returncode == 0


def test_cleanup_succeeds_on_a_host_without_ipv6(host: Host, tmp_path: Path) -> None:
    """ip6tables always fails on such a host, which must not prevent removing the IPv4 rules."""
    host.agent("--ip-families", "IPv4", backend="nft").start().stop()
    tools = Tools(tmp_path / "tools")
    with tools.doing(
        'case "$1" in ip6tables*) '
        'echo "$1: Address family not supported by protocol" >&2; exit 3;; esac\n'
    ):
        argv = [*tools.prefix, sys.executable, "-m", "agent", "cleanup"]
        done = host.namespace.run(["env", f"PYTHONPATH={ROOT}", *argv], check=False)

    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.startswith("nft IPv4: removed ")


def test_cleanup_creates_no_legacy_table(host: Host) -> None:
    """Merely querying a table with iptables-legacy can create it, which cleanup must avoid."""
    done = run_onenth(host.namespace, "cleanup")

    assert (done.returncode, done.stdout) == (0, "nothing to remove\n")
    assert host.namespace.run(["cat", "/proc/net/ip_tables_names"]).stdout == ""
