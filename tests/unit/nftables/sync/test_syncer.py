"""Test how ``NftablesSyncer`` applies rules and recovers from errors, using a fake kernel."""

import contextlib
import re
from concurrent.futures import Future
from unittest import mock

import pytest

from agent.addresses import Family
from agent.errors import RestoreError, RestoreErrorKind
from agent.linux.nftables_outline import TableOutline
from agent.nftables.rules.table_content import DesiredTable
from agent.nftables.sync.kernel_interface import ExistingTable
from agent.nftables.sync.syncer import NftablesSyncer
from agent.proxy.cluster.objects import EndpointSlice, Key, Kind, Service
from agent.proxy.state.model import NodeConfig
from agent.proxy.state.store import Store
from agent.proxy.sync.drift import Drift
from agent.proxy.sync.family_syncer import SyncResult
from agent.proxy.sync.quarantine import INITIAL_BACKOFF_SECONDS
from tests.support.objects import Object, convert, endpoint_slice, generated_cluster, service

#: Substrings that identify two Services in an nft script. Some tests make the kernel reject BAD.
BAD, GOOD = "10.96.0.2 . tcp", "10.96.0.3 . tcp"


class FakeNft:
    """A fake ``NftablesKernel`` that records nft scripts and can be told to reject them.

    A script fails with an error of the given ``kind`` if it contains the substring ``rejected``.
    The existing table always appears to have a stale chain and a stale set, ``old-chain`` and
    ``old-set``.
    """

    def __init__(self) -> None:
        self.applied: list[str] = []
        self.checked: list[str] = []
        self.rejected = ""
        self.kind = RestoreErrorKind.INPUT
        self.commits = mock.Mock()
        self.kube_proxy = False
        self.max_size = 1_000_000  # maximum transaction size, in characters
        self.oversized = RestoreErrorKind.TOO_LARGE  # the error for exceeding ``max_size``

    def apply(self, commands: str) -> None:
        self._raise_if_rejected(commands)
        self.applied.append(commands)

    def check(self, commands: str) -> None:
        self.checked.append(commands)
        self._raise_if_rejected(commands)

    def _raise_if_rejected(self, commands: str) -> None:
        if len(commands) > self.max_size:
            raise RestoreError("too long", self.oversized)
        if self.rejected and self.rejected in commands:
            raise RestoreError("rejected", self.kind)

    def existing(self) -> ExistingTable:
        return ExistingTable({"translate": 0, "old-chain": 0}, {"services", "old-set"})

    def listing(self) -> str:
        return ""

    def has_kube_proxy_table(self) -> bool:
        return self.kube_proxy

    def start_listing(self) -> Future[str]:
        return Future()

    def outline(self, _chains: object) -> TableOutline:
        return TableOutline(1, {})

    def has_element(self, _name: str, _key: str) -> bool:
        return False

    def set_size(self, _name: str, _limit: int) -> int:
        return 0


class NftablesNode:
    """A syncer with a fake kernel, a fake clock (``now``) and a store of ``count`` Services.

    The Services have two endpoints each, and consecutive cluster IPs starting at 10.96.0.1.
    """

    def __init__(self, count: int = 8) -> None:
        self.now = 0.0
        self.store = Store("node-1")
        objects = list(generated_cluster(count, 2))
        services = [convert(Kind.SERVICE, obj) for obj in objects if obj["kind"] == "Service"]
        slices = [convert(Kind.SLICE, obj) for obj in objects if obj["kind"] != "Service"]
        self.store.replace_services([item for item in services if isinstance(item, Service)])
        self.store.replace_slices([item for item in slices if isinstance(item, EndpointSlice)])
        self.kernel = FakeNft()
        rules = DesiredTable(NodeConfig(Family.V4, "node-1"))
        self.syncer = NftablesSyncer(rules, self.kernel, lambda: self.now)

    def put(self, obj: Object) -> None:
        """Add or replace a Service or an EndpointSlice in the store."""
        item = convert(Kind.SERVICE if obj["kind"] == "Service" else Kind.SLICE, obj)
        if isinstance(item, Service):
            self.store.put_service(item)
        else:
            assert isinstance(item, EndpointSlice)
            self.store.put_slice(item)

    def delete(self, number: int) -> None:
        """Delete the Service at index ``number``, in name order, from the store."""
        self.store.delete_service(sorted(self.store.keys(Kind.SERVICE))[number])


def test_first_sync_deletes_stale_objects_and_the_kube_proxy_table() -> None:
    """One transaction writes the rules and deletes stale chains, sets and kube-proxy's table."""
    node = NftablesNode()
    node.kernel.kube_proxy = True
    outcome = node.syncer.sync(node.store)
    node.syncer.distrust_rules()
    node.syncer.sync(node.store)

    first, second = node.kernel.applied
    assert first.startswith("add table ip kube-proxy\ndelete table ip kube-proxy\nadd table ip on")
    assert "\ndelete chain ip onenth old-chain\n" in first
    assert "\ndelete set ip onenth old-set\n" in first
    assert outcome.leftovers == ("nftables table ip kube-proxy",)
    assert "kube-proxy" not in second


