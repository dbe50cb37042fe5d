"""Choose the endpoint at which round-robin load balancing starts.

The kernel's round-robin counter resets whenever its rule is rewritten. With a fixed starting point,
the same endpoint would get the first connection on every node and after every rewrite.
"""

import hashlib


def first_endpoint(count: int, *, node: str, port: str, write: int) -> int:
    """Return a deterministic, pseudorandom index in ``range(count)``.

    Args:
        count: The number of endpoints, which must be positive.
        node: This node's name.
        port: The Service port's name.
        write: A number that changes each time the rule is written.
    """
    digest = hashlib.sha256(f"{node} {port} {write}".encode()).digest()
    return int.from_bytes(digest[:8]) % count
