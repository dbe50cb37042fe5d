"""Tests that an iptables sync makes progress, however large the change and whatever goes wrong."""

import contextlib
import math

import pytest

from agent.errors import RestoreError, RestoreErrorKind
from agent.proxy.iptables.rules.ruleset import Layout
from tests.support.decoded import endpoint_slice, key, service
from tests.support.fakes.iptables_node import IptablesNode

BATCH = 5000
COUNT = 40
SIZE_ERRORS = pytest.mark.parametrize(
    "kind", [RestoreErrorKind.TOO_LARGE, RestoreErrorKind.TOO_SLOW]
)


# Batches --------------------------------------------------------------------------------------


@pytest.mark.parametrize("full", [False, True], ids=["partial", "full"])
def test_many_chains_are_deleted_in_batches(*, full: bool) -> None:
    node = IptablesNode(COUNT, batch=1000)
    node.sync()
    node.kernel.inputs.clear()
    node.store.replace_services([])

    assert node.sync(full=full).deleted == 2 * COUNT
    assert max(text.count("\n-X ") for text in node.kernel.inputs) < COUNT / 2
    assert node.matches_full_sync()


@pytest.mark.parametrize("table", ["nat", "filter"])
def test_a_large_tree_is_written_in_batches(table: str) -> None:
    """Without endpoints, the tree holds REJECT rules, and is in the filter table."""
    node = IptablesNode(layout="tree", batch=BATCH)
    node.put(externalIPs=[f"100.64.0.{n}" for n in range(200)])
    if table == "nat":
        node.store.put_slice(endpoint_slice("10.1.0.1"))
    node.sync()

    assert node.kernel.save(table).count(" -d 100.64.0.") > 200
    assert max(map(len, node.kernel.inputs)) <= 1.1 * BATCH


def test_the_chains_of_one_service_stay_in_one_batch() -> None:
    node = IptablesNode(COUNT, batch=1)
    node.sync()

    with_endpoint = [text for text in node.kernel.inputs if ":KUBE-SEP-" in text]
    assert [text.count("\n:") for text in with_endpoint] == [2] * COUNT


def test_thousands_of_ports_take_several_batches_that_split_no_port() -> None:
    ports = [{"name": f"p{number}", "port": number} for number in range(1, 1201)]
    node = IptablesNode(batch=100_000)
    node.put(ports=ports)
    node.store.put_slice(endpoint_slice("10.1.0.1", ports=ports))
    node.sync()

    with_endpoint = [text for text in node.kernel.inputs if ":KUBE-SEP-" in text]
    counts = [(text.count(":KUBE-SVC-"), text.count(":KUBE-SEP-")) for text in with_endpoint]
    assert counts == [(1000, 1000), (200, 200)]


@pytest.mark.parametrize(
    ("port_count", "pods", "expected"),
    [(3, 400, [(2, 800), (1, 400)]), (1, 1200, [(0, 1000), (0, 200), (1, 0)])],
)
def test_thousands_of_sticky_endpoints_take_several_batches(port_count, pods, expected) -> None:
    ports = [{"name": f"p{number}", "port": number + 1} for number in range(port_count)]
    ips = [f"10.1.{number // 200}.{number % 200 + 1}" for number in range(pods)]
    node = IptablesNode(batch=1)
    node.put(ports=ports, sessionAffinity="ClientIP")
    node.store.put_slice(endpoint_slice(*ips[:600], ports=ports))
    node.store.put_slice(endpoint_slice(*ips[600:], name="more", ports=ports))
    node.sync()

    counts = [(text.count(":KUBE-SVC-"), text.count(":KUBE-SEP-")) for text in node.kernel.inputs]
    assert list(filter(any, counts)) == expected


@pytest.mark.parametrize("layout", ["flat", "tree"])
def test_a_rewrite_interrupts_no_service(layout: Layout) -> None:
    node = IptablesNode(COUNT, batch=1000, layout=layout)
    node.sync()
    node.restart()
    node.kernel.unreadable = {("nat", "KUBE-SERVICES")}
    broken = set[int]()
    node.kernel.on_commit = lambda _table: broken.update(node.broken())

    assert node.sync().transactions > 10
    assert broken == set()


def test_a_flush_early_in_a_long_sync_fails_it_and_quarantines_no_service() -> None:
    """The chains survive the flush, so only the deletion of the old write stamps fails."""
    node = IptablesNode(COUNT, batch=1)

    def flush_once(_table: str) -> None:
        if ":KUBE-SEP-" in node.kernel.inputs[-1]:
            node.kernel.on_commit = lambda _table: None
            node.kernel.flush("nat")

    node.kernel.on_commit = flush_once
    with pytest.raises(RestoreError, match="another program has flushed the nat table"):
        node.sync()

    assert node.sync().quarantined == {}
    assert node.broken() == set()


def test_no_transaction_both_deletes_a_rule_and_writes_a_chain() -> None:
    """iptables-nft would read the chain first, which may never end beside a busy program."""
    node = IptablesNode(COUNT, batch=1)
    node.sync()

    deleting = [text for text in node.kernel.inputs if "\n-D " in text]
    assert deleting
    assert [text for text in deleting if "\n:" in text or "\n-A " in text] == []


@pytest.mark.parametrize(("is_legacy", "most"), [(False, 10), (True, 1)])
def test_write_stamps_do_not_pile_up(*, is_legacy: bool, most: int) -> None:
    node = IptablesNode()
    node.kernel.is_legacy = is_legacy
    counts = []
    for number in range(1, 31):
        node.put("web", 1, f"10.0.0.{number}")
        node.sync()
        counts.append(len(node.kernel.texts("nat")["KUBE-PROXY-CANARY"]))

    assert max(counts) == most


