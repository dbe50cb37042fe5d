"""Tests for ejection, which treats the endpoints on an unreachable node as not ready.

Ejection is skipped for a Service port if it would leave the port with no endpoints, or with only
terminating ones. ``A`` to ``D`` are endpoint IPs.
"""

from collections.abc import Sequence
from typing import Any

import pytest

from agent.addresses import Family
from agent.proxy.state.ejection import Ejection
from agent.proxy.state.model import FailoverLevel
from tests.support import decoded
from tests.support.destinations import A, B, C, D, IndexedStore, local, on

DRAINING: dict[str, Any] = {"ready": False, "serving": True, "terminating": True}


def ejected_ips(endpoints: Sequence[Any], dead: Sequence[str], **service: Any) -> set[str]:
    """Create a Service, try to eject the ``dead`` IPs, and return those actually ejected."""
    indexed = IndexedStore()
    indexed.put(*endpoints, **service)
    indexed.eject(dead)
    (destination,) = indexed.destinations
    assert destination.ejected.isdisjoint(endpoint.ip for endpoint in destination.selected)
    return set(destination.ejected)


@pytest.mark.parametrize(
    ("endpoints", "dead", "expected"),
    [
        ([A], [A], []),
        ([A, B], [B], [B]),
        ([A, B], [A, B], []),
        ([A, B, C], [B, C], [B, C]),
        ([A, B, C, D], [B, C, D], [B, C, D]),
        ([A, B], [C], []),
        ([A, decoded.endpoint(B, ready=False)], [A], []),
        ([A, decoded.endpoint(B, **DRAINING)], [A], []),
        ([A, decoded.endpoint(B, ready=True, terminating=True)], [A], []),
        ([A, B, decoded.endpoint(C, **DRAINING)], [A], [A]),
        ([A, B, decoded.endpoint(C, **DRAINING)], [A, B], []),
        ([decoded.endpoint(ip, **DRAINING) for ip in (A, B)], [A], [A]),
    ],
)
def test_dead_endpoints_are_ejected_unless_none_would_be_left(
    endpoints: list[Any], dead: list[str], expected: list[str]
) -> None:
    assert ejected_ips(endpoints, dead) == set(expected)


def test_endpoint_on_this_node_is_never_ejected() -> None:
    assert ejected_ips([local(A), B, C], [A, B]) == {B}


@pytest.mark.parametrize(
    ("annotation", "expected"), [("none", []), ("retry", []), ("eject", [A]), ("Eject?", [A])]
)
def test_annotation_can_forbid_ejection(annotation: str, expected: list[str]) -> None:
    assert ejected_ips([A, B], [A], failover=annotation) == set(expected)


@pytest.mark.parametrize(
    ("annotation", "expected"), [("", []), ("eject", []), ("Full", []), ("full", [A])]
)
def test_sticky_service_is_ejected_from_only_at_full(annotation: str, expected: list[str]) -> None:
    ejected = ejected_ips([A, B], [A], failover=annotation, sessionAffinity="ClientIP")
    assert ejected == set(expected)


def test_sticky_service_gets_its_endpoint_back_when_the_annotation_is_removed() -> None:
    indexed = IndexedStore()
    indexed.put(A, B, failover="full", sessionAffinity="ClientIP")
    indexed.eject([A])
    (change,) = indexed.put(A, B, sessionAffinity="ClientIP").changes
    assert change.before[0].ejected == {A}
    assert not change.after[0].ejected


@pytest.mark.parametrize(
    ("annotation", "expected"),
    [
        ("", "none retry eject full"),
        ("FULL", "none retry eject full"),
        ("none", "none none none none"),
        ("retry", "none retry retry retry"),
        ("eject", "none retry eject eject"),
        ("full", "none retry full full"),
    ],
)
def test_annotation_lowers_any_node_level_but_raises_only_eject(
    annotation: str, expected: str
) -> None:
    (destination,) = IndexedStore().put(A, failover=annotation).destinations
    assert [str(destination.port.failover_on(level)) for level in FailoverLevel] == expected.split()


def test_unknown_annotation_value_is_reported_and_ignored() -> None:
    indexed = IndexedStore()
    indexed.put(A, failover="x" * 50)
    (record,) = indexed.store
    (problem,) = record.problems
    assert problem.event == "InvalidAnnotation"
    assert f"unknown value '{'x' * 40}'; use none, retry, eject" in problem.text
    assert record.service_ports(Family.V4)[0].failover is None


def test_endpoint_is_restored_when_the_other_endpoints_are_removed() -> None:
    indexed = IndexedStore()
    indexed.put(A, B)
    indexed.eject([A])
    indexed.put(A)
    (destination,) = indexed.destinations
    assert [endpoint.ip for endpoint in destination.selected] == [A]


def test_ejected_endpoint_is_neither_ready_nor_serving() -> None:
    indexed = IndexedStore()
    indexed.put(A, B)
    indexed.eject([A])
    (record,) = indexed.store
    (endpoints,) = record.endpoints(Family.V4).values()
    assert [(e.ready, e.serving) for e in endpoints] == [(False, False), (True, True)]


def test_ejection_changes_only_the_services_on_the_node() -> None:
    indexed = IndexedStore()
    indexed.put(on("dead", A), on("living", B))
    indexed.put(on("living", C), on("living", D), name="other", ip="10.96.0.2")
    assert indexed.store.eject(Ejection(frozenset({"dead"}))) == {Family.V4}
    (change,) = indexed.sync().changes
    assert change.after[0].ejected == {A}


def test_new_service_never_gets_the_endpoints_of_an_ejected_node() -> None:
    indexed = IndexedStore()
    indexed.store.eject(Ejection(frozenset({"dead"})))
    (change,) = indexed.put(on("dead", A), on("living", B)).changes
    assert change.after[0].ejected == {A}


def test_endpoint_is_restored_when_its_replacement_starts_terminating() -> None:
    indexed = IndexedStore()
    indexed.put(A, B)
    indexed.eject([A])
    indexed.put(A, decoded.endpoint(B, **DRAINING))
    (destination,) = indexed.destinations
    assert [endpoint.ip for endpoint in destination.selected] == [A]
