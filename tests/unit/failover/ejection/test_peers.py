"""Tests for tracking *peers*: the other nodes that have endpoints.

The agent probes a peer's IP to check whether the peer is alive. A reply is only conclusive if the
IP *identifies* the peer, meaning that no other Node or local interface has the same IP.

The *directory* is the agent's cache of Node addresses, faked here. ``A`` and ``B`` are pod IPs.
"""

from typing import Any

import pytest

from agent.proxy.state.ejection import AddressProblem
from tests.support import decoded
from tests.support.destinations import CONTROL_PLANE, A, B, PeersHarness, local, on

OWN, RED, BLUE = "192.0.2.1", "192.0.2.2", "192.0.2.3"
VIP = "192.0.2.100"


def harness_with(*endpoints: str | dict[str, Any]) -> PeersHarness:
    """Return a harness with one Service that has these endpoints, and with its peers refreshed.

    The other nodes are named ``red``, ``blue`` and ``odd``. Node ``odd`` has only a loopback IP.
    """
    harness = PeersHarness(red=RED, blue=BLUE, odd="127.0.0.1", **{decoded.NODE: OWN})
    harness.put(*endpoints)
    harness.peers.refresh()
    return harness


@pytest.mark.parametrize(
    ("endpoint", "expected"),
    [
        (on("red", A), {"red": (RED,)}),
        (BLUE, {"blue": (BLUE,)}),
        (on("red", A, ready=False, serving=False), {}),
        (on("odd", A), {}),
        (local(A), {}),
        (OWN, {}),
        ("203.0.113.9", {}),
    ],
)
def test_peers_are_the_other_nodes_with_endpoints(endpoint: Any, expected: object) -> None:
    assert harness_with(endpoint).peers.addresses == expected


def test_slice_with_a_false_node_name_does_not_hide_the_real_node() -> None:
    harness = harness_with(on("red", A))
    harness.put(on("blue", A), name="tenant", ip="10.96.0.2")
    harness.peers.refresh()
    assert harness.peers.nodes_of([A]) == {"red", "blue"}


def test_endpoint_is_tracked_until_no_service_has_it() -> None:
    harness = harness_with(on("red", A))
    harness.put(on("red", A), name="second", ip="10.96.0.2")
    harness.put()
    assert harness.peers.nodes_of([A]) == {"red"}
    harness.put(name="second", ip="10.96.0.2")
    assert harness.peers.nodes_of([A]) == set()


def test_shared_external_address_belongs_to_no_node() -> None:
    harness = harness_with(on("red", A), "203.0.113.9")
    harness.directory.addresses = {"red": (RED, "203.0.113.9"), "blue": (BLUE, "203.0.113.9")}
    harness.peers.refresh()
    assert harness.peers.addresses == {"red": (RED,)}


def test_peer_keeps_its_address_after_its_node_is_deleted() -> None:
    """A cloud provider can delete a dead Node before its endpoints are removed."""
    harness = harness_with(on("red", A), BLUE)
    harness.directory.addresses = {}
    harness.peers.refresh()
    assert harness.peers.addresses == {"red": (RED,), "blue": (BLUE,)}


@pytest.mark.parametrize(
    ("endpoints", "lookups"),
    [
        ([on("red", A)], []),
        ([on("new", A)], ["new", "new"]),
        ([on("new", A), on("newer", B)], ["new", "newer"] * 2),
        (["203.0.113.9"], [CONTROL_PLANE] * 2),
        ([on("a,b=c", A)], [CONTROL_PLANE] * 2),
    ],
)
def test_unknown_node_is_looked_up_twice(endpoints: list[Any], lookups: list[str]) -> None:
    """The first lookup can be too early, because endpoints can appear before their Node.

    If an endpoint has no valid node name, the agent looks up the control plane Nodes instead,
    because the endpoint may be an API server.
    """
    harness = harness_with(*endpoints)
    for _ in range(100):
        harness.clock.now += 1
        harness.peers.refresh()
    assert harness.directory.lookups == lookups


def relist(harness: PeersHarness, **nodes: tuple[str, ...]) -> None:
    """Replace the directory's contents with ``nodes`` (IPs by name), and refresh the peers."""
    harness.directory.addresses = nodes
    harness.peers.refresh()


