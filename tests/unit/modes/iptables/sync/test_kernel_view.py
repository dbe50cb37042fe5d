"""Test how a full sync reads the kernel's iptables rules and repairs the differences.

*Jumps* here are the rules in built-in chains, such as FORWARD, that jump to onenth's chains. The
*canary* is KUBE-PROXY-CANARY, an empty chain whose absence reveals that a table was wiped.
"""

from __future__ import annotations

import re
import tracemalloc
from typing import TYPE_CHECKING

import pytest

from agent.modes.iptables.rules.ruleset import RuleSet
from agent.modes.iptables.sync.kernel_view import parse_table
from agent.modes.iptables.sync.syncer import IptablesSyncer
from agent.state.model import Family, NodeConfig
from agent.state.store import Store
from tests.support.decoded import NODE, endpoint_slice, service
from tests.support.fakes.kernel import FakeKernel
from tests.support.fakes.kernel_wrapper import KernelWrapper

if TYPE_CHECKING:
    from agent.modes.iptables.sync.kernel_interface import Kernel

STATE, COMMENT = "-m conntrack --ctstate NEW ", '-m comment --comment "[^"]*" '


class ReadRecorder(KernelWrapper):
    """Records table dumps and chain listings, each of which costs a subprocess on a real node."""

    def __init__(self, kernel: Kernel) -> None:
        super().__init__(kernel)
        self.read: list[str] = []

    def save(self, table: str) -> str:
        self.read.append(f"save {table}")
        return super().save(table)

    def chain(self, table: str, chain: str) -> list[str] | None:
        self.read.append(f"chain {table} {chain}")
        return super().chain(table, chain)


def syncer_and_store(kernel: Kernel) -> tuple[IptablesSyncer, Store]:
    """Return a syncer that hasn't synced yet, and a store with one Service and one endpoint."""
    store = Store(NODE)
    store.put_service(service("web", "10.96.0.1"))
    store.put_slice(endpoint_slice("10.0.0.1", service="web"))
    rules = RuleSet(NodeConfig(Family.V4, NODE))
    return IptablesSyncer(rules, kernel, lambda: 0.0), store


def wrong_jumps(syncer: IptablesSyncer) -> list[tuple[str | None, str]]:
    """Check the kernel's rules, and return ``(built-in chain, problem)`` for incorrect jumps."""
    return [(drift.chain, drift.what) for drift in syncer.audit() if "jump" in drift.what]


@pytest.mark.parametrize("backend", ["legacy", "nft"])
def test_a_full_sync_reads_each_table_once(backend: str) -> None:
    """nat and filter are dumped. In mangle, listing onenth's only chain (the canary) is enough."""
    kernel = ReadRecorder(FakeKernel(backend=backend))
    syncer, store = syncer_and_store(kernel)
    syncer.sync(store)

    assert sorted(kernel.read) == ["chain mangle KUBE-PROXY-CANARY", "save filter", "save nat"]


@pytest.mark.parametrize("backend", ["legacy", "nft"])
def test_misordered_jumps_are_repaired_in_one_transaction(backend: str) -> None:
    """All jumps of the affected chain are replaced. Other chains are not touched."""
    kernel = FakeKernel(backend=backend)
    syncer, store = syncer_and_store(kernel)
    syncer.sync(store)
    before = kernel.texts("filter")
    first = before["FORWARD"][0]
    kernel.tamper("filter", f"-D FORWARD {first}", f"-A FORWARD {first}")
    assert wrong_jumps(syncer) == [("FORWARD", "jump order")]

    sent: list[str] = []

    class RestoreRecorder(KernelWrapper):
        def restore(self, text: str) -> None:
            sent.append(text)
            super().restore(text)

    syncer.kernel = RestoreRecorder(kernel)
    syncer.sync(store, full=True)
    (block,) = (part for text in sent for part in text.split("COMMIT") if " FORWARD " in part)

    assert kernel.texts("filter") == before
    assert block.count("-D FORWARD ") == block.count("-I FORWARD ") == len(before["FORWARD"])
    assert "INPUT" not in block


