"""Test how the diagnostic commands parse onenth's nftables table and read its counters.

The rules are loaded into the kernel and listed with nft, which often prints them differently from
how they were written.
"""

import contextlib
import socket
from typing import TYPE_CHECKING

import pytest

from agent.diagnostics.readers.nftables import Table, read_counters
from agent.linux.nft.listing import canonical
from tests.support.nftables.table_updates import TableUpdates
from tests.support.objects import endpoint_slice, service

if TYPE_CHECKING:
    from agent.diagnostics.testbed.namespaces import Namespace


@pytest.mark.parametrize(("external_ips", "tested"), [(0, 0), (9, 30)])
def test_connections_are_counted_by_endpoint(
    namespace: Namespace, external_ips: int, tested: int
) -> None:
    """The per-endpoint counters add up to the 30 connections that the test makes.

    ``onenth top`` also checks that connections are evenly distributed, but it can only compare
    counters that started at the same time. ``tested`` is the number of connections that this check
    covers on the first reading.

    With nine external IPs, the Service gets its own chain. The chain's counters start together, so
    all 30 connections are covered. Without external IPs, the counters are on map elements, which
    may have been added at different times, so no connections are covered.
    """
    updates, obj = TableUpdates(), service("a", "10.96.0.1")
    obj["spec"]["externalIPs"] = [f"198.51.100.{number}" for number in range(external_ips)]
    updates.put(obj, endpoint_slice("a", "10.64.1.1", "10.64.1.2", name="a"))
    namespace.run(["nft", "-f", "-"], stdin=updates.rules.full_sync_commands())
    for address in ("192.0.2.10", "10.64.1.1", "10.64.1.2"):
        namespace.run(["ip", "address", "add", f"{address}/32", "dev", "lo"])
    namespace.run(["ip", "route", "add", "10.96.0.0/16", "dev", "lo"])

    def connect() -> None:
        for _ in range(30):
            with contextlib.suppress(ConnectionRefusedError):  # no endpoint listens
                socket.create_connection(("10.96.0.1", 80), timeout=5)

    namespace.call(connect)
    listing = Table(namespace.run(["nft", "list", "table", "ip", "onenth"]).stdout)
    counters, services = read_counters(listing)
    (chain,) = counters.values()

    assert services["tcp", "10.96.0.1", 80] == "default/a"
    assert (chain.service, chain.protocol, chain.local) == ("default/a", "tcp", False)
    assert chain.endpoints == ("10.64.1.1:8080", "10.64.1.2:8080")
    assert min(chain.counters[:2]) > 0
    assert sum(chain.counters) == 30
    assert sum(chain.after(None).tested) == tested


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
