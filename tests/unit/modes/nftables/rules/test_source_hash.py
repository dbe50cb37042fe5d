"""Test how the source-hash algorithm assigns client IPs to endpoints in nftables mode.

Each endpoint gets a rule with its own hash seed. Of n rules, rule i (counting from 0) matches if
``jhash ip saddr mod (n - i)`` is 0. The tests evaluate the rules with a Python implementation of
the kernel's hash.
"""

from __future__ import annotations

from collections import Counter

import pytest

from agent.diagnostics.nftables.jhash import hash_slot
from agent.modes.nftables.rules.source_hash import hash_seeds

CLIENTS = [bytes((10, 0, n >> 8, n & 255)) for n in range(3000)]


def endpoints(count: int, port: int = 8080) -> list[str]:
    """Return ``count`` endpoints in nft syntax, such as ``10.244.0.1 . 8080``."""
    return [f"10.244.0.{n + 1} . {port}" for n in range(count)]


def selected_endpoints(slots: list[str]) -> list[str]:
    """Simulate the rules for the endpoints in ``slots``, and return the one each client reaches."""
    seeds = hash_seeds(slots)
    rules = [(slot, seed, len(seeds) - index) for index, (slot, seed) in enumerate(seeds.items())]
    return [
        next(slot for slot, seed, count in rules if not hash_slot(client, seed=seed, modulus=count))
        for client in CLIENTS
    ]


def test_rule_order_and_seeds_never_change() -> None:
    """Old and new agents must send a client to the same endpoint during a rolling upgrade.

    Each expected seed is the first four bytes of the SHA-256 digest of the endpoint's IP string.
    """
    seeds = hash_seeds(["10.244.0.2 . 80", "10.244.0.10 . 80", "10.244.0.1 . 80"])

    assert list(seeds.items()) == [
        ("10.244.0.1 . 80", 0x54DCA846),
        ("10.244.0.10 . 80", 0xCFDEB618),
        ("10.244.0.2 . 80", 0x99BF7E3E),
    ]


def test_pod_has_the_same_seed_and_rule_position_on_every_port() -> None:
    web, admin = (hash_seeds(endpoints(12, port)) for port in (80, 9090))

    assert list(web.values()) == list(admin.values())


@pytest.mark.parametrize(
    "slots", [endpoints(2), endpoints(10), [f"192.0.2.1 . {port}" for port in (80, 81, 82)]]
)
def test_each_endpoint_gets_an_equal_share_of_clients(slots: list[str]) -> None:
    """Each endpoint's number of clients must be within 20% of an equal share.

    That leaves room for chance: it is 3.6 standard deviations with ten endpoints, and more with
    fewer.
    """
    clients = Counter(selected_endpoints(slots))

    assert all(0.8 < clients[slot] * len(slots) / len(CLIENTS) < 1.2 for slot in slots)


def test_removing_an_endpoint_moves_few_clients_of_other_endpoints() -> None:
    """Removing the last of three endpoints should move 1/8 of the other two endpoints' clients.

    The first endpoint's rule changes from ``mod 3`` to ``mod 2``. Despite that syntax, the kernel
    scales the hash instead of taking a remainder, so the rule goes from matching the lowest 1/3 of
    the hashes to the lowest 1/2.

    The first endpoint thus keeps all its clients. It also gains 1/6 of all hashes, which is 1/4 of
    the 2/3 that used to reach later rules. The second endpoint therefore loses 1/4 of its clients.
    Averaged over the two endpoints, 1/8 of the clients move.
    """
    *others, last = slots = endpoints(3)

    pairs = zip(selected_endpoints(slots), selected_endpoints(others), strict=True)

    moved = [before != after for before, after in pairs if before != last]
    assert sum(moved) / len(moved) == pytest.approx(1 / 8, abs=0.025)
