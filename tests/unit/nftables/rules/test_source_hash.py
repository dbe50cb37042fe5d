"""Test the rule order and hash seeds of the source-hash algorithm in nftables mode."""

from agent.nftables.rules.source_hash import hash_seeds


def endpoints(count: int, port: int = 8080) -> list[str]:
    """Return ``count`` endpoints in nft syntax, such as ``10.244.0.1 . 8080``."""
    return [f"10.244.0.{n + 1} . {port}" for n in range(count)]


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
