"""Rule order and hash seeds for the source-hash algorithm, which pins client IPs to endpoints.

A Service port with n endpoints has one rule per endpoint. Rule i, counting from 0, matches if
``jhash ip saddr mod (n - i)`` is 0. Each rule has its own seed, so the rules are independent and
each endpoint gets 1/n of the client IPs.

Only the source IP is hashed. All clients behind one proxy or NAT therefore share an endpoint, while
a client's IPv4 and IPv6 addresses may reach different pods.

Despite the keyword ``mod``, the kernel scales the hash instead of taking a remainder
(``reciprocal_scale`` in ``net/netfilter/nft_hash.c``). A rule therefore matches the hashes below a
threshold: ``mod 10`` yields 0 for the lowest tenth of all hashes, and ``mod 11`` for the lowest
eleventh. Adding or removing an endpoint barely moves the thresholds, so most clients keep their
endpoint.

All nodes must make the same choice, even during a rolling upgrade, so never change how the order
and the seeds are computed. Nodes still disagree if they have different endpoints, as with a Local
traffic policy or topology hints, or while some of them run in iptables mode.
"""

import hashlib
from collections.abc import Iterable


def hash_seeds(endpoints: Iterable[str]) -> dict[str, int]:
    """Map each endpoint (``IP . PORT``) to its 32-bit seed, in the order that the rules must have.

    The seed is derived from the IP alone, so that a client reaches the same pod on all of a
    Service's ports. On a collision, as when two endpoints share an IP, the port is hashed too.
    """
    seeds = {}
    taken = {0}  # a seed of 0 would make the kernel choose a random one
    for endpoint in sorted(endpoints):
        seed = _digest(endpoint.partition(" . ")[0])
        seeds[endpoint] = _digest(endpoint) if seed in taken else seed
        taken.add(seeds[endpoint])
    return seeds


def _digest(text: str) -> int:
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:4])
