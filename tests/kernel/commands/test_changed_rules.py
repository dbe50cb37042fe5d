"""Changes of single rules, as both backends of iptables print them."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from agent.modes.iptables.sync.planner import render
from tests.support.parity_cases import build, golden_file, load_cases
from tests.support.repetitions import repetition
from tests.support.undetected_changes import undetected, unexplained

if TYPE_CHECKING:
    from agent.testbed.namespaces import Namespace


@pytest.mark.parametrize("backend", ["nft", repetition("legacy")])
def test_verify_detects_single_rule_changes_in_a_recorded_state(
    namespace: Namespace, backend: str
) -> None:
    (case,) = (case for case in load_cases(golden_file()) if case["name"] == "s1-0015")
    case["config"]["nfacct"] = False  # the counters are missing in this namespace
    _, rules = build(case)
    namespace.run([f"iptables-{backend}-restore", "--noflush"], stdin=render(rules))

    count, missed = undetected(namespace.run([f"iptables-{backend}-save"]).stdout)

    assert unexplained(missed) == []
    assert len(missed) <= count / 10