@pytest.mark.parametrize("backend", ["legacy", "nft"])
def test_missing_and_duplicate_jumps_are_repaired(backend: str) -> None:
    """Another program's rule in the same chain is kept, and the jumps are reinserted above it."""
    kernel = FakeKernel(backend=backend)
    syncer, store = syncer_and_store(kernel)
    syncer.sync(store)
    before = {table: kernel.texts(table) for table in ("nat", "filter", "mangle")}
    (first, *_), other = before["nat"]["PREROUTING"], "-s 192.0.2.1 -j ACCEPT"
    kernel.tamper("nat", f"-A PREROUTING {first}", f"-D OUTPUT {before['nat']['OUTPUT'][0]}")
    kernel.tamper("filter", f"-I INPUT {other}", f"-D INPUT {before['filter']['INPUT'][0]}")
    assert sorted(wrong_jumps(syncer)) == [
        ("INPUT", "no jump"),
        ("OUTPUT", "no jump"),
        ("PREROUTING", "jump twice"),
    ]

    syncer.sync(store, full=True)
    after = {table: kernel.texts(table) for table in before}
    inputs = after["filter"]["INPUT"]

    assert [text for text in inputs if "192.0.2.1" in text] == [inputs[-1]]
    after["filter"]["INPUT"] = inputs[:-1]
    assert after == before
    assert wrong_jumps(syncer) == []


@pytest.mark.parametrize("match", [STATE, COMMENT, f"{STATE}{COMMENT}"])
@pytest.mark.parametrize("backend", ["legacy", "nft"])
def test_jumps_are_not_duplicated_if_iptables_omits_a_match(backend: str, match: str) -> None:
    """Some iptables versions leave out a match when they print a rule.

    A full sync must still recognize the existing jumps, and repair missing or duplicate ones.
    """

    class Lossy(KernelWrapper):
        def save(self, table: str) -> str:
            return re.sub(match, "", super().save(table))

        def chain(self, table: str, chain: str) -> list[str] | None:
            lines = super().chain(table, chain)
            return lines and [re.sub(match, "", line) for line in lines]

    kernel = FakeKernel(backend=backend)
    syncer, store = syncer_and_store(Lossy(kernel))
    syncer.sync(store)
    before = {table: kernel.texts(table) for table in ("nat", "filter", "mangle")}
    for _ in range(3):
        syncer.sync(store, full=True)
    assert {table: kernel.texts(table) for table in before} == before

    first = before["filter"]["FORWARD"][0]
    kernel.tamper("filter", f"-D FORWARD {first}", f"-A INPUT {before['filter']['INPUT'][1]}")
    syncer.sync(store, full=True)
    assert {table: kernel.texts(table) for table in before} == before


class FixedDumpKernel(KernelWrapper):
    """A kernel whose iptables-save output for the nat table consists of the given lines."""

    def __init__(self, *lines: str) -> None:
        super().__init__(FakeKernel())
        self._texts = {"nat": "\n".join(["*nat", *lines, "COMMIT"])}

    def save(self, table: str) -> str:
        return self._texts[table]


def test_reading_a_table_does_not_copy_the_desired_rules() -> None:
    """``parse_table`` reuses the desired rules' strings when the kernel has equivalent rules.

    Peak memory therefore stays below the size of the 10,000-rule dump, which is about 280 KB.
    """
    desired = {f"C{n}": tuple(f"-s 10.0.{n}.{m} -j X" for m in range(100)) for n in range(100)}
    kernel = FixedDumpKernel(
        *(f":{chain} - [0:0]" for chain in desired),
        *(f"-A C{n} -s 10.0.{n}.{m}/32 -j X" for n in range(100) for m in range(100)),
    )

    dump = kernel.save("nat")

    tracemalloc.start()
    try:
        rules = parse_table(dump, "nat", desired)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert rules == desired
    assert peak < 250_000


def test_rules_of_a_chain_are_collected_from_the_whole_table() -> None:
    """``parse_table`` finds all of chain A's rules, even with a rule of chain B between them."""
    kernel = FixedDumpKernel(":A - [0:0]", ":B - [0:0]", "-A A -j X", "-A B -j Y", "-A A -j Z")
    dump = kernel.save("nat")

    assert parse_table(dump, "nat", {"A": ("-j X",)}) == {"A": ("-j X", "-j Z"), "B": ("-j Y",)}


@pytest.mark.parametrize(
    ("table", "chain"), [("nat", "KUBE-PROXY-PROBE"), ("mangle", "KUBE-PROXY-CANARY")]
)
def test_a_full_sync_repairs_the_probe_chain_and_the_canary(table: str, chain: str) -> None:
    """A leftover KUBE-PROXY-PROBE chain is deleted, and a canary that contains rules is flushed.

    KUBE-PROXY-PROBE is a scratch chain in which the syncer tests rules to find out which one the
    kernel rejects. Test rules that are left there would block the deletion of their jump targets.
    """
    kernel = FakeKernel()
    syncer, store = syncer_and_store(kernel)
    syncer.sync(store)
    before = kernel.texts(table)
    kernel.tamper(table, f":{chain} - [0:0]", f"-A {chain} -j RETURN")

    syncer.sync(store, full=True)

    assert kernel.texts(table) == before