@pytest.mark.parametrize(
    ("red", "blue", "expected"),
    [
        ((VIP, RED), (VIP, BLUE), (RED,)),
        ((VIP, RED), (BLUE, f"::ffff:{VIP}"), (RED,)),
        (("2001:db8::1", RED), ("2001:DB8:0::1",), (RED,)),
        ((RED, RED, VIP), (BLUE,), (RED, VIP)),
    ],
)
def test_only_unshared_addresses_identify_a_node(
    red: tuple[str, ...], blue: tuple[str, ...], expected: tuple[str, ...]
) -> None:
    harness = harness_with(on("red", A))
    relist(harness, red=red, blue=blue)
    assert harness.peers.addresses == {"red": expected}


def test_address_is_unusable_while_a_local_interface_has_it() -> None:
    harness = harness_with(on("red", A))
    harness.local_ips = frozenset({RED})
    harness.clock.now += 1
    assert harness.peers.refresh()
    assert harness.peers.address_problems() == {"red": AddressProblem.SHARED}
    harness.local_ips = frozenset()
    harness.clock.now += 1
    assert harness.peers.refresh()
    assert harness.peers.addresses == {"red": (RED,)}


def test_address_that_moves_between_nodes_identifies_neither() -> None:
    harness = harness_with(on("red", A), on("blue", B))
    relist(harness, red=(VIP, RED), blue=(BLUE,))
    relist(harness, red=(RED,), blue=(VIP, BLUE))
    assert harness.peers.addresses == {"red": (RED,), "blue": (BLUE,)}


def test_only_the_recent_addresses_of_a_node_are_remembered() -> None:
    """Node ``red`` had the address 17 changes ago, so it no longer counts as a virtual IP."""
    harness = harness_with(on("red", A), on("blue", B))
    for ip in (VIP, *(f"198.51.100.{number}" for number in range(17))):
        relist(harness, red=(ip,), blue=(BLUE,))
    relist(harness, red=(RED,), blue=(VIP, BLUE))
    assert harness.peers.addresses["blue"] == (VIP, BLUE)


def test_nodes_can_swap_their_only_addresses() -> None:
    harness = harness_with(on("red", A), on("blue", B))
    relist(harness, red=(BLUE,), blue=(RED,))
    assert harness.peers.addresses == {"red": (BLUE,), "blue": (RED,)}


def test_reused_address_of_a_deleted_node_identifies_the_new_node() -> None:
    harness = harness_with(on("red", A), on("new", B))
    relist(harness, new=(RED, "203.0.113.9"))
    assert harness.peers.addresses == {"new": (RED, "203.0.113.9")}
    assert harness.peers.unknown_names == {"red"}


@pytest.mark.parametrize(("red", "lookups"), [((VIP, RED), ["blue", "red"]), ((RED, VIP), [])])
def test_nodes_are_reread_once_if_a_first_address_is_shared(
    red: tuple[str, ...], lookups: list[str]
) -> None:
    harness = harness_with(on("red", A))
    for _ in range(2):
        relist(harness, red=red, blue=(BLUE, VIP))
    assert harness.directory.lookups == lookups


def test_other_nodes_include_nodes_without_endpoints() -> None:
    harness = harness_with(on("red", A))
    assert harness.peers.other_nodes == {"red": (RED,), "blue": (BLUE,)}
    relist(harness, blue=(BLUE,))
    assert harness.peers.other_nodes == {"blue": (BLUE,)}


def test_unknown_node_is_reported_as_unreadable_while_node_requests_fail() -> None:
    harness = harness_with(on("new", A))
    assert harness.peers.address_problems() == {"new": AddressProblem.MISSING}
    harness.directory.is_failing = True
    assert harness.peers.refresh()
    assert harness.peers.address_problems() == {"new": AddressProblem.UNREADABLE}


def test_host_network_endpoint_at_a_shared_address_does_not_vouch_for_its_node() -> None:
    harness = harness_with(on("red", A), on("red", VIP))
    relist(harness, red=(RED, VIP), blue=(BLUE, VIP))
    assert harness.peers.ips_on("red") == {RED, A}
