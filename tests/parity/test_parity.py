"""Test that onenth computes the same iptables rules and health check node ports as kube-proxy.

A case, or "state", is a set of Services, EndpointSlices and node settings with the expected
results. Those in ``WRITTEN`` are handwritten from kube-proxy's documentation, and those in the
golden file were recorded from a real kube-proxy.
"""

import copy
import json
from pathlib import Path
from typing import Any

import pytest

from agent.addresses import Family
from agent.proxy.state.destinations import Destinations
from agent.proxy.state.health_check_ports import HealthCheckPortState
from tests.parity.__main__ import main
from tests.parity.written import WRITTEN
from tests.support.parity_cases import Case, build, differences, golden_file, load_cases


def health_checks(case: Case) -> tuple[dict[str, int], dict[str, int]]:
    """Compute a case's health check node ports and their counts of local ready endpoints.

    Both maps are keyed by the Service's ``namespace/name``. Counts of zero are omitted.
    """
    store, rules = build(case)
    ports = HealthCheckPortState()
    ports.update(Destinations().update(store, rules.node), quarantined=set())
    ready = {str(key): count for key, (_, count) in ports.services.items() if count}
    return {str(key): port for key, (port, _) in ports.services.items()}, ready


@pytest.mark.parametrize("case", WRITTEN.values(), ids=WRITTEN)
def test_rules_and_health_checks_match_the_handwritten_states(case: Case) -> None:
    assert not (difference := differences(case)), difference
    assert health_checks(case) == (
        case.get("healthCheckNodePorts", {}),
        case.get("localReadyEndpoints", {}),
    )


def test_handwritten_states_cover_both_ip_families() -> None:
    """Guard against the accidental removal of states."""
    families = [case["config"]["ipFamily"] for case in WRITTEN.values()]

    assert len(families) >= 60
    assert set(families) == {family.value for family in Family}


def test_rules_match_all_recorded_states() -> None:
    cases = load_cases(golden_file())
    wrong = [difference for case in cases if (difference := differences(case))]

    assert cases
    assert not wrong, f"{len(wrong)} of {len(cases)} states differ:\n" + "\n\n".join(wrong[:3])


def test_health_checks_match_all_recorded_states() -> None:
    """Both the health check node ports and the counts of local ready endpoints must match."""
    cases = load_cases(golden_file())
    wrong = [
        case["name"]
        for case in cases
        if health_checks(case) != (case["healthCheckNodePorts"], case["localReadyEndpoints"])
    ]

    assert wrong == []


def as_json_lines(cases: list[Case]) -> str:
    return "".join(f"{json.dumps(case)}\n" for case in cases)


def change_a_rule(case: Case) -> None:
    case["expected"]["nat"]["KUBE-MARK-MASQ"] = ["-j MARK --or-mark 0x008000"]


def change_the_order(case: Case) -> None:
    case["expected"]["nat"]["KUBE-POSTROUTING"].reverse()


def leave_a_chain_out(case: Case) -> None:
    del case["expected"]["filter"]["KUBE-NODEPORTS"]


def add_a_chain(case: Case) -> None:
    case["expected"]["nat"]["KUBE-SVC-AAAAAAAAAAAAAAAA"] = []


def leave_an_object_out(case: Case) -> None:
    case["services"].clear()


@pytest.mark.parametrize(
    ("corrupt", "shown"),
    [
        (change_a_rule, "-nat -A KUBE-MARK-MASQ -j MARK --or-mark 0x008000"),
        (change_the_order, "+nat -A KUBE-POSTROUTING -m mark ! --mark"),
        (leave_a_chain_out, "+filter :KUBE-NODEPORTS"),
        (add_a_chain, "-nat :KUBE-SVC-AAAAAAAAAAAAAAAA"),
        (leave_an_object_out, "-nat :KUBE-SVC-"),
    ],
)
def test_comparison_shows_each_kind_of_difference(corrupt: Any, shown: str) -> None:
    case = copy.deepcopy(WRITTEN["cluster-ip: two endpoints, pods told by a range"])
    corrupt(case)
    difference = differences(case)

    assert "case cluster-ip: two endpoints" in difference
    assert shown in difference


def test_comparison_ignores_rule_order_in_shared_chains() -> None:
    """Swapping two Services' rules in KUBE-SERVICES doesn't count as a difference.

    kube-proxy writes these rules in random order, because it iterates over a Go map.
    """
    case = copy.deepcopy(WRITTEN["node: two Services in one namespace and one name in two"])
    rules = case["expected"]["nat"]["KUBE-SERVICES"]
    rules[0], rules[1] = rules[1], rules[0]

    assert differences(case) == ""


def test_parity_command_prints_differences_and_sets_the_exit_status(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    good, bad = tmp_path / "good.jsonl", tmp_path / "bad.jsonl"
    cases = [copy.deepcopy(WRITTEN["node: an empty cluster"]) for _ in range(2)]
    good.write_text(as_json_lines(cases), "utf-8")
    change_a_rule(cases[1])
    bad.write_text(as_json_lines(cases), "utf-8")

    assert main([str(good)]) == 0
    assert capsys.readouterr().out == "2 of 2 states equal\n"
    assert main([str(bad)]) == 1
    out = capsys.readouterr().out
    assert out.startswith("case node: an empty cluster")
    assert out.endswith("1 of 2 states equal\n")
    assert main([]) == 2
