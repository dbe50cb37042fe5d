"""Tests that an invalid API object is reported, and doesn't affect fifty valid Services.

``HONEST`` has a valid Service and EndpointSlice, both named ``shop/evil``, and a valid Node.
``poisoned`` copies one of them with a single field replaced. ``Pipeline`` feeds the result to the
agent as raw JSON, and records the iptables rules in a fake kernel.
"""

from collections.abc import Iterator
from typing import Any

import pytest

from agent.addresses import Family
from agent.proxy.cluster.objects import REQUIRED_KINDS, Kind
from agent.proxy.cluster.source import ObjectRejected
from tests.extended.proxy.grammar.pipeline import Pipeline, event, page
from tests.support import objects
from tests.support.decoded import NODE
from tests.support.fakes.poison import (
    FIELD_CASES,
    HONEST,
    QUIET,
    REJECTED,
    field_values,
    fields,
    is_leaf,
    poisoned,
)
from tests.support.fakes.walk import Packet, outcome_probabilities

SERVICE_COUNT = 50
SHARED_CHAINS = ("KUBE-SERVICES", "KUBE-EXTERNAL-SERVICES", "KUBE-NODEPORTS", "KUBE-PROXY-FIREWALL")
FIELD_PATHS = [(kind, path) for kind in REQUIRED_KINDS for path in fields(kind)]
Tables = dict[tuple[Family, str, str], list[Any]]


class FiftyServices(Pipeline):
    """An agent with fifty valid Services, the first of which has a node port."""

    def __init__(self) -> None:
        super().__init__()
        self.relist()
        self.original_tables = self.tables()

    def relist(self) -> None:
        """Replace all objects with the fifty Services, their EndpointSlices and a valid Node."""
        services = [objects.service(f"s{n}", f"10.96.1.{n}") for n in range(1, SERVICE_COUNT + 1)]
        services[0]["spec"] |= {"type": "NodePort"}
        services[0]["spec"]["ports"][0]["nodePort"] = 30001
        slices = [
            objects.endpoint_slice(f"s{n}", f"10.0.1.{n}", name=f"s{n}")
            for n in range(1, SERVICE_COUNT + 1)
        ]
        assert self.objects(Kind.SERVICE, page(Kind.SERVICE, services))
        assert self.objects(Kind.SLICE, page(Kind.SLICE, slices))
        assert self.objects(Kind.NODE, page(Kind.NODE, [HONEST[Kind.NODE]]))

    def tables(self) -> Tables:
        """Map each ``(IP family, table, chain)`` to its rules.

        Rules in the chains that all Services share are converted to text, so they can be searched.
        """
        return {
            (family, table, chain): [rule.text() for rule in rules]
            if chain in SHARED_CHAINS
            else rules
            for family, kernel in self.world.kernels.items()
            for table in ("nat", "filter", "mangle")
            for chain, rules in kernel.rules(table).items()
            if chain != "KUBE-PROXY-CANARY"  # its rule changes with every write
        }

    def put(self, kind: Kind, obj: Any) -> None:
        """Deliver a MODIFIED watch event for the object, and sync the rules."""
        assert self.line(kind, event("MODIFIED", obj))

    def tables_without(self, name: str) -> Tables:
        """Like ``tables``, but leave out the rules of the extra Service ``name``.

        In shared chains, its rules are recognized by the ``namespace/name`` in their comments. Its
        own chains are those that didn't exist with only the fifty Services.
        """
        return {
            chain_key: [rule for rule in rules if name not in rule]
            if chain_key[2] in SHARED_CHAINS
            else rules
            for chain_key, rules in self.tables().items()
            if chain_key in self.original_tables
        }


@pytest.fixture(scope="module")
def fifty() -> FiftyServices:
    return FiftyServices()


