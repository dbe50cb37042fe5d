"""Tests for the store of Services and EndpointSlices, and for how it tracks changes.

The store keeps one *record* per Service, which also holds the Service's slices. Each update returns
the IP families whose rules it affects, and any *problems* (such as invalid fields) in the object.
An update that affects rules also advances a counter, the *generation*.

A *reader*, such as the code that syncs one IP family, calls ``changed_since`` to get the records
that changed after the last generation it processed. ``forget(synced)`` discards the records that
deletions have left empty, once all readers have seen them.
"""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.addresses import Family
from agent.proxy.cluster.objects import EndpointSlice, Key, Service
from agent.proxy.state.model import Endpoint, ServicePort
from agent.proxy.state.services import AddressPolicy
from agent.proxy.state.store import Store
from tests.support.decoded import NODE, endpoint, endpoint_slice, key, service

V4, V6 = Family.V4, Family.V6
DUAL: dict[str, Any] = {"clusterIPs": ["10.96.0.1", "fd00::a"]}


@pytest.fixture
def store() -> Store:
    return Store(NODE)


def changed_names(store: Store, since: int) -> list[str]:
    """Return the names of the Services that changed after generation ``since``, newest first."""
    return [record.key.name for record in store.changed_since(since)]


def endpoint_ips(store: Store, name: str = "web", family: Family = V4) -> list[str]:
    record = store.get(key(name))
    assert record is not None
    return [e.ip for endpoints in record.endpoints(family).values() for e in endpoints]


def test_an_update_returns_the_affected_ip_families(store: Store) -> None:
    """Repeating an update has no effect, so it returns an empty set."""
    assert store.put_service(service()).families == {V4}
    assert store.put_service(service()).families == set()
    assert store.put_service(service(**DUAL)).families == {V6}
    assert store.put_slice(endpoint_slice("10.0.0.1")).families == {V4}
    assert store.put_slice(endpoint_slice("10.0.0.1")).families == set()
    assert store.delete_service(key()).families == {V4, V6}
    assert store.delete_service(key()).families == set()


def test_fields_that_affect_no_rule_cause_no_change(store: Store) -> None:
    """Labels, annotations, target ports and resource versions are ignored."""
    store.put_service(service())
    store.put_slice(endpoint_slice("10.0.0.1", "10.0.0.2"))
    before = store.generation
    noisy = service(
        ports=[{"name": "http", "port": 80, "targetPort": "other"}], selector={"a": "b"}
    )
    renewed = endpoint_slice(
        "10.0.0.1",
        "10.0.0.2",
        metadata={
            "namespace": "shop",
            "name": "web-1",
            "labels": {"kubernetes.io/service-name": "web", "noise": "1"},
            "annotations": {"endpoints.kubernetes.io/last-change-trigger-time": "2026-01-01"},
            "resourceVersion": "77",
        },
    )

    assert store.put_service(noisy).families == set()
    assert store.put_slice(renewed).families == set()
    assert store.generation == before
    assert changed_names(store, before) == []


def test_problems_are_reported_even_if_nothing_changed(store: Store) -> None:
    """Storing the same Service twice reports its invalid external IP both times."""
    bad = service(externalIPs=["x"])
    first, second = store.put_service(bad), store.put_service(bad)

    assert first.families == {V4}
    assert second.families == frozenset()
    assert first.all_problems() == second.all_problems() != []


def test_a_snapshot_has_the_changed_records_newest_first(store: Store) -> None:
    """Updating a Service or one of its slices moves its record to the front."""
    for name in "abc":
        store.put_service(service(name))
    assert changed_names(store, 0) == ["c", "b", "a"]

    since = store.generation
    assert since == 3
    assert changed_names(store, since) == []

    store.put_slice(endpoint_slice("10.0.0.1", service="a"))
    store.put_service(service("b", "10.96.0.9"))
    assert changed_names(store, since) == ["b", "a"]
    assert changed_names(store, since + 1) == ["b"]
    assert changed_names(store, 0) == ["b", "a", "c"]


