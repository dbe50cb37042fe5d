"""Tests for parsing IPs and CIDRs as leniently as Kubernetes does, into one canonical form."""

import ipaddress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.addresses import (
    Family,
    can_be_endpoint,
    canonical_addresses,
    contains,
    parse_cidr,
    parse_ip,
    prefix_length,
)

V4, V6 = Family.V4, Family.V6


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("192.0.2.1", (V4, "192.0.2.1")),
        (" 192.0.2.1\n", (V4, "192.0.2.1")),
        # Kubernetes reads leading zeros as decimal; iptables may read octal, giving 8.0.0.1.
        ("010.000.000.001", (V4, "10.0.0.1")),
        ("192.0.2.010", (V4, "192.0.2.10")),
        ("0000000192.0.2.1", (V4, "192.0.2.1")),
        ("2001:db8::00001", (V6, "2001:db8::1")),
        ("00064:ff9b::192.0.02.010", (V6, "64:ff9b::c000:20a")),
        ("0.0.0.0", (V4, "0.0.0.0")),
        ("255.255.255.255", (V4, "255.255.255.255")),
        ("::ffff:192.0.2.1", (V4, "192.0.2.1")),
        ("::FFFF:C000:0201", (V4, "192.0.2.1")),
        ("2001:DB8:0:0:0:0:0:1", (V6, "2001:db8::1")),
        ("2001:db8::0001", (V6, "2001:db8::1")),
        (" ::1 ", (V6, "::1")),
        ("::", (V6, "::")),
        ("64:ff9b::192.0.2.1", (V6, "64:ff9b::c000:201")),
        ("0" * 247 + "192.0.2.1", (V4, "192.0.2.1")),  # exactly the 256-character limit
        ("0" * 248 + "192.0.2.1", None),
    ],
)
def test_ips_are_parsed_as_in_kubernetes(text: str, expected: tuple[Family, str] | None) -> None:
    """Whitespace and leading zeros are dropped, and IPv4-mapped addresses become plain IPv4."""
    assert parse_ip(text) == expected


@pytest.mark.parametrize(
    "text",
    [
        "",
        " ",
        "None",
        "256.0.0.1",
        "192.0.2",
        "192.0.2.1.1",
        "192.0.2.-1",
        "192.0. 2.1",
        "0x0a.0.0.1",
        "192.0.2.1/32",
        "192.0.2.1 -j ACCEPT",
        "192.0.2.1\n-A INPUT -j ACCEPT",
        "١٩٢.0.2.1",  # Python's int() accepts Arabic-Indic digits
        "fe80::1%eth0",
        "[::1]",
        "2001:db8::1::",
        "2001:db8::12345",
        ":" * 46,
        "example.com",
        "1" * 100_000,
        "2001:db8::" + "0" * 100_000 + "1",
    ],
)
def test_an_invalid_address_is_rejected(text: str) -> None:
    assert parse_ip(text) is None


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("192.0.2.0/24", (V4, "192.0.2.0/24")),
        (" 192.0.2.0/24 ", (V4, "192.0.2.0/24")),
        ("192.0.2.7/24", (V4, "192.0.2.0/24")),
        ("010.1.2.3/8", (V4, "10.0.0.0/8")),
        ("0.0.0.0/0", (V4, "0.0.0.0/0")),
        ("192.0.2.1/32", (V4, "192.0.2.1/32")),
        ("192.0.2.1/033", None),
        ("192.0.2.1/008", (V4, "192.0.0.0/8")),
        ("2001:db8::1/64", (V6, "2001:db8::/64")),
        ("::/0", (V6, "::/0")),
        ("::ffff:192.0.2.7/120", (V4, "192.0.2.0/24")),
        ("::ffff:192.0.2.7/96", (V4, "0.0.0.0/0")),
        ("::ffff:192.0.2.7/95", (V6, "::fffe:0:0/95")),
        ("::ffff:192.0.2.7/0", (V6, "::/0")),
        ("192.0.2.1/0000024", (V4, "192.0.2.0/24")),
    ],
)
def test_cidrs_are_canonicalized_with_host_bits_cleared(
    text: str, expected: tuple[Family, str] | None
) -> None:
    """An IPv4-mapped CIDR becomes IPv4 only if it lies entirely within ``::ffff:0:0/96``."""
    assert parse_cidr(text) == expected


