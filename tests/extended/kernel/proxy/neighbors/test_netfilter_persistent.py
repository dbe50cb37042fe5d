"""Test saving and reloading a node's rules with the real netfilter-persistent and nft."""

import re
from collections.abc import Callable, Iterator

import pytest

from agent.diagnostics.testbed.namespaces import Namespace
from tests.support.netns.neighbors import Neighbors, documented_script
from tests.support.netns.running import BACKENDS, NFTABLES, Host, tables, without_history
from tests.support.objects import FAMILIES, endpoint_slice, service
from tests.support.paths import ROOT
from tests.support.wait import until

PERSISTENT = "netfilter-persistent"
SAVED_FILES = ("/etc/iptables/rules.v4", "/etc/iptables/rules.v6")
#: The administrator's rules in both IP families, some of which look like the agent's.
OWN_RULES = {
    "INPUT": [
        "-p tcp -m tcp --dport 23 -j DROP",
        '-m comment --comment "not -j KUBE-SERVICES" -j KUBE-API',
    ],
    "KUBE-API": ["-p tcp -m tcp --dport 6443 -j DROP"],
}
#: Loads the saved file as iptables-services' scripts do. Debian has no package of them.
INIT_SCRIPT = """#!/bin/sh
name=$(basename "$0" .init)
exec "$name-restore" --wait --counters "/etc/sysconfig/$name"
"""


@pytest.fixture(name="neighbors")
def _neighbors(host: Host, backend: str) -> Iterator[Neighbors]:
    sticky = service("web", "10.96.0.1", sessionAffinity="ClientIP")
    host.api.put(sticky, endpoint_slice("web", "10.0.0.1"))
    with Neighbors(host.namespace, backend) as neighbors:
        rules = [f"-A {chain} {rule}" for chain, own in OWN_RULES.items() for rule in own]
        for program in ("iptables", "ip6tables"):
            neighbors.run("\n".join(f"{program} {rule}" for rule in ("-N KUBE-API", *rules)))
        yield neighbors


@pytest.fixture(name="new_node")
def _new_node(make_namespace: Callable[[], Namespace]) -> Namespace:
    """A node that has just booted, and has no rules, counters or IP sets."""
    return make_namespace()


@pytest.fixture(name="booted")
def _booted(new_node: Namespace, backend: str) -> Iterator[Neighbors]:
    with Neighbors(new_node, backend) as booted:
        yield booted


def install_drop_in(node: Neighbors, heading: str = PERSISTENT) -> None:
    node.run(f"cd {ROOT}; systemctl() {{ :; }}\n{documented_script(heading)}")


def systemctl(node: Neighbors, action: str, unit: str = PERSISTENT) -> None:
    """Run the command that the installed drop-in gives systemd for starting or reloading a unit."""
    drop_in = node.run(f"cat /etc/systemd/system/{unit}.service.d/onenth.conf")
    reset, command = re.findall(rf"^Exec{action.title()}=(.*)", drop_in, re.MULTILINE)
    assert not reset
    node.run(command.replace("%p", unit))


def save_and_copy(source: Neighbors, target: Neighbors) -> None:
    source.run("netfilter-persistent save")
    for path in SAVED_FILES:
        target.run(f"cat >{path}", stdin=source.run(f"cat {path}"))


def filter_rules(node: Namespace, backend: str) -> list[dict[str, list[str]]]:
    """Return the filter table's chains that have rules, for each IP family."""
    backend = "nft" if backend == NFTABLES else backend
    filters = [tables(node, backend, family).get("filter", {}) for family in FAMILIES]
    return [{chain: rules for chain, rules in table.items() if rules} for table in filters]


@pytest.mark.parametrize("backend", [*BACKENDS, NFTABLES])
def test_the_drop_in_loads_exactly_the_administrators_rules_at_boot(
    host: Host, neighbors: Neighbors, backend: str, new_node: Namespace, booted: Neighbors
) -> None:
    host.agent(backend=backend).start()
    install_drop_in(booted)
    save_and_copy(neighbors, booted)

    systemctl(booted, "start")

    assert filter_rules(new_node, backend) == [OWN_RULES] * 2
    chains = set(re.findall(r"^:(KUBE-\S+)", booted.run("iptables-save"), re.MULTILINE))
    assert chains <= {"KUBE-API", "KUBE-MARK-MASQ"}