def test_a_reader_that_failed_sees_the_change_again(store: Store) -> None:
    """Taking a snapshot doesn't consume changes, so a reader can retry from the same generation."""
    store.put_service(service("a"))
    since = store.generation
    store.put_service(service("b"))

    assert changed_names(store, since) == ["b"]
    assert changed_names(store, since) == ["b"]


def test_a_deleted_service_stays_until_every_reader_has_seen_it(store: Store) -> None:
    """The deleted Service's record is kept without ports, which tells readers of the deletion."""
    store.put_service(service("a"))
    store.put_service(service("b", "10.96.0.2"))
    since = store.generation
    store.delete_service(key("a"))
    record = store.get(key("a"))

    assert changed_names(store, since) == ["a"]
    assert record is not None
    assert record.service_ports(V4) == ()

    store.forget(dict.fromkeys(Family, since))
    assert store.get(key("a")) is record
    store.forget(dict.fromkeys(Family, store.generation))
    assert store.get(key("a")) is None
    assert changed_names(store, 0) == ["b"]


@pytest.mark.parametrize(("ips", "is_kept"), [([], False), (["10.96.0.1", "fd00:96::1"], True)])
def test_a_deleted_service_waits_only_for_the_ip_families_that_it_had(
    store: Store, ips: list[str], *, is_kept: bool
) -> None:
    """IPv6 has never been synced, which only matters to a dual-stack Service."""
    store.put_service(service(clusterIPs=ips))
    store.delete_service(key())
    store.forget({Family.V4: store.generation, Family.V6: 0})

    assert (store.get(key()) is not None) is is_kept


def test_snapshots_stay_correct_after_the_newest_record_is_forgotten(store: Store) -> None:
    """The store orders records by their last change, and that order must survive ``forget``.

    Deleting a Service makes its record the newest. The test then has ``forget`` discard that
    record, and checks that snapshots still find both older records and ones added afterward.
    """
    for number, name in enumerate("abc"):
        store.put_service(service(name, f"10.96.0.{number}"))
    store.delete_service(key("a"))
    store.delete_service(key("b"))
    store.forget(dict.fromkeys(Family, store.generation))

    assert changed_names(store, 0) == ["c"]
    store.put_service(service("d"))
    assert changed_names(store, 3) == ["d"]
    store.delete_service(key("c"))
    store.delete_service(key("d"))
    store.forget(dict.fromkeys(Family, store.generation))
    assert changed_names(store, 0) == []


def test_forget_keeps_recreated_services(store: Store) -> None:
    """Twenty Services are deleted, and every other one is recreated before ``forget`` runs."""
    names = [f"s{n:02d}" for n in range(20)]
    for name in names:
        store.put_service(service(name))
    for name in names:
        store.delete_service(key(name))
    for name in names[::2]:
        store.put_service(service(name))
    store.forget(dict.fromkeys(Family, store.generation))

    assert [record.key.name for record in store] == names[::2][::-1]


def test_forget_drops_the_record_of_a_deleted_slice_without_a_service(store: Store) -> None:
    """The store creates a record for a slice even if the slice's Service doesn't exist.

    No reader ever sees that record, but it must still be discarded once the slice is deleted.
    """
    store.put_service(service())
    store.put_slice(endpoint_slice("10.0.0.1", service="never", name="s"))
    store.delete_slice(key("s"))
    store.forget(dict.fromkeys(Family, store.generation))

    assert store.get(key("never")) is None
    assert changed_names(store, 0) == ["web"]


def test_forget_keeps_slices_without_a_service(store: Store) -> None:
    """A slice can arrive before its Service or outlive it, and is needed if the Service appears."""
    store.put_service(service())
    store.put_slice(endpoint_slice("10.0.0.1"))
    store.delete_service(key())
    store.forget(dict.fromkeys(Family, store.generation))
    store.put_service(service())

    assert endpoint_ips(store) == ["10.0.0.1"]


def test_slices_cause_no_change_until_their_service_exists(store: Store) -> None:
    assert store.put_slice(endpoint_slice("10.0.0.1")).families == set()
    assert changed_names(store, 0) == []
    assert store.put_service(service()).families == {V4}
    assert changed_names(store, 0) == ["web"]
    assert endpoint_ips(store) == ["10.0.0.1"]