@pytest.mark.parametrize(
    "text",
    [
        "",
        "/",
        "/24",
        "192.0.2.0",
        "192.0.2.0/",
        "192.0.2.0/33",
        "::/129",
        "192.0.2.0/-1",
        "192.0.2.0/255.255.255.0",
        "192.0.2.0/24/24",
        "192.0.2.0/ 24",
        "192.0.2.0 /24",
        "x/24",
        "fe80::1%eth0/64",
    ],
)
def test_an_invalid_cidr_is_rejected(text: str) -> None:
    assert parse_cidr(text) is None


def test_a_cidr_contains_only_addresses_of_its_own_family() -> None:
    assert contains("192.0.2.0/24", "192.0.2.255")
    assert not contains("192.0.2.0/24", "192.0.3.0")
    assert contains("::/0", "2001:db8::1")
    assert not contains("::/0", "192.0.2.1")
    assert not contains("0.0.0.0/0", "::1")


def test_prefix_length_is_read_in_both_families() -> None:
    assert prefix_length("192.0.2.0/24") == 24
    assert prefix_length("2001:db8::/48") == 48


@given(st.ip_addresses())
def test_every_address_has_one_canonical_form(
    address: ipaddress.IPv4Address | ipaddress.IPv6Address,
) -> None:
    """An IP parses the same with or without its zeros written out, and parsing is idempotent."""
    parsed = parse_ip(address.exploded)

    assert parsed is not None
    assert parse_ip(str(address)) == parsed
    assert parse_ip(parsed[1]) == parsed


@given(st.text(max_size=60))
def test_parsing_arbitrary_text_never_raises(text: str) -> None:
    """Any result must also be safe to put in a rule: only hex digits, dots, colons and slashes."""
    for parsed in (parse_ip(text), parse_cidr(text)):
        if parsed is not None:
            assert set(parsed[1]) <= set("0123456789abcdef.:/")


@pytest.mark.parametrize(
    ("ip", "possible"),
    [
        ("10.0.0.1", True), ("127.0.0.1", False), ("127.9.9.9", False), ("12.7.0.0", True),
        ("169.254.169.254", False), ("169.25.4.1", True), ("0.0.0.0", False), ("0.0.0.1", True),
        ("224.0.0.1", False), ("224.0.1.1", True), ("10.0.0.0", True),
        ("2001:db8::1", True), ("::", False), ("::1", False), ("::2", True), ("::10", True),
        ("fe80::1", False), ("febf::1", False), ("fec0::1", True), ("fe8::1", True),
        ("ff02::1", False), ("ff12::1", False), ("ff05::1", True), ("fd00::1", True),
    ],
)  # fmt: skip
def test_loopback_link_local_and_unspecified_addresses_cannot_be_endpoints(
    ip: str, *, possible: bool
) -> None:
    """The API server rejects the same addresses, including link-local multicast."""
    assert can_be_endpoint(ip) is possible


@pytest.mark.parametrize(
    ("printed", "expected"),
    [
        ("-d ::1.2.3.4/128 --to [::0.1.0.0]:80", "-d ::102:304/128 --to [::1:0]:80"),
        ("{ ::1.2.1.0-::1.2.2.255, ::0.0.0.2 . 80 }", "{ ::102:100-::102:2ff, ::2 . 80 }"),
        ('"::ffff:0.0.0.255"', '"::ffff:0:ff"'),
        ("1.2.3.4 fd00::1 64:ff9b::1.2.3.4", "1.2.3.4 fd00::1 64:ff9b::1.2.3.4"),
        ("::1.2.3.256 ::1.2.3.4.5", "::1.2.3.256 ::1.2.3.4.5"),
    ],
)
def test_dotted_ipv6_addresses_from_inet_ntop_are_rewritten_in_hex(
    printed: str, expected: str
) -> None:
    """inet_ntop(3) uses dots for ``::a.b.c.d`` and ``::ffff:a.b.c.d``. Other text is left alone."""
    assert canonical_addresses(printed) == expected