@pytest.mark.parametrize("backend", BACKENDS)
def test_the_drop_in_reloads_the_administrators_rules_when_the_saved_sets_are_gone(
    host: Host, neighbors: Neighbors, backend: str, new_node: Namespace, booted: Neighbors
) -> None:
    host.agent(backend=backend).start()
    install_drop_in(booted)
    save_and_copy(neighbors, booted)
    assert "--match-set onenth4-" in booted.run(f"cat {SAVED_FILES[0]}")
    systemctl(booted, "start")
    booted.run("iptables -F; ip6tables -A INPUT -j ACCEPT")

    systemctl(booted, "reload")

    assert filter_rules(new_node, backend) == [OWN_RULES] * 2


@pytest.mark.parametrize("backend", ["nft"])
def test_the_drop_in_leaves_the_saved_files_alone_and_no_copy_behind(
    host: Host, neighbors: Neighbors, backend: str
) -> None:
    host.agent(backend=backend).start()
    install_drop_in(neighbors)
    neighbors.run("netfilter-persistent save")
    state = f"cat {' '.join(SAVED_FILES)}; ls /run /etc/iptables"
    before = neighbors.run(state)

    systemctl(neighbors, "start")

    assert neighbors.run(state) == before


@pytest.mark.parametrize("backend", ["nft"])
def test_the_drop_in_filters_the_files_of_iptables_services_with_their_packet_counts(
    host: Host, neighbors: Neighbors, backend: str, new_node: Namespace, booted: Neighbors
) -> None:
    host.agent(backend=backend).start()
    install_drop_in(booted, "iptables-services")
    booted.run("mkdir -p /etc/sysconfig /usr/libexec/iptables")

    for unit in ("iptables", "ip6tables"):
        script = f"/usr/libexec/iptables/{unit}.init"
        booted.run(f"cat >{script}; chmod +x {script}", stdin=INIT_SCRIPT)
        booted.run(f"cat >/etc/sysconfig/{unit}", stdin=neighbors.run(f"{unit}-save --counters"))
        systemctl(booted, "start", unit)

    assert filter_rules(new_node, backend) == [OWN_RULES] * 2


@pytest.mark.usefixtures("counters")
@pytest.mark.parametrize("backend", ["nft"])
def test_without_the_drop_in_the_node_has_no_firewall_as_the_docs_warn(
    host: Host, neighbors: Neighbors, backend: str, new_node: Namespace, booted: Neighbors
) -> None:
    host.agent(backend=backend).start()
    save_and_copy(neighbors, booted)

    booted.run("netfilter-persistent start || true")

    assert filter_rules(new_node, backend) == [{}, {}]


@pytest.mark.parametrize("backend", [*BACKENDS, NFTABLES])
@pytest.mark.parametrize("has_drop_in", [True, False], ids=["drop-in", "plain"])
def test_the_current_rules_are_back_after_a_reload(
    host: Host, neighbors: Neighbors, backend: str, *, has_drop_in: bool
) -> None:
    """In iptables mode, a reload removes the agent's rules or replaces them with stale ones.

    The stale rules have as many chains as the current ones, including the canaries and the jumps.
    """
    host.api.put(service("web", "10.96.0.1"))  # without IP sets, so that the stale rules load
    agent = host.agent("--iptables-sync-period", "1s", backend=backend).start()
    neighbors.run("netfilter-persistent save")
    host.api.put(endpoint_slice("web", "10.0.0.2"))
    until(lambda: "10.0.0.1" not in str(agent.tables()), what=agent.recent_log)
    current = without_history(agent.tables())

    if has_drop_in:
        install_drop_in(neighbors)
        systemctl(neighbors, "reload")
    else:
        neighbors.run("netfilter-persistent reload")

    until(lambda: without_history(agent.tables()) == current, what=agent.recent_log)


@pytest.mark.parametrize("backend", ["nft", NFTABLES])
def test_an_nftables_firewall_saved_as_documented_loads_without_the_agents_rules(
    host: Host, neighbors: Neighbors, backend: str, make_namespace: Callable[[], Namespace]
) -> None:
    host.agent(backend=backend).start()
    neighbors.run("nft 'table inet filter { chain input { tcp dport 23 drop; }; }'")

    neighbors.run(documented_script("nftables"))

    booted = make_namespace()
    booted.run(["nft", "--file", "-"], stdin=neighbors.run("cat /etc/nftables.conf"))
    assert booted.run(["nft", "list", "ruleset"]).stdout == neighbors.run(
        "nft list table inet filter"
    )
