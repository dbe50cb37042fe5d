"""Test that ``onenth verify`` detects a single broken iptables rule and blames the right chain.

Each case is a cluster state with its correct rules, either handwritten or recorded from kube-proxy.
The tests render the rules as an ``iptables-save`` dump and inject the ``FAULTS`` one at a time.
``verify`` must report a new finding (problem) in the broken line's chain, or in the chain that the
line jumps to.
"""

from __future__ import annotations

import random
import re
from collections import Counter
from typing import TYPE_CHECKING, NamedTuple

import pytest

from agent.diagnostics.iptables.checks import verify
from agent.state.model import Family
from tests.parity.written import WRITTEN
from tests.support.fakes.dumps import as_dump, index_of
from tests.support.parity_cases import (
    build,
    golden_file,
    load_cases,
    parts_to_test,
    sample_for_inspection,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from agent.modes.iptables.rules.ruleset import RuleSet
    from agent.node.findings import Finding
    from tests.support.parity_cases import Case

#: Number of tests that the recorded states are split across.
PARTS = 25
SERVICE = r"^-A KUBE-SV[CL]-\S+ "
DISPATCH_RULE = r"^-A KUBE-(SERVICES|NODEPORTS|EXTERNAL-SERVICES) .*--dport"


class Fault(NamedTuple):
    """A way to break one line of a dump.

    Attributes:
        pattern: A regular expression. One of the matching lines is picked at random.
        instead: Takes the picked line and returns the lines to replace it with.
    """

    pattern: str
    instead: Callable[[str], list[str]]


def dropped(pattern: str) -> Fault:
    return Fault(pattern, lambda _line: [])


def duplicated(pattern: str) -> Fault:
    return Fault(pattern, lambda line: [line, line])


def substituted(pattern: str, part: str, replacement: str) -> Fault:
    """Return a fault that replaces the regular expression ``part`` within the matching line."""
    return Fault(pattern, lambda line: [re.sub(part, replacement, line)])


def with_foreign_rule(pattern: str, rule: str) -> Fault:
    """Return a fault that inserts ``rule`` before the matching line, as another program might."""
    return Fault(pattern, lambda line: [f"-A {line.split(' ')[1]} {rule}", line])


MARKED = "-m mark --mark 0x1/0x1"
FAULTS = {
    "a jump is gone": dropped(r"^-A (PREROUTING|OUTPUT|INPUT|FORWARD|POSTROUTING) .*KUBE-"),
    "a balancing rule is gone": dropped(rf"{SERVICE}.*statistic"),
    "the last balancing rule is gone": dropped(rf"{SERVICE}(?!.*(statistic|recent)).*-j KUBE-SEP"),
    "wrong probability": substituted(
        "--probability", r"--probability \S+", "--probability 0.12340000000"
    ),
    "no probability": substituted(
        "--probability", r"-m statistic --mode random --probability \S+ ", ""
    ),
    "duplicate balancing rule": duplicated(rf"{SERVICE}.*-j KUBE-SEP"),
    "wrong endpoint port": substituted("--to-destination", r":\d+$", ":1"),
    "duplicate DNAT": duplicated("^-A KUBE-SEP-.*DNAT"),
    "no DNAT": dropped("^-A KUBE-SEP-.*DNAT"),
    "no mark in an endpoint's chain": dropped("^-A KUBE-SEP-.*MARK-MASQ"),
    "a foreign rule drops": with_foreign_rule(
        "^-A KUBE-(SVC|SVL|EXT|FW|SEP)-", f"{MARKED} -j DROP"
    ),
    "a foreign rule returns": with_foreign_rule("^-A KUBE-SERVICES", f"{MARKED} -j RETURN"),
    "duplicate dispatch rule": duplicated(DISPATCH_RULE),
    "no dispatch rule": dropped(DISPATCH_RULE),
    "wrong Service port": substituted(DISPATCH_RULE, r"--dport \d+", "--dport 1"),
    "wrong target": substituted(
        "^-A KUBE-SERVICES .*-j KUBE-S", r"-j KUBE-\S+", "-j KUBE-MARK-MASQ"
    ),
    "no jump to node ports": dropped("^-A KUBE-SERVICES .*NODEPORTS"),
    "no mark": dropped("^-A KUBE-MARK-MASQ"),
    "no masquerading": dropped("^-A KUBE-POSTROUTING"),
    "no forwarding": dropped("^-A KUBE-FORWARD"),
    "no mark for external traffic": dropped("^-A KUBE-EXT-.*MARK-MASQ"),
    "no jump for external traffic": dropped(r"^-A KUBE-EXT-\S+ -j KUBE-S"),
    "no REJECT or DROP": dropped("^-A KUBE-(SERVICES|EXTERNAL-SERVICES).*-j (REJECT|DROP)"),
    "ACCEPT instead of REJECT": substituted("-j REJECT", "-j REJECT.*", "-j ACCEPT"),
    "no drop of other sources": dropped("^-A KUBE-PROXY-FIREWALL"),
    "open to all sources": substituted(r"^-A KUBE-FW-\S+ .*-s ", r"(! )?-s \S+ ", ""),
    "no affinity update": substituted("recent.*--set", r"-m recent --name \S+ --set ", ""),
    "no affinity check": dropped("--rcheck"),
    "wrong affinity timeout": substituted("--rcheck", r"--seconds \d+", "--seconds 7"),
    "a wrong comment": substituted(rf"{SERVICE}.*->", r'-> [^" ]+:(\d+)', r"-> 9.9.9.9:\1"),
    "no canary": dropped("^:KUBE-PROXY-CANARY"),
    "no health checks": dropped("health check node port"),
    "orphaned chain": Fault(
        "^:KUBE-MARK-MASQ", lambda line: [line, ":KUBE-SEP-AAAAAAAAAAAAAAAA - [0:0]"]
    ),
}


def all_findings(text: str, case: Case, rules: RuleSet) -> list[Finding]:
    """Run ``verify`` on the dump ``text``, with ``rules`` as the desired rules."""
    index = index_of(text, Family(case["config"]["ipFamily"]))
    return verify(index, rules, tcp_be_liberal=case["config"]["conntrackTCPLiberal"])


def blames_broken_chain(finding: Finding, before: str, after: Iterable[str]) -> bool:
    """Return whether a finding names the broken chain or the original line's jump target.

    ``before`` is the original line, and ``after`` holds the lines that replaced it.
    """
    lines = [before, *after]
    broken = {line.removeprefix("-A ").lstrip(":").split(" ")[0] for line in lines}
    return finding.chain in broken | set(re.findall(r"KUBE-[A-Z0-9-]+", before))


def missed_faults(cases: Iterable[Case], counts: Counter[str]) -> list[str]:
    """Inject each applicable fault into each case, and describe those that ``verify`` misses.

    Blaming the wrong chain counts as a miss. Each injection is tallied in ``counts`` by fault name.
    """
    wrong: list[str] = []
    for case in cases:
        _, rules = build(case)
        lines = as_dump(case["expected"]).splitlines()
        baseline = set(all_findings("\n".join([*lines, ""]), case, rules))
        rng = random.Random(case["name"])  # noqa: S311  not used for security
        for name, fault in FAULTS.items():
            if name == "orphaned chain" and not rules.comments:
                # Comments are off only in large clusters. There, onenth deliberately keeps unused
                # chains until the next full sync, so an orphaned chain isn't a fault.
                continue
            candidates = [at for at, line in enumerate(lines) if re.search(fault.pattern, line)]
            if not candidates:
                continue
            at = rng.choice(candidates)
            instead = fault.instead(lines[at])
            if instead == [lines[at]]:
                continue
            text = "\n".join([*lines[:at], *instead, *lines[at + 1 :], ""])
            counts[name] += 1
            new = [
                finding for finding in all_findings(text, case, rules) if finding not in baseline
            ]
            if not any(blames_broken_chain(finding, lines[at], instead) for finding in new):
                wrong.append(f"{case['name']}: {name}: {lines[at]}: {new}")
    return wrong


def test_verify_detects_every_fault_in_handwritten_states() -> None:
    """``verify`` misses no fault, and each of the ``FAULTS`` is injected at least once."""
    counts: Counter[str] = Counter()

    assert missed_faults(WRITTEN.values(), counts) == []
    assert len(FAULTS) >= 30
    assert FAULTS.keys() == counts.keys()


@pytest.mark.timeout(600)
@pytest.mark.parametrize("part", parts_to_test(PARTS))
def test_verify_detects_every_fault_in_recorded_states(part: int) -> None:
    cases = sample_for_inspection(load_cases(golden_file()))
    counts: Counter[str] = Counter()

    assert missed_faults(cases[part::PARTS], counts) == []
    assert len(counts) >= 20
