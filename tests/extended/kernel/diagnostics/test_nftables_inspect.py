"""Test how the diagnostic commands parse onenth's nftables table.

The rules are loaded into the kernel and listed with nft, which often prints them differently from
how they were written.
"""

import pytest

from agent.diagnostics.readers.nftables import Table
from agent.diagnostics.testbed.namespaces import Namespace
from agent.linux.nft.listing import canonical


@pytest.mark.parametrize(
    "rule",
    [
        "ip saddr != { 10.0.0.9/32, 10.0.0.10/32 } drop",
        "ip saddr != { 10.0.0.0/24, 10.0.1.0/25, 192.168.0.0/16 } drop",
        "ip6 saddr != { fd00:1d::/64, fd00:1d:0:1::/65 } drop",
        "meta mark & 0x80000000 != 0 drop",
    ],
)
def test_rules_that_nft_rewrites_as_ranges_or_prefixes_compare_equal(
    namespace: Namespace, rule: str
) -> None:
    """A rule must compare equal to nft's listing of it, even if nft changes the notation.

    For example, nft prints ``10.0.0.9/32, 10.0.0.10/32`` as ``10.0.0.9-10.0.0.10``, and the mask
    ``& 0x80000000`` as the prefix length ``/1``.
    """
    namespace.run(["nft", f"add table inet t; add chain inet t c; add rule inet t c {rule}"])

    (listed,) = Table(namespace.run(["nft", "list", "ruleset"]).stdout).chains["c"]

    assert canonical(listed) == canonical(rule)


def test_an_ipv6_prefix_of_32_bits_is_a_network() -> None:
    """Normalization drops ``/32`` from IPv4 addresses, but must keep it for IPv6."""
    assert canonical("ip6 saddr != 2a00:1::/32 drop") != canonical("ip6 saddr != 2a00:1:: drop")