def test_an_ipv6_slice_of_an_ipv4_service_causes_no_change(store: Store) -> None:
    store.put_service(service())

    assert store.put_slice(endpoint_slice("fd00::1", family="IPv6")).families == set()


def test_a_slice_that_moves_leaves_its_old_service(store: Store) -> None:
    """Editing a slice's service-name label moves its endpoints, which changes both Services."""
    store.put_service(service("old"))
    store.put_service(service("new", "10.96.0.2"))
    store.put_slice(endpoint_slice("10.0.0.1", service="old", name="s"))
    since = store.generation

    assert store.put_slice(endpoint_slice("10.0.0.1", service="new", name="s")).families == {V4}
    assert sorted(changed_names(store, since)) == ["new", "old"]
    assert endpoint_ips(store, "old") == []
    assert endpoint_ips(store, "new") == ["10.0.0.1"]


def test_a_slice_that_moves_to_a_missing_service_leaves_its_old_service(store: Store) -> None:
    """The old Service loses its endpoints, so the rules change even though no Service gains any."""
    store.put_service(service())
    store.put_slice(endpoint_slice("10.0.0.1", name="s"))

    assert store.put_slice(endpoint_slice("10.0.0.1", service="never", name="s")).families == {V4}
    assert endpoint_ips(store) == []


def test_the_store_applies_the_address_policy() -> None:
    """With an empty allowlist for external IPs, the Service is stored without its external IP."""
    store = Store(NODE, AddressPolicy(external=()))
    store.put_service(service(externalIPs=["198.51.100.1"]))
    record = store.get(key())

    assert record is not None
    assert [port.external_ips for port in record.service_ports(V4)] == [()]


@pytest.mark.parametrize("labels", [{}, {"kubernetes.io/service-name": ""}])
def test_a_slice_that_loses_its_service_label_is_removed(
    store: Store, labels: dict[str, str]
) -> None:
    """Without the service-name label, the endpoints belong to no Service."""
    store.put_service(service())
    store.put_slice(endpoint_slice("10.0.0.1"))
    bare = {"namespace": "shop", "name": "web-1", "labels": labels}
    change = store.put_slice(endpoint_slice("10.0.0.1", metadata=bare))

    assert change.families == {V4}
    assert len(change.all_problems()) == 1
    assert endpoint_ips(store) == []


def test_a_slice_that_changes_ip_family_is_removed_from_the_old_family(store: Store) -> None:
    """``addressType`` is immutable, but if it changes anyway, no stale endpoints may remain."""
    store.put_service(service(**DUAL))
    store.put_slice(endpoint_slice("10.0.0.1"))

    assert store.put_slice(endpoint_slice("fd00::1", family="IPv6")).families == {V4, V6}
    assert (endpoint_ips(store), endpoint_ips(store, family=V6)) == ([], ["fd00::1"])
    assert store.put_slice(endpoint_slice(family="FQDN")).families == {V6}


def test_deleting_a_slice_removes_its_endpoints(store: Store) -> None:
    """Deleting the slice a second time, or deleting an unknown slice, is a no-op."""
    store.put_service(service())
    store.put_slice(endpoint_slice("10.0.0.1", name="a"))
    store.put_slice(endpoint_slice("10.0.0.2", name="b"))

    assert store.delete_slice(key("a")).families == {V4}
    assert endpoint_ips(store) == ["10.0.0.2"]
    assert store.delete_slice(key("a")).families == set()
    assert store.delete_slice(key("never")).families == set()


def test_objects_missing_from_a_relist_are_deleted(store: Store) -> None:
    """This is how the store catches up on deletions that the watch missed."""
    store.replace_services([service("a"), service("b", "10.96.0.2")])
    store.replace_slices(
        [endpoint_slice("10.0.0.1", service="a"), endpoint_slice("10.0.0.2", service="b")]
    )
    since = store.generation

    assert store.replace_services([service("a")]).families == {V4}
    assert changed_names(store, since) == ["b"]
    since = store.generation
    assert store.replace_slices([endpoint_slice("10.0.0.2", service="b")]).families == {V4}
    assert changed_names(store, since) == ["a"]
    assert store.replace_services([service("a")]).families == set()
    assert store.replace_services([]).families == {V4}


