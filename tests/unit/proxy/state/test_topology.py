"""Tests for endpoint selection by traffic policy, endpoint conditions and topology hints.

``select`` returns the endpoints for traffic under the Cluster policy (``cluster``), those for the
Local policy (``local``), and their union (``reachable``). A *draining* endpoint is terminating but
still serving. An endpoint is *usable* if it is ready or draining. ``Selection.usable`` says whether
the Service port has a usable endpoint anywhere in the cluster.
"""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.proxy.state.model import Endpoint, ServicePort
from agent.proxy.state.topology import Selection, Topology, select, topology
from tests.support.decoded import NODE, key

ZONE = "zone-1"


def port(*, internal: bool = False, external: bool = False, node_port: int = 0) -> ServicePort:
    """Build a Service port. ``internal`` and ``external`` set those traffic policies to Local."""
    return ServicePort(
        service=key(),
        port_name="http",
        protocol="tcp",
        cluster_ip="10.96.0.1",
        port=80,
        node_port=node_port,
        internal_local=internal,
        external_local=external,
    )


#: "iTP" and "eTP" mean that the internal or external traffic policy is Local, and "np" is a node
#: port. "eTP unused" has no node port or external IP for the policy to apply to.
PORTS = {
    "cluster": port(),
    "cluster+np": port(node_port=30000),
    "iTP": port(internal=True),
    "iTP+np": port(internal=True, node_port=30000),
    "eTP": port(external=True, node_port=30000),
    "eTP unused": port(external=True),
    "both": port(internal=True, external=True, node_port=30000),
}


def parse_endpoint(text: str) -> Endpoint:
    """Build an endpoint from a short name such as ``Lr1`` (local, ready, IP 10.0.0.1).

    The first letter is ``L`` (local) or ``R`` (remote). The second is ``r`` (ready), ``d``
    (draining), ``t`` (terminating and not serving) or ``n`` (not ready).
    """
    return Endpoint(
        ip=f"10.0.0.{text[2:] or '1'}",
        port=8080,
        local=text[0] == "L",
        ready=text[1] == "r",
        serving=text[1] in "rd",
        terminating=text[1] in "dt",
    )


def summarize(selection: Selection, names: list[str]) -> tuple[str, str, str, bool]:
    """Return ``(cluster, local, reachable, usable)``, with endpoint lists like ``"Lr1 Rr2"``."""
    by_ip = {parse_endpoint(name).ip: name for name in names}
    cluster, local, reachable = (
        " ".join(by_ip[endpoint.ip] for endpoint in part)
        for part in (selection.cluster, selection.local, selection.reachable)
    )
    return cluster, local, reachable, selection.usable


@pytest.mark.parametrize(
    ("which", "endpoints", "expected"),
    [
        # Nothing is selected if there are no usable endpoints.
        ("cluster", "", ("", "", "", False)),
        ("both", "", ("", "", "", False)),
        ("cluster", "Ln1 Rt2", ("", "", "", False)),
        ("both", "Ln1 Rt2", ("", "", "", False)),
        # The Cluster policy uses ready endpoints on any node, and falls back to draining ones.
        ("cluster", "Lr1 Rr2 Rn3 Rd4", ("Lr1 Rr2", "", "Lr1 Rr2", True)),
        ("cluster", "Rd1 Ld2 Rn3 Rt4", ("Rd1 Ld2", "", "Rd1 Ld2", True)),
        ("cluster+np", "Lr1 Rd2", ("Lr1", "", "Lr1", True)),
        ("eTP unused", "Lr1 Rr2", ("Lr1 Rr2", "", "Lr1 Rr2", True)),
        # With internalTrafficPolicy: Local and no node port, only local endpoints are used.
        ("iTP", "Lr1 Rr2", ("", "Lr1", "Lr1", True)),
        ("iTP", "Rr1", ("", "", "", True)),
        ("iTP", "Ld1 Rr2", ("", "Ld1", "Ld1", True)),
        ("iTP", "Lt1 Rd2", ("", "", "", True)),
        ("iTP", "Ld1 Lr2", ("", "Lr2", "Lr2", True)),
        # A node port makes the remote endpoints reachable too. The input order is preserved.
        ("iTP+np", "Rr1 Lr2 Rr3", ("Rr1 Lr2 Rr3", "Lr2", "Rr1 Lr2 Rr3", True)),
        # With externalTrafficPolicy: Local, external traffic falls back to local draining
        # endpoints, never to remote ones.
        ("eTP", "Lr1 Rr2", ("Lr1 Rr2", "Lr1", "Lr1 Rr2", True)),
        ("eTP", "Ld1 Rr2", ("Rr2", "Ld1", "Ld1 Rr2", True)),
        ("eTP", "Rr1", ("Rr1", "", "Rr1", True)),
        ("eTP", "Ld1 Rd2", ("Ld1 Rd2", "Ld1", "Ld1 Rd2", True)),
        ("both", "Ld1 Rr2 Ln3", ("Rr2", "Ld1", "Ld1 Rr2", True)),
        ("both", "Rd1 Ln2", ("Rd1", "", "Rd1", True)),
    ],
)
def test_endpoints_are_selected_by_policy_and_conditions(
    which: str, endpoints: str, expected: tuple[str, str, str, bool]
) -> None:
    """Each policy chooses among ready and draining endpoints as kube-proxy does."""
    names = endpoints.split()
    selection = select(PORTS[which], [parse_endpoint(name) for name in names], NODE, ZONE)

    assert summarize(selection, names) == expected


