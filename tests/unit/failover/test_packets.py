"""Tests for the raw TCP and ICMP packets that the agent builds, with scapy as the reference."""

import pytest
from scapy.layers.inet import ICMP, IP, TCP
from scapy.layers.inet6 import IPv6

from agent.failover.packets import ACK, SYN, echo_request, tcp_segment


@pytest.mark.parametrize("sequence", [0, 0x6F6E656E, 0xFFFFFFFF])
@pytest.mark.parametrize(("source", "target"), [("10.96.0.1", "10.1.0.2"), ("fd00::1", "fd01::2")])
def test_tcp_segment_matches_scapy(source: str, target: str, sequence: int) -> None:
    header = IPv6(src=source, dst=target) if ":" in source else IP(src=source, dst=target)
    expected = header / TCP(sport=80, dport=65535, seq=sequence, flags="SA", window=1024)
    packet = tcp_segment((source, 80), (target, 65535), flags=SYN | ACK, sequence=sequence)
    if ":" in source:
        assert packet == bytes(expected)
    else:  # the kernel fills in the IPv4 header's length, ID and checksum
        assert packet[12:] == bytes(expected)[12:]
        assert (IP(packet).ihl, IP(packet).ttl, IP(packet).proto) == (5, 64, 6)


def test_echo_request_has_a_checksum_only_for_ipv4() -> None:
    """The ICMPv6 checksum is left as zero because the kernel fills it in."""
    assert echo_request(b"ping", is_v6=False) == bytes(ICMP() / b"ping")
    assert echo_request(b"ping", is_v6=True) == bytes([128, 0, 0, 0, 0, 0, 0, 0]) + b"ping"