def test_an_unchanged_list_keeps_the_stored_objects(store: Store) -> None:
    """A relist must not replace the stored objects with equal copies.

    Python returns memory to the OS only in large blocks that are completely unused. Keeping even a
    few objects from a relist could therefore pin much of the memory allocated during that relist.
    """

    def stored_objects() -> list[object]:
        record = store.get(key("web"))
        assert record is not None
        return [record.ports[V4], record.slices["web-1"]]

    store.put_service(service())
    store.put_slice(endpoint_slice("10.0.0.1"))
    before = stored_objects()
    store.replace_services([service()])
    store.replace_slices([endpoint_slice("10.0.0.1")])

    assert all(kept is other for kept, other in zip(stored_objects(), before, strict=True))


def test_a_list_reports_the_problems_of_all_objects_in_order(store: Store) -> None:
    change = store.replace_services(
        [service(n, f"10.96.0.{i}", externalIPs=[n]) for i, n in enumerate("xy")]
    )

    assert [(problem.key.name, problem.text) for problem in change.all_problems()] == [
        ("x", "external IP 'x' is not an IP address"),
        ("y", "external IP 'y' is not an IP address"),
    ]


def test_an_unchanged_list_causes_no_change(store: Store) -> None:
    """The relist contains the same objects that were added one at a time, as by watch events."""
    store.put_service(service())
    store.put_slice(endpoint_slice("10.0.0.1"))
    before = store.generation

    assert store.replace_services([service()]).families == set()
    assert store.replace_slices([endpoint_slice("10.0.0.1")]).families == set()
    assert store.generation == before


@pytest.mark.parametrize("spec", [{"type": "ExternalName"}, {"ip": "None"}])
def test_a_service_keeps_its_endpoints_while_it_has_no_cluster_ip(
    store: Store, spec: dict[str, Any]
) -> None:
    """A Service that becomes headless or ExternalName loses its rules until it is changed back."""
    store.put_service(service())
    store.put_slice(endpoint_slice("10.0.0.1"))

    assert store.put_service(service(**spec)).families == {V4}
    assert store.put_service(service(**spec)).families == set()
    assert store.put_service(service()).families == {V4}
    assert endpoint_ips(store) == ["10.0.0.1"]


# Model-based testing ----------------------------------------------------------------------

NAMES = ("a", "b", "c")
SERVICES = st.builds(
    lambda name, ip, created, spec: service(name, ip, created=created, **spec),
    st.sampled_from(NAMES),
    st.sampled_from(["10.96.0.1", "10.96.0.2", "None"]),
    st.sampled_from(["2026-01-01T00:00:00Z", "2026-01-02T00:00:00Z", None]),
    st.sampled_from(
        [
            {},
            DUAL,
            {"type": "ExternalName"},
            {"externalIPs": ["10.96.0.1", "192.0.2.1"]},
            {"ingress": ["192.0.2.1"], "ports": [{"port": 30080}]},
            {"ports": [{"port": 80, "nodePort": 30080}]},
        ]
    ),
)
SLICES = st.builds(
    lambda name, owner, family, last: endpoint_slice(
        *(endpoint(f"10.0.0.{i}" if family == "IPv4" else f"fd00::{i}") for i in last),
        name=name,
        service=owner,
        family=family,
    ),
    st.sampled_from(["s", "t", "u"]),
    st.sampled_from([*NAMES, ""]),
    st.sampled_from(["IPv4", "IPv6", "FQDN"]),
    st.lists(st.integers(1, 6), max_size=4),
)
OPERATIONS = st.one_of(
    st.tuples(st.just("put_service"), SERVICES),
    st.tuples(st.just("delete_service"), st.sampled_from(NAMES)),
    st.tuples(st.just("replace_services"), st.lists(SERVICES, max_size=3)),
    st.tuples(st.just("put_slice"), SLICES),
    st.tuples(st.just("delete_slice"), st.sampled_from(["s", "t", "u"])),
    st.tuples(st.just("replace_slices"), st.lists(SLICES, max_size=3)),
    st.tuples(st.just("set_node_ips"), st.sampled_from([[], ["192.0.2.1"]])),
    st.tuples(st.just("look"), st.none()),
)

