"""Tests for assigning round-robin Service ports to numbered nftables maps of endpoints.

A map gets slower to write as more ports share it, so each holds at most ``PORTS_PER_MAP`` ports.
"""

from collections import Counter

from agent.nftables.rules.map_shards import PORTS_PER_MAP, MapShards


def port_ids(service: str, count: int, protocol: str = "tcp") -> list[str]:
    """Return ``count`` port IDs for a Service, such as ``shop/a/tcp/p0``."""
    return [f"{service}/{protocol}/p{number}" for number in range(count)]


def test_a_map_gets_no_more_ports_when_it_is_full() -> None:
    numbers = MapShards()

    first = numbers.assign("shop/a", port_ids("shop/a", PORTS_PER_MAP + 1))
    second = numbers.assign("shop/b", port_ids("shop/b", PORTS_PER_MAP))

    counts = Counter([*first.values(), *second.values()])
    assert counts == {0: PORTS_PER_MAP, 1: PORTS_PER_MAP, 2: 1}


def test_each_protocol_fills_its_own_maps() -> None:
    """A map holds only one protocol, so TCP, UDP and SCTP ports are counted separately.

    Here, the TCP ports exactly fill TCP map 0 and the UDP ports fill UDP map 0, so no port needs a
    map numbered 1.
    """
    both = [*port_ids("shop/a", PORTS_PER_MAP), *port_ids("shop/a", PORTS_PER_MAP, "udp")]

    assert set(MapShards().assign("shop/a", both).values()) == {0}


def test_new_ports_reuse_freed_space_while_existing_ports_keep_their_map() -> None:
    numbers = MapShards()
    numbers.assign("shop/a", port_ids("shop/a", PORTS_PER_MAP))
    old, new = port_ids("shop/b", 2)
    numbers.assign("shop/b", [old])

    numbers.assign("shop/a", [])

    assert numbers.assign("shop/b", [new, old]) == {new: 0, old: 1}