def test_partial_sync_writes_only_changed_services() -> None:
    node = NftablesNode()
    node.syncer.sync(node.store)
    unchanged = node.syncer.sync(node.store)
    node.delete(0)
    changed = node.syncer.sync(node.store)

    assert (unchanged.transactions, changed.transactions, changed.services) == (0, 1, 1)
    assert len(node.kernel.applied) == 2
    assert "10.96.0.1 " in node.kernel.applied[1]
    assert GOOD not in node.kernel.applied[1]


def test_sync_after_a_failure_is_full_and_includes_the_failed_change() -> None:
    node = NftablesNode()
    node.syncer.sync(node.store)
    node.delete(0)
    node.kernel.rejected, node.kernel.kind = "onenth", RestoreErrorKind.BUSY
    with pytest.raises(RestoreError):
        node.syncer.sync(node.store)
    node.kernel.rejected = ""
    outcome = node.syncer.sync(node.store)

    assert outcome.full
    assert "10.96.0.1 . tcp" not in node.kernel.applied[-1]
    assert GOOD in node.kernel.applied[-1]


def test_a_rejected_service_is_quarantined_and_the_rest_is_programmed() -> None:
    """The Service is retried once its backoff expires, and leaves quarantine if that succeeds."""
    node = NftablesNode()
    node.kernel.rejected = BAD
    outcome = node.syncer.sync(node.store)
    (key,) = outcome.quarantined
    without = node.kernel.applied[-1]
    node.kernel.rejected = ""
    due = node.syncer.due_at()
    node.now = INITIAL_BACKOFF_SECONDS
    node.syncer.sync(node.store)

    assert isinstance(key, Key)
    assert BAD not in without
    assert without.count(" : goto tcp-cluster-2") == 7
    assert len(node.kernel.checked) <= 9
    assert due == INITIAL_BACKOFF_SECONDS
    assert BAD in node.kernel.applied[-1]
    assert node.syncer.quarantine.entries == {}


def test_no_service_is_quarantined_if_the_kernel_rejects_the_empty_table() -> None:
    """The kernel rejects the ``services`` map's declaration, which belongs to no Service."""
    node = NftablesNode()
    node.kernel.rejected = "add map ip onenth services"
    with pytest.raises(RestoreError):
        node.syncer.sync(node.store)

    assert node.syncer.quarantine.entries == {}
    assert len(node.syncer.rules.services) == 8


def test_incompatible_table_from_another_version_is_deleted_first() -> None:
    """The kernel rejects an in-place update if an existing set has a different declaration."""
    node = NftablesNode()
    node.kernel.rejected = "old-set"
    node.syncer.sync(node.store)

    assert node.kernel.applied[0].startswith("add table ip onenth\ndelete table ip onenth\n")


@pytest.mark.parametrize(
    ("chains", "is_full"), [(["translate"], False), (["translate", "filter-input"], True)]
)
def test_only_a_single_edited_chain_is_rewritten_alone(chains: list[str], *, is_full: bool) -> None:
    node = NftablesNode()
    node.syncer.sync(node.store)
    node.syncer.request_repair([Drift("ip onenth", chain, "changed") for chain in chains])
    node.syncer.sync(node.store)

    assert "flush chain ip onenth translate\n" in node.kernel.applied[-1]
    assert (GOOD in node.kernel.applied[-1]) is is_full


def test_quarantining_a_service_does_not_delete_the_table() -> None:
    """Deleting the table would lose the session affinity state in the other Services' sets."""
    node = NftablesNode()
    node.kernel.rejected = BAD
    node.syncer.sync(node.store)

    (commands,) = node.kernel.applied
    assert "delete table" not in commands


def test_sync_split_into_transactions_quarantines_only_the_rejected_service() -> None:
    """The 200 Services don't fit in one transaction, and the kernel rejects one of them.

    To keep traffic flowing, onenth's table is never deleted, and kube-proxy's table is only deleted
    in the last transaction.
    """
    node = NftablesNode(200)
    node.kernel.max_size = 12_000
    node.kernel.kube_proxy = True
    node.kernel.rejected = BAD
    outcome = node.syncer.sync(node.store)

    *writes, last = node.kernel.applied
    assert [key.name for key in outcome.quarantined] == ["svc-00001"]
    assert "10.96.0.200 . tcp" in "".join(writes)
    assert "delete table" not in "".join(writes)
    assert last.endswith("delete table ip kube-proxy\n")


