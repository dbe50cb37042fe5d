"""Test how the source-hash algorithm assigns client IPs to endpoints in nftables mode.

Each endpoint gets a rule with its own hash seed. Of n rules, rule i (counting from 0) matches if
``jhash ip saddr mod (n - i)`` is 0.
"""

from collections import Counter

import pytest

from agent.addresses import Family
from agent.diagnostics.testbed.namespaces import Namespace
from agent.nftables.rules.table_content import DesiredTable
from agent.proxy.state.algorithms import AlgorithmPolicy
from agent.proxy.state.model import Algorithm, NodeConfig
from agent.proxy.state.store import Store
from tests.support.decoded import NODE, endpoint_slice, service
from tests.support.netns.first_packets import Packet, Router
from tests.support.nftables.nftables_cases import replace_ruleset

CLIENTS = [f"10.0.{n >> 8}.{n & 255}" for n in range(3000)]


def endpoints(count: int) -> list[str]:
    return [f"10.244.0.{n + 1}:8080" for n in range(count)]


def selected_endpoints(namespace: Namespace, slots: list[str]) -> list[str]:
    """Give a Service the endpoints in ``slots``, and return the one that each client reaches."""
    store = Store(NODE, algorithms=AlgorithmPolicy(Algorithm.SOURCE_HASH))
    store.put_service(service())
    for number, slot in enumerate(slots):
        ip, _, port = slot.partition(":")
        ports = [{"name": "http", "port": int(port)}]
        store.put_slice(endpoint_slice(ip, name=f"web-{number}", ports=ports))
    table = DesiredTable(NodeConfig(Family.V4, NODE))
    table.update(store)
    replace_ruleset(namespace, table.full_sync_commands())
    with Router(namespace) as router:
        return [each.end for each in router.send([Packet(ip, "10.96.0.1") for ip in CLIENTS])]


@pytest.mark.parametrize(
    "slots", [endpoints(2), endpoints(10), [f"192.0.2.1:{port}" for port in (80, 81, 82)]]
)
def test_each_endpoint_gets_an_equal_share_of_clients(
    namespace: Namespace, slots: list[str]
) -> None:
    """Each endpoint's number of clients must be within 20% of an equal share.

    That leaves room for chance: it is 3.6 standard deviations with ten endpoints, and more with
    fewer.
    """
    clients = Counter(selected_endpoints(namespace, slots))

    assert all(0.8 < clients[slot] * len(slots) / len(CLIENTS) < 1.2 for slot in slots)


def test_removing_an_endpoint_moves_few_clients_of_other_endpoints(namespace: Namespace) -> None:
    """Removing the last of three endpoints should move 1/8 of the other two endpoints' clients.

    The first endpoint's rule changes from ``mod 3`` to ``mod 2``. Despite that syntax, the kernel
    scales the hash instead of taking a remainder, so the rule goes from matching the lowest 1/3 of
    the hashes to the lowest 1/2.

    The first endpoint thus keeps all its clients. It also gains 1/6 of all hashes, which is 1/4 of
    the 2/3 that used to reach later rules. The second endpoint therefore loses 1/4 of its clients.
    Averaged over the two endpoints, 1/8 of the clients move.
    """
    *others, last = slots = endpoints(3)

    pairs = zip(
        selected_endpoints(namespace, slots), selected_endpoints(namespace, others), strict=True
    )

    moved = [before != after for before, after in pairs if before != last]
    assert sum(moved) / len(moved) == pytest.approx(1 / 8, abs=0.025)
