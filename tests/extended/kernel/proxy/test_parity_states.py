"""Write the rules for each ``tests/parity`` case with the real iptables, and read them back.

A case is a cluster state (Services, EndpointSlices and node configuration) with its expected rules,
which are either handwritten or recorded from a real kube-proxy.
"""

from collections.abc import Collection, Mapping, Sequence

import pytest

from agent.addresses import Family
from agent.diagnostics.testbed.namespaces import Namespace
from agent.errors import NetlinkError
from agent.linux import nfacct
from agent.proxy.iptables.kernel.backend_choice import Backend
from agent.proxy.iptables.kernel.iptables import Iptables
from agent.proxy.iptables.sync.planner import render
from agent.proxy.iptables.syntax.canonical import canonical
from agent.proxy.state.model import COUNTER_INVALID, COUNTER_LOCALHOST
from tests.parity.written import WRITTEN
from tests.support.fakes.dumps import desired_tables
from tests.support.netns.running import NamespaceRunner, installed_tool, tables
from tests.support.parity_cases import (
    UNORDERED,
    Case,
    build,
    golden_file,
    load_cases,
    parts_to_test,
    without_additions,
)

#: Prepended to each iptables-restore input to remove the previous case's rules and chains.
WIPE = "".join(f"*{table}\n-F\n-X\nCOMMIT\n" for table in ("filter", "nat", "mangle"))
BUILT_IN = {"PREROUTING", "INPUT", "FORWARD", "OUTPUT", "POSTROUTING", "KUBE-PROXY-CANARY"}
BACKENDS = pytest.mark.parametrize("backend", list(Backend), ids=lambda backend: backend.value)
#: The recorded states are split across this many tests.
PARTS = 15


def states_that_differ(namespace: Namespace, backend: Backend, cases: list[Case]) -> list[str]:
    """Write each case's rules in turn, and return ``"name: actual rules"`` for each mismatch.

    The rules read back must match both what onenth wrote and what the case expects. Skips the test
    if the kernel doesn't support nfacct packet counters, which some of the rules use.
    """
    tool = installed_tool(backend)
    for counter in (COUNTER_INVALID, COUNTER_LOCALHOST):
        try:
            namespace.call(nfacct.ensure, counter)
        except NetlinkError as error:
            remedy = "run `sudo modprobe -a nfnetlink_acct xt_nfacct`"
            pytest.skip(f"needs packet counters: {remedy} ({error})")
    kernels = {
        family: Iptables(tool, family, runner=NamespaceRunner(namespace)) for family in Family
    }
    wrong = []
    for case in cases:
        _, rules = build(case)
        kernels[rules.node.family].restore(WIPE + render(rules))
        actual = tables(namespace, backend.value, rules.node.family.value)
        written = canonical_rules(desired_tables(rules))
        expected = canonical_rules(case["expected"], UNORDERED)
        shared = canonical_rules(without_additions(actual), UNORDERED)
        if canonical_rules(actual) != written or shared != expected:
            wrong.append(f"{case['name']}: {actual}")
    return wrong


def canonical_rules(
    chains_by_table: Mapping[str, Mapping[str, Sequence[str]]], unordered: Collection[str] = ()
) -> dict[tuple[str, str], list[str]]:
    """Map ``(table, chain)`` to rules in a canonical form, so that rulesets can be compared.

    Covers the filter and nat chains that aren't in ``BUILT_IN``. The rules of the ``unordered``
    chains are sorted, as their order doesn't matter.
    """
    return {
        (table, chain): sorted(texts) if chain in unordered else texts
        for table in ("filter", "nat")
        for chain, rules in chains_by_table[table].items()
        if chain not in BUILT_IN
        for texts in [[repr(canonical(rule)) for rule in rules]]
    }


@BACKENDS
def test_handwritten_states_are_read_back_unchanged(namespace: Namespace, backend: Backend) -> None:
    assert states_that_differ(namespace, backend, list(WRITTEN.values())) == []


@BACKENDS
@pytest.mark.parametrize("part", parts_to_test(PARTS))
@pytest.mark.timeout(600)
def test_recorded_states_are_read_back_unchanged(
    namespace: Namespace, backend: Backend, part: int
) -> None:
    cases = load_cases(golden_file())[part::PARTS]

    assert states_that_differ(namespace, backend, cases) == []
    assert cases
