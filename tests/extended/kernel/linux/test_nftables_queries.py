"""Tests for listing nftables tables and reading named counters over netlink."""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.kernel.nftables_netlink import active_tables, read_counter
from agent.state.model import Family

if TYPE_CHECKING:
    from agent.testbed.namespaces import Namespace


def test_active_tables_include_inet_but_not_dormant_or_other_family_tables(
    namespace: Namespace,
) -> None:
    """The result maps ``(is_inet, name)`` to the table's handle. Handles count up from 1."""
    tables = "table ip a; table ip6 b; table inet c; table ip d { flags dormant; }"
    namespace.run(["nft", tables.replace("table", "add table")])

    assert namespace.call(active_tables, Family.V4) == {(False, "a"): 1, (True, "c"): 3}


def test_a_counter_is_summed_over_the_families(namespace: Namespace) -> None:
    """The IPv4 and IPv6 counts are added up. A counter missing from both tables reads as None."""
    for keyword, packets in (("ip", 3), ("ip6", 4)):
        counter = f"add counter {keyword} t c {{ packets {packets} bytes 100 }}"
        namespace.run(["nft", f"add table {keyword} t; {counter}"])

    assert namespace.call(read_counter, Family, "t", "c") == 7
    assert namespace.call(read_counter, Family, "t", "unknown") is None
