"""Tests for counting the connections of round-robin Services in iptables mode."""

from __future__ import annotations

import re

from agent.diagnostics.top.iptables import Table, read_counters
from agent.diagnostics.top.statistics import ConnectionStats
from agent.state.model import Algorithm
from tests.support.fakes.dumps import rules_for, sample_store, saved

RANDOM = rules_for(sample_store())
ROUND_ROBIN = rules_for(sample_store(algorithm=Algorithm.ROUND_ROBIN))
ROUND_ROBIN_DUMP = saved(ROUND_ROBIN)
WEB = "KUBE-SVC-67NZLRHBNDSAWJRO"
API = "KUBE-SVC-RUKNB3TURLFC6SGL"
STICKY = "KUBE-SVC-25FJTMN2OLOPNGWS"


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

    legacy = read_counters(Table(text), is_legacy=True).chains
    nft = read_counters(Table(text)).chains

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
                Table(with_counters(text, selections=0, translations=translations)), is_legacy=True
            )
        )

    assert [row.total for row in stats.rows(1) if row.service == "shop/web:http"] == [6]