@pytest.mark.parametrize("earlier_writes", range(12))
def test_a_write_does_not_hide_a_restored_copy(earlier_writes: int) -> None:
    """Either the write fails as it deletes the old stamps, or the next poll misses one."""
    node = IptablesNode(1)
    for number in range(1, earlier_writes + 2):
        node.put("web", 2, f"10.0.1.{number}")
        node.sync()
    saved = [line for line in node.kernel.save("nat").split("\n") if "KUBE-PROXY-CANARY" in line]
    node.put("s1", 1, "10.0.2.1")
    node.sync()
    node.kernel.tamper("nat", *saved)

    node.put("web", 2, "10.0.3.1")
    with contextlib.suppress(RestoreError):
        node.sync()
        node.syncer.request_repair(node.syncer.poll())

    assert node.syncer.needs_full


def test_a_quarantine_does_not_repeat_the_earlier_batches() -> None:
    node = IptablesNode(COUNT, batch=1)
    node.kernel.refuse(r"-s 10\.0\.0\.9 ")  # s9 is the last in order of name
    node.sync()

    assert "".join(node.kernel.inputs).count("--to-destination 10.0.0.1:") == 1


# Transactions that are too large or too slow --------------------------------------------------


@SIZE_ERRORS
def test_a_transaction_is_split_until_it_succeeds(kind: RestoreErrorKind) -> None:
    node = IptablesNode(COUNT)
    node.kernel.fail_if(lambda text: text.count(":KUBE-SEP-") > COUNT // 4, kind)

    assert node.sync(attempts=4).quarantined == {}
    assert node.broken() == set()


@SIZE_ERRORS
def test_a_long_dispatch_chain_is_rewritten_in_parts_without_a_gap(kind: RestoreErrorKind) -> None:
    node = IptablesNode(COUNT, batch=1000)
    node.sync()
    node.kernel.fail_if(lambda text: text.count(" cluster IP") > COUNT, kind)
    broken = set[int]()
    node.kernel.on_commit = lambda _table: broken.update(node.broken())
    node.put("web", 200, "10.0.1.1")
    node.sync(attempts=2)

    assert broken == set()
    assert node.matches_full_sync()


@SIZE_ERRORS
def test_a_service_that_fails_on_its_own_is_quarantined(kind: RestoreErrorKind) -> None:
    node = IptablesNode(COUNT)
    node.kernel.fail_if(lambda text: "10.0.0.7:8080" in text, kind)

    assert node.sync(attempts=8).quarantined.keys() == {key("s7")}
    assert node.broken() == {7}


def test_batches_grow_back_once_the_slow_service_is_quarantined() -> None:
    node = IptablesNode(COUNT, batch=math.inf)
    node.kernel.fail_if(lambda text: "10.0.0.7:8080" in text, RestoreErrorKind.TOO_SLOW)
    node.sync(attempts=8)
    node.kernel.flush("nat")
    node.kernel.flush("filter")

    assert node.sync(full=True).transactions == 3  # one for each table


@pytest.mark.parametrize("kind", [RestoreErrorKind.BROKEN, RestoreErrorKind.TOO_SLOW])
def test_no_service_is_blamed_if_every_transaction_times_out(kind: RestoreErrorKind) -> None:
    node = IptablesNode(COUNT)
    node.sync()
    node.store.put_slice(endpoint_slice("10.0.0.7", "10.0.1.7", service="s7"))
    node.kernel.fail_if(lambda _text: True, kind)
    with pytest.raises(RestoreError):
        node.sync(attempts=12)

    assert node.syncer.quarantine.entries == {}


# Rejected rules -------------------------------------------------------------------------------


def test_the_first_sync_fails_without_a_match_that_no_service_needs_yet() -> None:
    node = IptablesNode(1)
    node.kernel.refuse("-m udp")

    with pytest.raises(RestoreError, match="rules of a sample Service"):
        node.sync()


def test_a_missing_sctp_extension_quarantines_only_the_sctp_service() -> None:
    """The jumps to the branches for its port ranges need the extension too, but have no owner."""
    node = IptablesNode(COUNT, layout="tree")
    ports = [{"name": f"p{n}", "port": n, "protocol": "SCTP"} for n in range(1, 41)]
    node.store.put_service(service("sctp", "10.97.0.1", ports=ports))
    node.kernel.refuse("-m sctp")

    assert node.sync().quarantined.keys() == {key("sctp")}
    assert node.broken() == set()


def test_a_quarantine_is_reported_even_if_its_sync_fails_later() -> None:
    node = IptablesNode(COUNT)
    node.kernel.refuse(r"-s 10\.0\.0\.7 ")
    node.kernel.fail_if(lambda text: text.startswith("*mangle"), RestoreErrorKind.BROKEN)
    with pytest.raises(RestoreError):
        node.sync()
    node.kernel.heal()

    assert node.sync().quarantined.keys() == {key("s7")}


def test_a_transient_error_during_the_search_quarantines_no_service() -> None:
    node = IptablesNode(COUNT)
    node.kernel.refuse(r"-s 10\.0\.0\.7 ")
    node.kernel.fail_if(lambda _text: len(node.kernel.inputs) == 10, RestoreErrorKind.BUSY)
    with pytest.raises(RestoreError, match="busy"):
        node.sync()

    assert node.syncer.quarantine.entries == {}
