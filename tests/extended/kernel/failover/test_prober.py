"""Test the prober, which checks with pings and TCP connections whether a host is alive.

Nothing listens in the tests' network namespace, so every reply comes from the kernel.
"""

import contextlib
import errno
from unittest import mock

import pytest
from scapy.layers.inet import ICMP, IP
from structlog.testing import capture_logs

from agent.diagnostics.testbed.namespaces import Namespace
from agent.failover.ejection.prober import Prober
from agent.failover.ejection.state_machine import ProbeResult
from tests.support.failover.endpoints import send_packets
from tests.support.wait import until


def probe_results(namespace: Namespace, rules: str, *ips: str) -> dict[str, ProbeResult]:
    """Add ``rules`` to an nft input chain, probe each IP, and return the results."""
    chain = f"chain input {{ type filter hook input priority 0; {rules}; }}"
    namespace.run(["nft", f"table inet firewall {{ {chain}; }}"])
    results: dict[str, ProbeResult] = {}

    def poll() -> bool:
        results.update(prober.poll())
        return len(results) == len(ips)

    with contextlib.closing(Prober(lambda _ip: None)) as prober:
        namespace.call(lambda: [prober.start(ip) for ip in ips])
        namespace.call(until, poll)
    return results


@pytest.mark.parametrize(
    ("rules", "expected"),
    [
        ("meta l4proto tcp drop", ProbeResult.REPLIED),
        ("meta l4proto != tcp drop", ProbeResult.REPLIED),
        ("ct state new reject with icmpx type admin-prohibited", ProbeResult.REPLIED),
        ("drop", ProbeResult.NO_REPLY),
    ],
)
def test_any_kind_of_reply_counts(namespace: Namespace, rules: str, expected: ProbeResult) -> None:
    assert probe_results(namespace, rules, "127.0.0.1", "::1") == {
        "127.0.0.1": expected,
        "::1": expected,
    }


def test_missing_route_fails_a_probe(namespace: Namespace) -> None:
    assert set(probe_results(namespace, "accept", "192.0.2.1", "2001:db8::1").values()) == {
        ProbeResult.NO_REPLY
    }


@pytest.mark.parametrize("kind", ["blackhole", "unreachable", "prohibit"])
def test_reject_route_fails_a_probe(namespace: Namespace, kind: str) -> None:
    ips = "192.0.2.1", "2001:db8::1"
    for ip in ips:
        namespace.run(["ip", "route", "add", kind, ip])
    assert probe_results(namespace, "accept", *ips) == dict.fromkeys(ips, ProbeResult.NO_REPLY)


def test_unrelated_icmp_messages_are_not_replies(namespace: Namespace) -> None:
    """A node that can't receive may still send pings of its own, which must not count as replies.

    The prober recognizes replies by a token in the ping's payload. The test overwrites that token
    with an nft rule, so that the replies look like unrelated ICMP messages.
    """
    rules = "meta l4proto tcp drop; icmp type echo-request @th,64,32 set 0"
    assert probe_results(namespace, rules, "127.0.0.1") == {"127.0.0.1": ProbeResult.NO_REPLY}


def test_forged_icmp_errors_do_not_hide_a_reply(namespace: Namespace) -> None:
    """Before each poll, a third party reports that the ping was rejected."""
    target = "127.0.0.1"
    ping = IP(src=target, dst=target) / ICMP()
    error = bytes(IP(src="127.0.0.9", dst=target) / ICMP(type="dest-unreach", code=3) / ping)
    chain = "chain input { type filter hook input priority 0; meta l4proto tcp drop; }"
    namespace.run(["nft", f"table inet firewall {{ {chain}; }}"])

    def poll() -> dict[str, ProbeResult]:
        send_packets(namespace, [error])
        return namespace.call(prober.poll)

    with contextlib.closing(Prober(lambda _ip: None)) as prober:
        namespace.call(prober.start, target)
        assert until(poll) == {target: ProbeResult.REPLIED}


def test_ping_that_this_node_drops_is_inconclusive(namespace: Namespace) -> None:
    chain = "chain output { type filter hook output priority 0; drop; }"
    namespace.run(["nft", f"table inet egress {{ {chain}; }}"])
    ips = "127.0.0.1", "::1"
    assert probe_results(namespace, "accept", *ips) == dict.fromkeys(ips, ProbeResult.NOT_SENT)


def test_probe_whose_sockets_cannot_be_polled_is_inconclusive(namespace: Namespace) -> None:
    with mock.patch("agent.failover.ejection.prober.select") as select:
        select.poll().poll.side_effect = OSError(errno.EINVAL, "Invalid argument")
        results = probe_results(namespace, "drop", "127.0.0.1")
    assert results == {"127.0.0.1": ProbeResult.NOT_SENT}


def test_dropped_pings_are_logged_once_even_if_tcp_gets_a_reply(namespace: Namespace) -> None:
    chain = "chain output { type filter hook output priority 0; icmp type echo-request drop; }"
    namespace.run(["nft", f"table inet egress {{ {chain}; }}"])
    with capture_logs() as lines:
        probe_results(namespace, "accept", "127.0.0.1", "127.0.0.2")
    assert ["dropped its own ping" in line["event"] for line in lines] == [True]
