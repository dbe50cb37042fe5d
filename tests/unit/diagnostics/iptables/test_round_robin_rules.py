"""Tests for how the diagnostic commands handle round-robin iptables rules.

These rules select an endpoint with ``-m statistic --mode nth --every N --packet P``, where P only
determines the starting point of the rotation.
"""

from __future__ import annotations

import re
from fractions import Fraction

import pytest

from agent.diagnostics.checks.connection_stats import ConnectionStats
from agent.diagnostics.iptables.checks import verify
from agent.diagnostics.iptables.counters import read_counters
from agent.diagnostics.iptables.evaluator import base_chains
from agent.diagnostics.iptables.services import index_services
from agent.diagnostics.iptables.tables import read_tables
from agent.diagnostics.trace.packet import Host, Packet
from agent.diagnostics.trace.result import Step, Trace
from agent.diagnostics.trace.tracer import trace
from agent.state.model import Algorithm, Family
from tests.support.fakes.dumps import IPS, DumpEditor, index_of, rules_for, sample_store, saved

RANDOM = rules_for(sample_store())
ROUND_ROBIN = rules_for(sample_store(algorithm=Algorithm.ROUND_ROBIN))
ROUND_ROBIN_DUMP = saved(ROUND_ROBIN)
WEB = "KUBE-SVC-67NZLRHBNDSAWJRO"
API = "KUBE-SVC-RUKNB3TURLFC6SGL"
STICKY = "KUBE-SVC-25FJTMN2OLOPNGWS"


def problems_in(text: str, *, has_manifests: bool) -> list[tuple[str, str]]:
    """Verify a dump, and return ``(chain, message)`` for each problem.

    With ``has_manifests``, the dump is compared with the desired round-robin rules. Otherwise, it
    is only checked for internal consistency.
    """
    findings = verify(index_of(text), ROUND_ROBIN if has_manifests else None)
    return [(finding.chain, finding.text) for finding in findings]


def trace_to_web(text: str) -> Trace:
    """Simulate an external client's packet to shop/web's cluster IP through the dump's rules."""
    packet = Packet(Family.V4, "tcp", "203.0.113.7", "10.96.0.1", 80, interface="eth0")
    return trace(base_chains(read_tables(text, Family.V4)), packet, Host())


@pytest.mark.parametrize("has_manifests", [True, False])
@pytest.mark.parametrize("packet", [0, 1])
def test_verify_accepts_any_starting_point(packet: int, *, has_manifests: bool) -> None:
    text = re.sub(r"--packet \d", f"--packet {packet}", ROUND_ROBIN_DUMP)

    assert problems_in(text, has_manifests=has_manifests) == []


@pytest.mark.parametrize("has_manifests", [True, False])
def test_verify_finds_a_wrong_share(*, has_manifests: bool) -> None:
    dump = DumpEditor(ROUND_ROBIN_DUMP)
    dump.replace("--every 3", "--every 4", within=f"-A {WEB} .*--every 3")

    assert problems_in(str(dump), has_manifests=has_manifests) == [
        (WEB, "round robin rule matches 1 in 4 connections instead of 1 in 3 connections")
    ]


def test_verify_reports_a_wrong_algorithm_once_for_each_chain() -> None:
    findings = problems_in(saved(RANDOM), has_manifests=True)

    assert [text for chain, text in findings if chain == WEB] == [
        "algorithm random instead of round-robin"
    ]


def test_verify_finds_two_algorithms_in_a_chain_without_manifests() -> None:
    dump = DumpEditor(ROUND_ROBIN_DUMP)
    dump.replace(
        r"nth --every 2 --packet \d", "random --probability 0.5", within=f"-A {API} .*--every 2"
    )

    assert problems_in(str(dump), has_manifests=False) == [
        (API, "algorithm random instead of round-robin")
    ]


def test_a_missing_endpoint_is_one_finding() -> None:
    text = saved(rules_for(sample_store(endpoints=IPS[:2], algorithm=Algorithm.ROUND_ROBIN)))

    assert problems_in(text, has_manifests=True) == [
        (WEB, "the endpoint 10.64.1.3:8080 gets no connections")
    ]


def test_service_index_infers_the_algorithm_from_the_rules() -> None:
    assert (
        index_services(index_of(ROUND_ROBIN_DUMP)).algorithm_of("shop/api:http")
        is Algorithm.ROUND_ROBIN
    )
    assert index_services(index_of(saved(RANDOM))).algorithm_of("shop/api:http") is Algorithm.RANDOM


def test_trace_shows_round_robin_with_an_equal_share_per_endpoint() -> None:
    result = trace_to_web(ROUND_ROBIN_DUMP)

    steps = [step for table in result.tables for path, _ in table.paths for step in path]
    assert {outcome.endpoint: outcome.probability for outcome in result.outcomes} == {
        f"{ip}:8080": Fraction(1, 3) for ip in IPS
    }
    assert any(isinstance(step, Step) and "round robin: 1 of 3" in step.summary for step in steps)


@pytest.mark.parametrize(
    ("options", "share"),
    [("--every 4 --packet 3", Fraction(1, 4)), ("! --every 4 --packet 0", Fraction(3, 4))],
)
def test_trace_evaluates_nth_matches_in_foreign_rules(options: str, share: Fraction) -> None:
    rule = f"-A PREROUTING -m statistic --mode nth {options} -j DROP"

    result = trace_to_web(f"*raw\n:PREROUTING ACCEPT [0:0]\n{rule}\nCOMMIT\n")

    assert [each.probability for each in result.outcomes if each.end.name == "DROPPED"] == [share]


def with_counters(text: str, *, selections: int, translations: int) -> str:
    """Set packet counts: ``selections`` on KUBE-SEP jumps and ``translations`` on DNAT rules."""
    text = re.sub(r"(?m)^(?=-A .*-j KUBE-SEP-)", f"[{selections}:0] ", text)
    return re.sub(r"(?m)^(?=-A .*-j DNAT)", f"[{translations}:0] ", text)


def test_top_uses_dnat_counters_on_legacy_unless_they_include_other_connections() -> None:
    """With iptables-legacy, ``onenth top`` counts round-robin connections at the DNAT rules.

    It avoids the packet counters of the ``--mode nth`` rules, because updating any other Service
    can reset them. This applies to shop/web.

    For shop/api (Local traffic policy) and shop/sticky (session affinity), ``top`` still has to use
    the ``nth`` rules' counters, because the DNAT rules also count connections from other rules.
    """
    text = with_counters(ROUND_ROBIN_DUMP, selections=1, translations=7)

    legacy = read_counters(text, is_legacy=True).chains
    nft = read_counters(text).chains

    assert [legacy[chain].counters[0] for chain in (WEB, API, STICKY)] == [7, 1, 1]
    assert (nft[WEB].counters[0], nft[WEB].algorithm) == (1, Algorithm.ROUND_ROBIN)


def test_switching_to_round_robin_does_not_count_old_connections_as_new() -> None:
    """A Service changes from random to round robin while ``onenth top`` is running.

    With iptables-legacy, this makes ``top`` start reading the counters of the three endpoints' DNAT
    rules, which are already at 500. Only the increase from 500 to 502 is new, for a total of six.
    """
    stats = ConnectionStats("IPv4", since_written=False)
    for text, translations in (
        (saved(RANDOM), 500),
        (ROUND_ROBIN_DUMP, 500),
        (ROUND_ROBIN_DUMP, 502),
    ):
        stats.update(
            read_counters(
                with_counters(text, selections=0, translations=translations), is_legacy=True
            )
        )

    assert [row.total for row in stats.rows(1) if row.service == "shop/web:http"] == [6]