def test_a_ready_endpoint_is_selected_even_if_terminating() -> None:
    """With ``publishNotReadyAddresses``, a terminating endpoint is still marked as ready."""
    odd = Endpoint("10.0.0.1", 8080, ready=True, serving=False, terminating=True)

    assert select(port(), [odd], NODE, ZONE).cluster == (odd,)


def hinted(ip: int, zones: str = "", nodes: str = "", *, ready: bool = True) -> Endpoint:
    """Build the endpoint ``10.0.0.<ip>`` with the given space-separated zone and node hints."""
    return Endpoint(
        f"10.0.0.{ip}", 8080, ready=ready, zones=tuple(zones.split()), nodes=tuple(nodes.split())
    )


@pytest.mark.parametrize(
    ("endpoints", "expected", "ips"),
    [
        # Zone hints apply if every ready endpoint has one, and some hint names this node's zone.
        ([hinted(1, "zone-1"), hinted(2, "zone-2")], Topology.SAME_ZONE, "1"),
        ([hinted(1, "zone-2 zone-1"), hinted(2, "zone-1")], Topology.SAME_ZONE, "1 2"),
        ([hinted(1, "zone-1"), hinted(2)], Topology.ANY, "1 2"),
        ([hinted(1, "zone-2"), hinted(2, "zone-3")], Topology.ANY, "1 2"),
        # Endpoints that aren't ready are not selected, and don't affect whether hints apply.
        ([hinted(1, "zone-1"), hinted(2, ready=False)], Topology.SAME_ZONE, "1"),
        ([hinted(1, "zone-2"), hinted(2, "zone-1", ready=False)], Topology.ANY, "1"),
        # Node hints take precedence if every ready endpoint has one, and some hint names this node.
        (
            [hinted(1, "zone-1", NODE), hinted(2, "zone-1", "node-b")],
            Topology.SAME_NODE,
            "1",
        ),
        ([hinted(1, "zone-1", NODE), hinted(2, "zone-1")], Topology.SAME_ZONE, "1 2"),
        ([hinted(1, "zone-1", "node-b"), hinted(2, "zone-2", "node-b")], Topology.SAME_ZONE, "1"),
        ([hinted(1, nodes=NODE), hinted(2, nodes="node-b")], Topology.SAME_NODE, "1"),
        ([hinted(1, nodes="node-b"), hinted(2, nodes="node-c")], Topology.ANY, "1 2"),
    ],
)
def test_hints_apply_only_if_all_ready_endpoints_have_them(
    endpoints: list[Endpoint], expected: Topology, ips: str
) -> None:
    """Hints are also ignored if none of them names this node or its zone."""
    assert topology(endpoints, NODE, ZONE) is expected
    assert [e.ip for e in select(port(), endpoints, NODE, ZONE).cluster] == [
        f"10.0.0.{ip}" for ip in ips.split()
    ]


def test_hints_do_not_apply_to_the_local_traffic_policy() -> None:
    """All of this node's endpoints get Local traffic, even one that is hinted for another zone."""
    here = [
        Endpoint("10.0.0.1", 80, local=True, zones=("zone-1",)),
        Endpoint("10.0.0.2", 80, local=True, zones=("zone-2",)),
    ]
    selection = select(PORTS["eTP"], here, NODE, ZONE)

    assert selection.cluster == (here[0],)
    assert selection.local == selection.reachable == tuple(here)


def test_hints_are_ignored_when_no_endpoint_is_ready() -> None:
    """Traffic falls back to the draining endpoints in all zones."""
    draining = [
        Endpoint("10.0.0.1", 80, ready=False, terminating=True, zones=("zone-1",)),
        Endpoint("10.0.0.2", 80, ready=False, terminating=True, zones=("zone-2",)),
    ]

    assert select(port(), draining, NODE, ZONE).cluster == tuple(draining)


def test_a_node_without_a_zone_ignores_zone_hints() -> None:
    endpoints = [hinted(1, "zone-1"), hinted(2, "zone-2")]

    assert topology(endpoints, NODE, "") is Topology.ANY


ENDPOINTS = st.lists(
    st.builds(
        Endpoint,
        ip=st.integers(1, 9).map("10.0.0.{}".format),
        port=st.just(80),
        local=st.booleans(),
        ready=st.booleans(),
        serving=st.booleans(),
        terminating=st.booleans(),
        zones=st.sampled_from([(), ("zone-1",), ("zone-2",)]),
        nodes=st.sampled_from([(), (NODE,), ("node-b",)]),
    ),
    max_size=6,
    unique_by=lambda endpoint: endpoint.ip,
)


@given(st.sampled_from(sorted(PORTS)), ENDPOINTS)
def test_every_selection_has_only_usable_endpoints(which: str, endpoints: list[Endpoint]) -> None:
    """For random endpoints, the selection's fields must also be consistent with each other."""
    selection = select(PORTS[which], endpoints, NODE, ZONE)

    assert all(e.ready or (e.serving and e.terminating) for e in selection.reachable)
    assert all(e.local for e in selection.local)
    assert set(selection.reachable) == set(selection.cluster) | set(selection.local)
    assert [e for e in endpoints if e in selection.reachable] == list(selection.reachable)
    assert selection.usable == any(e.ready or (e.serving and e.terminating) for e in endpoints)