@pytest.fixture
def evil(fifty: FiftyServices) -> Iterator[FiftyServices]:
    """Yield the agent with a still valid ``shop/evil`` Service and slice for the test to corrupt.

    Teardown removes both, and checks that the rules are back to their original state.
    """
    fifty.put(Kind.SERVICE, HONEST[Kind.SERVICE])
    fifty.put(Kind.SLICE, HONEST[Kind.SLICE])
    yield fifty
    fifty.relist()
    assert fifty.tables() == fifty.original_tables
    fifty.world.notes.events.clear()
    fifty.start_over()


def test_every_field_has_invalid_test_values() -> None:
    """The test data must cover every field that the agent decodes.

    Each field needs a valid value in ``HONEST``. Each scalar field also needs an entry in
    ``FIELD_CASES``, which lists the bad values to try.
    """
    for kind in REQUIRED_KINDS:
        leaves = {path for path, cls in fields(kind).items() if is_leaf(cls)}
        assert leaves == FIELD_CASES[kind].keys()
        for path in fields(kind):
            assert poisoned(kind, path, "here") != HONEST[kind]
    assert len(FIELD_PATHS) > 90


@pytest.mark.parametrize(
    ("kind", "path"), FIELD_PATHS, ids=[f"{k.value}-{p}" for k, p in FIELD_PATHS]
)
def test_an_invalid_field_affects_no_other_service(
    evil: FiftyServices, kind: Kind, path: str
) -> None:
    """Set one field to each of its bad values, and check what the agent reports about the object.

    The other Services' rules must not change. ``put`` also checks that every rule written is well
    formed and accepted by the fake kernel.
    """
    for value, reason in field_values(kind, path, fields(kind)[path]):
        evil.world.notes.events.clear()
        bad = poisoned(kind, path, value)
        evil.put(kind, bad)

        shown = repr(value)[:60]
        assert evil.tables_without("shop/evil") == evil.original_tables, shown
        # A Node without valid IPs also makes the agent report that it is using the last known
        # ones. Ignore that message.
        named = [text for _, text in evil.named() if "last known addresses" not in text]
        if reason == REJECTED:
            assert evil.world.notes.of(ObjectRejected), shown
        elif reason is not None:
            assert not evil.world.notes.of(ObjectRejected), shown
            assert bool(named) is (reason != QUIET), (shown, named)
            assert all(reason in text for text in named), (shown, named)
            assert all(len(text) < 200 for text in named), shown
        if path.startswith("metadata.name") or path == "metadata.namespace":
            delete_renamed(evil, kind, bad)
            evil.put(kind, HONEST[kind])


def delete_renamed(evil: FiftyServices, kind: Kind, bad: dict[str, Any]) -> None:
    """Delete ``bad``, which the agent sees as a new object because its name or namespace changed.

    The exception is a Node whose name is unchanged, since that is still the agent's own Node.
    """
    if bad["metadata"]["name"] != NODE:
        evil.line(kind, event("DELETED", bad))


def test_packets_reach_each_of_the_valid_services(evil: FiftyServices) -> None:
    """Check that the fifty Services' rules work. Other tests only check that they don't change."""
    kernel = evil.world.kernels[Family.V4]
    for number in range(1, SERVICE_COUNT + 1):
        assert outcome_probabilities(kernel, Packet(f"10.96.1.{number}", 80)) == {
            f"to 10.0.1.{number}:8080": 1
        }


@pytest.mark.parametrize(
    ("kind", "path", "value"),
    [
        (Kind.SERVICE, "spec.ports[].port", 0),
        (Kind.SERVICE, "spec.ports", "none"),
        (Kind.SLICE, "addressType", "IPv5"),
        (Kind.NODE, "status.addresses", []),
        (Kind.NODE, "spec", []),
    ],
)
def test_a_corrected_object_is_reported_as_valid(
    evil: FiftyServices, kind: Kind, path: str, value: Any
) -> None:
    """Some cases make a single field invalid, and others make the whole object undecodable."""
    evil.world.notes.events.clear()
    evil.put(kind, poisoned(kind, path, value))
    before = evil.world.notes.valid()
    evil.put(kind, HONEST[kind])

    assert len(evil.named()) >= 1
    assert before == []
    assert [valid_kind for valid_kind, _ in evil.world.notes.valid()] == [kind]
