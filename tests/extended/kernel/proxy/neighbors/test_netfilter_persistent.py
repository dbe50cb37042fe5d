"""Test saving and reloading a node's rules with the real netfilter-persistent and nft."""

from typing import TYPE_CHECKING

import pytest

from tests.support.netns.neighbors import Neighbors, documented_script
from tests.support.netns.running import BACKENDS, NFTABLES, tables, without_history
from tests.support.objects import FAMILIES, endpoint_slice, service
from tests.support.wait import until

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from agent.diagnostics.testbed.namespaces import Namespace
    from tests.support.netns.running import Host

#: The administrator's own rule, in the INPUT chain of both IP families.
BLOCK_TELNET = "-p tcp -m tcp --dport 23 -j DROP"


@pytest.fixture(name="neighbors")
def _neighbors(host: Host, backend: str) -> Iterator[Neighbors]:
    host.api.put(service("web", "10.96.0.1"), endpoint_slice("web", "10.0.0.1"))
    with Neighbors(host.namespace, backend) as neighbors:
        neighbors.run(f"iptables -A INPUT {BLOCK_TELNET}; ip6tables -A INPUT {BLOCK_TELNET}")
        yield neighbors


def input_rules_after_boot(saved: Neighbors, node: Namespace, backend: str) -> list[list[str]]:
    """Load the saved files on an empty node, and return the INPUT chain of each IP family."""
    with Neighbors(node, backend) as booted:
        for path in ("/etc/iptables/rules.v4", "/etc/iptables/rules.v6"):
            booted.run(f"cat >{path}", stdin=saved.run(f"cat {path}"))
        booted.run("netfilter-persistent start || true")
    backend = "nft" if backend == NFTABLES else backend
    return [tables(node, backend, family).get("filter", {}).get("INPUT", []) for family in FAMILIES]


@pytest.mark.parametrize("backend", [*BACKENDS, NFTABLES])
def test_rules_saved_as_documented_load_at_boot(
    host: Host, neighbors: Neighbors, backend: str, make_namespace: Callable[[], Namespace]
) -> None:
    host.agent(backend=backend).start()

    neighbors.run(documented_script("netfilter-persistent"))

    assert input_rules_after_boot(neighbors, make_namespace(), backend) == [[BLOCK_TELNET]] * 2


@pytest.mark.usefixtures("counters")
@pytest.mark.parametrize("backend", ["nft"])
def test_a_plain_save_leaves_the_node_without_a_firewall_as_the_docs_warn(
    host: Host, neighbors: Neighbors, backend: str, make_namespace: Callable[[], Namespace]
) -> None:
    host.agent(backend=backend).start()

    neighbors.run("netfilter-persistent save")

    assert input_rules_after_boot(neighbors, make_namespace(), backend) == [[], []]


@pytest.mark.parametrize("backend", [*BACKENDS, NFTABLES])
@pytest.mark.parametrize(
    "save",
    [documented_script("netfilter-persistent"), "netfilter-persistent save"],
    ids=["documented", "plain"],
)
def test_the_current_rules_are_back_after_a_reload(
    host: Host, neighbors: Neighbors, backend: str, save: str
) -> None:
    """In iptables mode, a reload removes the agent's rules or replaces them with stale ones.

    The stale rules have as many chains as the current ones, including the canaries and the jumps.
    """
    agent = host.agent("--iptables-sync-period", "1s", backend=backend).start()
    neighbors.run(save)
    host.api.put(endpoint_slice("web", "10.0.0.2"))
    until(lambda: "10.0.0.1" not in str(agent.tables()), what=agent.recent_log)
    current = without_history(agent.tables())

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
