"""Tests for listing iptables-legacy chains with python-iptables, and for its fallback."""

import sys
from collections.abc import Sequence
from pathlib import Path

import pytest
import structlog

from agent.addresses import Family
from agent.diagnostics.testbed.namespaces import Namespace
from agent.linux.subprocess_runner import SubprocessRunner, ToolResult
from agent.proxy.iptables.installed_rules import IptablesRules
from agent.proxy.iptables.kernel import legacy_chains
from agent.proxy.iptables.kernel.backend_choice import Backend, installed
from agent.proxy.state.model import Proxy
from tests.support.netns.running import legacy_tables

NAT_CHAINS = {"PREROUTING", "INPUT", "OUTPUT", "POSTROUTING"}


class Lister(SubprocessRunner):
    """Lists a namespace's legacy chains, and records the programs that it starts to do so."""

    def __init__(self, namespace: Namespace) -> None:
        super().__init__()
        self._namespace = namespace
        self.programs: list[str] = []

    def run(self, argv: Sequence[str], *, stdin: str = "", timeout: float) -> ToolResult:
        self.programs.append(argv[0])
        return super().run(argv, stdin=stdin, timeout=timeout)

    def chains(self, *tables: str, family: Family = Family.V4) -> set[str]:
        tool = installed(SubprocessRunner())[Backend.LEGACY]
        assert tool is not None
        return self._namespace.call(tool.chains, family, tables, self)


@pytest.mark.parametrize(
    ("family", "expected"), [(Family.V4, {"FOUR", "RAW-FOUR"}), (Family.V6, {"SIX"})]
)
def test_one_python_process_lists_all_requested_tables(
    namespace: Namespace, family: Family, expected: set[str]
) -> None:
    namespace.run(["iptables-legacy", "-t", "nat", "-N", "FOUR"])
    namespace.run(["iptables-legacy", "-t", "raw", "-N", "RAW-FOUR"])
    namespace.run(["iptables-legacy", "-t", "filter", "-N", "NOT-REQUESTED"])
    namespace.run(["ip6tables-legacy", "-t", "nat", "-N", "SIX"])
    lister = Lister(namespace)

    assert lister.chains("nat", "raw", family=family) == NAT_CHAINS | expected
    assert lister.programs == [sys.executable]


def test_a_missing_table_starts_no_process_and_is_not_created(namespace: Namespace) -> None:
    namespace.run(["iptables-legacy", "-t", "filter", "-N", "OTHER"])
    lister = Lister(namespace)

    assert lister.chains("nat") == set()
    assert lister.programs == []
    assert legacy_tables(namespace) == ["filter"]


def test_leftovers_are_listed_again_only_after_the_table_changes(namespace: Namespace) -> None:
    namespace.run(["iptables-legacy", "-t", "nat", "-N", "DOCKER"])
    lister = Lister(namespace)
    rules = IptablesRules(lister)

    def find_leftovers() -> list[str | None]:
        return [leftover.name for leftover in rules.leftovers(Family.V4, {Proxy.EITHER})]

    before = [namespace.call(find_leftovers) for _ in range(3)]
    namespace.run(["iptables-legacy", "-t", "nat", "-N", "KUBE-SERVICES"])

    assert before == [[], [], []]
    assert namespace.call(find_leftovers) == ["iptables rules (legacy)"]
    assert lister.programs.count(sys.executable) == 2


def test_a_name_that_is_not_utf8_does_not_hide_other_chains(namespace: Namespace) -> None:
    namespace.run(["iptables-legacy", "-t", "nat", "-N", "caf\udce9"])
    namespace.run(["iptables-legacy", "-t", "nat", "-N", "KUBE-SERVICES"])

    assert Lister(namespace).chains("nat") == NAT_CHAINS | {"caf\\xe9", "KUBE-SERVICES"}


@pytest.mark.parametrize(
    ("source", "reason"),
    [
        pytest.param("import absent_library", "No module named", id="missing"),
        pytest.param("import os; os.kill(os.getpid(), 9)", "exit status -9", id="killed"),
        pytest.param("print('garbage')", "unexpected output", id="garbage"),
        pytest.param("import signal; signal.pause()", "did not exit", id="hangs"),
    ],
)
def test_a_broken_library_falls_back_to_a_dump_and_warns_once(
    namespace: Namespace, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, source: str, reason: str
) -> None:
    namespace.run(["iptables-legacy", "-t", "nat", "-N", "KUBE-SERVICES"])
    program = tmp_path / "broken.py"
    program.write_text(source)
    monkeypatch.setattr(legacy_chains, "_PROGRAM", program)
    if reason == "did not exit":
        monkeypatch.setattr(legacy_chains, "_TIMEOUT_SECONDS", 0.005)

    with structlog.testing.capture_logs() as logged:
        listed = [Lister(namespace).chains("nat") for _ in range(2)]

    assert listed == [NAT_CHAINS | {"KUBE-SERVICES"}] * 2
    (entry,) = logged
    assert reason in entry["error"]