def test_a_shared_chain_is_written_even_if_one_of_its_services_is_rejected() -> None:
    """The last Service's source range rule is too large. All Services use ``tcp-cluster-2``."""
    node = NftablesNode()
    node.kernel.max_size = 12_000
    ranges = [f"172.16.{n // 100}.{n % 100 * 2}/32" for n in range(1000)]
    spec: Object = {"type": "LoadBalancer", "loadBalancerSourceRanges": ranges}
    node.put(service("wide", "10.97.0.1", ingress=["203.0.113.1"], **spec))
    node.put(endpoint_slice("wide", "10.1.0.1", "10.1.0.2"))

    assert node.syncer.sync(node.store).quarantined.keys() == {Key("default", "wide")}
    applied = "".join(node.kernel.applied)
    assert applied.index("add chain ip onenth tcp-cluster-2") < applied.index(GOOD)


def test_full_syncs_vary_the_first_round_robin_endpoint() -> None:
    """Over 20 full syncs, each of the two endpoints must come first at least once.

    A full sync restarts round robin at the first endpoint. If that were always the same endpoint,
    it would get more than its share of connections.
    """
    node = NftablesNode(1)
    obj, _ = generated_cluster(1, 2)
    obj["metadata"]["annotations"] = {"onenth.dev/algorithm": "round-robin"}
    node.put(obj)
    for _ in range(20):
        node.syncer.distrust_rules()
        node.syncer.sync(node.store)

    firsts = re.findall(r"10\.96\.0\.1 \. 80 \. 0 : (\S+)", "".join(node.kernel.applied))
    assert set(firsts) == {"10.128.0.1", "10.128.0.2"}


def sync_with_retries(node: NftablesNode, attempts: int) -> SyncResult:
    for _ in range(attempts - 1):
        with contextlib.suppress(RestoreError):
            return node.syncer.sync(node.store)
    return node.syncer.sync(node.store)


def test_a_transaction_that_times_out_on_the_cpu_is_split() -> None:
    node = NftablesNode(300)
    node.kernel.max_size = 50_000
    node.kernel.oversized = RestoreErrorKind.TOO_SLOW

    assert sync_with_retries(node, 3).quarantined == {}
    assert "".join(node.kernel.applied).count(": goto tcp-cluster-2") == 300


def test_a_service_that_times_out_on_its_own_is_quarantined() -> None:
    node = NftablesNode()
    node.kernel.rejected = BAD
    node.kernel.kind = RestoreErrorKind.TOO_SLOW

    assert sync_with_retries(node, 10).quarantined.keys() == {Key("default", "svc-00001")}
    assert GOOD in "".join(node.kernel.applied)


def test_two_services_that_time_out_on_their_own_are_both_quarantined() -> None:
    node = NftablesNode(20)
    node.kernel.rejected = " . 80 . 0 : 10.1.0.1 "
    node.kernel.kind = RestoreErrorKind.TOO_SLOW
    for name, ip in (("first", "10.97.0.1"), ("svc-00010-second", "10.97.0.2")):
        node.put(service(name, ip))
        node.put(endpoint_slice(name, "10.1.0.1"))

    quarantined = sync_with_retries(node, 20).quarantined
    assert [key.name for key in quarantined] == ["first", "svc-00010-second"]


def test_no_service_is_blamed_for_a_timeout_that_was_spent_waiting() -> None:
    node = NftablesNode()
    node.kernel.rejected = BAD
    node.kernel.kind = RestoreErrorKind.BROKEN
    with pytest.raises(RestoreError):
        sync_with_retries(node, 10)

    assert node.syncer.quarantine.entries == {}
    assert node.kernel.applied == []


def with_restricted_service(rejected: str) -> NftablesNode:
    """Return a node with the load balancer ``lb``, whose kernel rejects a substring."""
    node = NftablesNode()
    spec: Object = {"ingress": ["203.0.113.1"], "loadBalancerSourceRanges": ["198.51.100.0/24"]}
    node.put(service("lb", "10.97.0.1", **spec))
    node.put(endpoint_slice("lb", "10.1.0.1"))
    node.kernel.rejected = rejected
    return node


def test_the_restricted_ips_of_a_quarantined_service_are_closed() -> None:
    node = with_restricted_service("198.51.100.0/24")

    assert node.syncer.sync(node.store).quarantined.keys() == {Key("default", "lb")}
    assert re.search(
        r"restricted-services {\s*203.0.113.1 . tcp . 80 .* : drop", node.kernel.applied[-1]
    )


def test_others_sync_if_even_the_rules_that_close_a_service_are_rejected() -> None:
    node = with_restricted_service("203.0.113.1")
    (entry,) = node.syncer.sync(node.store).quarantined.values()

    assert "source ranges aren't enforced" in entry.reason
    assert GOOD in node.kernel.applied[-1]
