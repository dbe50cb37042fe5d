"""Tests for looking up nftables tables and reading named counters over netlink."""

import pytest

from agent.addresses import Family
from agent.diagnostics.testbed.namespaces import Namespace
from agent.linux.nftables_netlink import active_table_handle, read_counter, set_keys


def test_only_an_active_table_of_the_family_has_a_handle(namespace: Namespace) -> None:
    """Handles count up from 1."""
    tables = "table ip a; table ip6 b; table inet c; table ip d { flags dormant; }"
    namespace.run(["nft", tables.replace("table", "add table")])

    handles = [namespace.call(active_table_handle, Family.V4, name) for name in "abcd"]
    assert handles == [1, None, None, None]


def test_a_counter_is_summed_over_the_families(namespace: Namespace) -> None:
    """The IPv4 and IPv6 counts are added up. A counter missing from both tables reads as None."""
    for keyword, packets in (("ip", 3), ("ip6", 4)):
        counter = f"add counter {keyword} t c {{ packets {packets} bytes 100 }}"
        namespace.run(["nft", f"add table {keyword} t; {counter}"])

    assert namespace.call(read_counter, Family, "t", "c") == 7
    assert namespace.call(read_counter, Family, "t", "unknown") is None


@pytest.mark.parametrize(
    ("name", "limit", "expected"), [("s", 5000, 3000), ("s", 2000, 2000), ("unknown", 1, 0)]
)
def test_elements_are_counted_up_to_a_limit(
    namespace: Namespace, name: str, limit: int, expected: int
) -> None:
    ports = ", ".join(map(str, range(3000)))
    table = f"table ip t {{ set s {{ type inet_service; elements = {{ {ports} }}; }}; }}"
    namespace.run(["nft", "-f", "-"], stdin=f"{table}\n")

    assert len(namespace.call(set_keys, Family.V4, "t", name, limit)) == expected
