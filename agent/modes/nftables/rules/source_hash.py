"""The rules with which source-hash selects an endpoint.

Rule i of n takes a client if a hash of its address, scaled to n - i numbers, is 0. Each rule has
its own seed, so each endpoint gets 1/n of the addresses. The kernel scales a hash instead of
dividing it (``reciprocal_scale`` in ``net/netfilter/nft_hash.c``). So each rule is a threshold,
which moves little when an endpoint is added or removed, and most clients keep their endpoint.

Nodes must agree, also during an upgrade. So the order of the rules and their seeds must never
change.
"""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable


def hash_seeds(endpoints: Iterable[str]) -> dict[str, int]:
    """Return the seed of each endpoint (``ADDRESS . PORT``), in the order of the rules.

    A seed depends only on the address, so a client reaches the same pod on all ports. If that seed
    is taken, as by another endpoint with the same address, it also depends on the port.
    """
    seeds = {}
    taken = {0}  # with 0, the kernel takes a random seed
    for endpoint in sorted(endpoints):
        seed = _digest(endpoint.partition(" . ")[0])
        seeds[endpoint] = _digest(endpoint) if seed in taken else seed
        taken.add(seeds[endpoint])
    return seeds


def _digest(text: str) -> int:
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:4])