View = dict[tuple[Key, Family], tuple[tuple[ServicePort, ...], dict[Any, tuple[Endpoint, ...]]]]


class Model:
    """Tracks which API objects should be in the store, using plain dictionaries."""

    def __init__(self) -> None:
        self.services: dict[str, Service] = {}
        self.slices: dict[str, EndpointSlice] = {}
        self.node_ips: list[str] = []

    def apply(self, operation: str, payload: Any) -> None:
        match operation:
            case "put_service":
                self.services[payload.metadata.name] = payload
            case "delete_service":
                self.services.pop(payload, None)
            case "replace_services":
                self.services = {obj.metadata.name: obj for obj in payload}
            case "put_slice":
                self.slices[payload.metadata.name] = payload
            case "delete_slice":
                self.slices.pop(payload, None)
            case "replace_slices":
                self.slices = {obj.metadata.name: obj for obj in payload}
            case "set_node_ips":
                self.node_ips = payload

    def view(self) -> View:
        """Load the current objects into a new store, and return its ports and endpoints."""
        fresh = Store(NODE)
        fresh.replace_slices(list(self.slices.values()))
        fresh.set_node_ips(V4, self.node_ips)
        fresh.replace_services(list(self.services.values()))
        return view_of(fresh, {record.key for record in fresh})


def view_of(store: Store, keys: set[Key]) -> View:
    """Map ``(Service key, IP family)`` to ``(ports, endpoints)``, omitting those with no ports."""
    view: View = {}
    for service_key in keys:
        record = store.get(service_key)
        for family in Family:
            ports = record.service_ports(family) if record else ()
            if record and ports:
                view[service_key, family] = ports, record.endpoints(family)
    return view


@given(st.lists(OPERATIONS, max_size=25))
def test_incremental_snapshots_add_up_to_a_fresh_store(
    operations: list[tuple[str, Any]],
) -> None:
    """A reader that sees only the changes ends up with the same state as a newly loaded store.

    Random updates are interleaved with ``look`` operations, in which the reader takes a snapshot
    and merges it into what it has seen so far.
    """
    store, model = Store(NODE), Model()
    mark, seen = 0, View()
    for operation, payload in [*operations, ("look", None)]:
        if operation == "look":
            records = store.changed_since(mark)
            keys = {record.key for record in records}
            seen = {at: known for at, known in seen.items() if at[0] not in keys}
            seen |= view_of(store, keys)
            mark = store.generation
            store.forget(dict.fromkeys(Family, mark))

            assert seen == model.view()
        else:
            argument: Any = key(str(payload)) if operation.startswith("delete") else payload
            before = store.generation
            family = (V4,) if operation == "set_node_ips" else ()
            change = getattr(store, operation)(*family, argument)
            model.apply(operation, payload)

            assert bool(change.families) == (store.generation > before)


@pytest.mark.parametrize(
    "change",
    [
        {"ready": False},
        {"serving": False},
        {"terminating": True},
        {"node": NODE},
        {"hints": {"forZones": [{"name": "z"}]}},
        {"hints": {"forNodes": [{"name": "n"}]}},
    ],
)
def test_a_change_of_any_endpoint_field_is_detected(store: Store, change: dict[str, Any]) -> None:
    """Each field is changed and then reverted, and both updates must take effect."""
    store.put_service(service())
    plain, other = endpoint_slice("10.0.0.1"), endpoint_slice(endpoint("10.0.0.1", **change))
    for obj in (plain, other, plain):
        assert store.put_slice(obj).families == {V4}
        fresh = Store(NODE)
        fresh.put_slice(obj)
        assert store.get(key()).slices == fresh.get(key()).slices  # type: ignore[union-attr]


def test_a_change_of_only_the_endpoint_port_is_detected(store: Store) -> None:
    store.put_service(service())
    store.put_slice(endpoint_slice("10.0.0.1"))
    moved = endpoint_slice("10.0.0.1", ports=[{"name": "http", "port": 8081}])

    assert store.put_slice(moved).families == {V4}
    record = store.get(key())
    assert record is not None
    assert [e.port for e in record.endpoints(V4)["http", "tcp"]] == [8081]
