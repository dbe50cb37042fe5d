"""Tests for validating EndpointSlices and merging them into each Service port's endpoints.

An invalid part of a slice is skipped and reported to the user as a *problem*.
"""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.addresses import Family
from agent.proxy.cluster.objects import EndpointSlice, Kind
from agent.proxy.state.endpoint_slices import PortId, SliceState, merge, normalize_slice
from agent.proxy.state.model import Endpoint
from agent.proxy.state.services import Problem
from agent.proxy.state.store import Store
from tests.support.decoded import NODE, endpoint, endpoint_slice, hints, key, service
from tests.support.objects import convert

V4, V6 = Family.V4, Family.V6
HTTP = ("http", "tcp")


def slice_states(*slices: EndpointSlice) -> list[SliceState]:
    """Normalize the slices, omitting any that are unusable as a whole."""
    normalized = [normalize_slice(slice_, NODE)[0] for slice_ in slices]
    return [state for state in normalized if state is not None]


def merged(*slices: EndpointSlice, family: Family = V4) -> dict[PortId, tuple[Endpoint, ...]]:
    """Merge the slices, and map each ``(port name, protocol)`` to its endpoints.

    The slices are first sorted by name, as they are in the agent.
    """
    normalized = slice_states(*sorted(slices, key=lambda slice_: slice_.metadata.name))
    return merge(normalized, family, {port[:2] for state in normalized for port in state.ports})


def problems(slice_: EndpointSlice) -> list[str]:
    """Return a slice's problem messages, asserting that all are attributed to shop/web-1."""
    reported = normalize_slice(slice_, NODE)[1]
    assert {problem.key for problem in reported} <= {key("web-1")}
    return [problem.text for problem in reported]


def test_every_field_of_an_endpoint_is_normalized() -> None:
    slice_ = endpoint_slice(
        endpoint(
            "10.0.0.1",
            node=NODE,
            ready=False,
            serving=True,
            terminating=True,
            hints=hints(zones=["z1", "z2"], nodes=["node-b"]),
        )
    )

    assert problems(slice_) == []
    assert merged(slice_) == {
        HTTP: (
            Endpoint(
                "10.0.0.1",
                8080,
                local=True,
                node="node-a",
                ready=False,
                serving=True,
                terminating=True,
                zones=("z1", "z2"),
                nodes=("node-b",),
            ),
        )
    }


@pytest.mark.parametrize("form", [{}, {"endpoints": None}, {"endpoints": []}])
def test_absent_null_and_empty_endpoints_are_equivalent(form: dict[str, Any]) -> None:
    slice_ = endpoint_slice(**form)

    assert problems(slice_) == []
    assert merged(slice_) == {HTTP: ()}


@pytest.mark.parametrize("form", [{"ports": None}, {"ports": []}])
def test_a_slice_without_ports_gives_no_endpoints(form: dict[str, Any]) -> None:
    """The API allows a slice to have no ports, so no problem is reported."""
    slice_ = endpoint_slice("10.0.0.1", **form)

    assert problems(slice_) == []
    assert merged(slice_) == {}


def test_a_port_without_a_number_affects_no_other_port() -> None:
    """Each such port is reported once, not once per endpoint."""
    slice_ = endpoint_slice(
        "10.0.0.1",
        "10.0.0.2",
        ports=[{"name": "a"}, {"name": "http", "port": 8080}, {"name": "b", "port": None}],
    )

    assert list(merged(slice_)) == [HTTP]
    assert problems(slice_) == ["port 'a' has no number", "port 'b' has no number"]


@pytest.mark.parametrize(
    ("port", "problem"),
    [
        ({"name": "x", "port": 0}, "port 'x' has no number"),
        (
            {"name": "x", "port": 1, "protocol": "ICMP"},
            "port 'x' has unknown protocol 'ICMP'",
        ),
    ],
)
def test_an_invalid_port_affects_no_other_port(port: dict[str, Any], problem: str) -> None:
    slice_ = endpoint_slice("10.0.0.1", ports=[port, {"name": "http", "port": 8080}])

    assert list(merged(slice_)) == [HTTP]
    assert problems(slice_) == [problem]


def test_ports_are_identified_by_name_and_protocol() -> None:
    """The name defaults to the empty string, and the protocol to TCP."""
    slice_ = endpoint_slice(
        "10.0.0.1",
        ports=[
            {"port": 1},
            {"name": "", "port": 2, "protocol": "UDP"},
            {"name": "dns", "port": 53, "protocol": "UDP"},
            {"name": "dns", "port": 54, "protocol": "TCP"},
            {"name": "assoc", "port": 55, "protocol": "SCTP"},
        ],
    )

    assert {port: [e.port for e in endpoints] for port, endpoints in merged(slice_).items()} == {
        ("", "tcp"): [1],
        ("", "udp"): [2],
        ("dns", "udp"): [53],
        ("dns", "tcp"): [54],
        ("assoc", "sctp"): [55],
    }


@pytest.mark.parametrize(
    ("conditions", "expected"),
    [
        ({}, (True, True, False)),
        ({"ready": None, "serving": None, "terminating": None}, (True, True, False)),
        ({"ready": True}, (True, True, False)),
        ({"ready": False}, (False, True, False)),
        ({"serving": False}, (True, False, False)),
        ({"ready": False, "serving": True, "terminating": True}, (False, True, True)),
    ],
)
def test_unset_conditions_have_the_api_defaults(
    conditions: dict[str, Any], expected: tuple[bool, bool, bool]
) -> None:
    """The defaults are ready, serving and not terminating."""
    ((result,),) = merged(endpoint_slice(endpoint("10.0.0.1", **conditions))).values()

    assert (result.ready, result.serving, result.terminating) == expected


def test_an_endpoint_without_conditions_is_ready() -> None:
    ((result,),) = merged(endpoint_slice({"addresses": ["10.0.0.1"]})).values()

    assert (result.ready, result.serving, result.terminating) == (True, True, False)


def test_an_endpoint_is_local_if_its_node_name_matches() -> None:
    slice_ = endpoint_slice(
        endpoint("10.0.0.1", node=NODE), endpoint("10.0.0.2", node=f"{NODE}.example"), "10.0.0.3"
    )
    ((first, second, third),) = merged(slice_).values()

    assert (first.local, second.local, third.local) == (True, False, False)


def test_without_a_node_name_nothing_is_local() -> None:
    """If the agent's own node name is empty, it must not match an endpoint's empty nodeName."""
    state, _ = normalize_slice(endpoint_slice(endpoint("10.0.0.1", nodeName="")), "")

    assert state is not None
    assert [entry.local for entry in state.endpoints] == [False]


@pytest.mark.parametrize(
    ("entry", "problem"),
    [
        ({"addresses": None}, "an endpoint has no address"),
        ({"addresses": []}, "an endpoint has no address"),
        ({"addresses": ["fd00::1"]}, "endpoint address 'fd00::1' is not an IPv4 address"),
        ({"addresses": ["web-0.shop"]}, "endpoint address 'web-0.shop' is not an IPv4 address"),
        ({"addresses": ["x" * 999]}, f"endpoint address {'x' * 80!r} is not an IPv4 address"),
    ],
)
def test_an_invalid_address_affects_no_other_endpoint(entry: dict[str, Any], problem: str) -> None:
    slice_ = endpoint_slice(entry, "10.0.0.1")

    assert [e.ip for e in merged(slice_)[HTTP]] == ["10.0.0.1"]
    assert problems(slice_) == [problem]


def test_only_the_first_address_is_used_in_canonical_form() -> None:
    """The EndpointSlice API defines no meaning for an endpoint's addresses after the first.

    An octet with leading zeros, such as ``010``, is read as decimal rather than octal.
    """
    slice_ = endpoint_slice({"addresses": ["010.0.0.001", "10.0.0.2"]})

    assert [e.address for e in merged(slice_)[HTTP]] == ["10.0.0.1:8080"]


@pytest.mark.parametrize("kind", ["FQDN", "", "ipv4", "IPv5"])
def test_slices_of_other_address_types_are_ignored(kind: str) -> None:
    """FQDN slices are valid and not reported. Unknown address types are reported."""
    state, problems = normalize_slice(endpoint_slice("10.0.0.1", family=kind), NODE)

    assert state is None
    named = [f"address type {kind!r} is unknown"] if kind != "FQDN" else []
    assert [problem.text for problem in problems] == named


def test_a_slice_contributes_only_to_its_own_ip_family() -> None:
    four = endpoint_slice("10.0.0.1", name="a")
    six = endpoint_slice("fd00::1", name="b", family="IPv6")

    assert [e.address for e in merged(four, six, family=V4)[HTTP]] == ["10.0.0.1:8080"]
    assert [e.address for e in merged(four, six, family=V6)[HTTP]] == ["[fd00::1]:8080"]


@pytest.mark.parametrize("labels", [None, {}, {"kubernetes.io/service-name": ""}, {"app": "web"}])
def test_a_slice_without_a_service_name_is_skipped_and_reported(
    labels: dict[str, str] | None,
) -> None:
    slice_ = convert(
        Kind.SLICE,
        {"metadata": {"name": "s", "namespace": "shop", "labels": labels}, "addressType": "IPv4"},
    )
    assert isinstance(slice_, EndpointSlice)
    state, (problem,) = normalize_slice(slice_, NODE)

    assert state is None
    assert problem.key == key("s")
    assert problem.text == "it has no label kubernetes.io/service-name"


def test_a_slice_with_an_invalid_service_name_is_skipped() -> None:
    """Only DNS labels are accepted, because Service names are written into netfilter rules."""
    state, problems = normalize_slice(endpoint_slice("10.0.0.1", service="A" * 100, name="s"), NODE)

    assert state is None
    assert problems == (Problem(key("s"), f"Service name '{'A' * 80}' is not a DNS label"),)


def test_problems_quote_at_most_80_characters_of_a_value() -> None:
    long = "X" * 100
    slice_ = endpoint_slice(ports=[{"name": long, "port": 1}, {"port": 1, "protocol": long}])

    assert problems(endpoint_slice(family=long)) == [f"address type '{'X' * 80}' is unknown"]
    assert problems(slice_) == [
        f"port name '{'X' * 80}' is not a DNS label",
        f"port '' has unknown protocol '{'X' * 80}'",
    ]


def test_a_slice_without_ports_keeps_its_endpoints_in_its_state() -> None:
    """``SliceState`` stores endpoints with the slice's first port number, or 0 if there is none."""
    state, _ = normalize_slice(endpoint_slice("10.0.0.1", ports=None), NODE)

    assert state == SliceState(key(), V4, (), (Endpoint("10.0.0.1", 0),))


def test_endpoints_are_sorted_as_strings_and_deduplicated() -> None:
    """kube-proxy sorts addresses as strings, so 10.0.0.10 comes before 10.0.0.9."""
    slice_ = endpoint_slice("10.0.0.9", "10.0.0.10", name="a")
    two = endpoint_slice("10.0.0.10", "10.0.0.2", name="b")

    assert [e.ip for e in merged(slice_, two)[HTTP]] == ["10.0.0.10", "10.0.0.2", "10.0.0.9"]


def test_a_port_name_may_have_different_numbers_in_different_slices() -> None:
    """A named targetPort can resolve to several numbers, and each ``ip:port`` is an endpoint."""
    slice_ = endpoint_slice("10.0.0.1", name="a", ports=[{"name": "http", "port": 8080}])
    two = endpoint_slice("10.0.0.1", name="b", ports=[{"name": "http", "port": 9090}])

    assert [e.address for e in merged(slice_, two)[HTTP]] == ["10.0.0.1:8080", "10.0.0.1:9090"]


@pytest.mark.parametrize(
    ("better", "worse"),
    [
        ({"terminating": True, "ready": True}, {"terminating": False, "ready": False}),
        ({"ready": True}, {"ready": False}),
        ({"ready": False, "terminating": True}, {"ready": False}),
        (
            {"ready": False, "terminating": True},
            {"ready": False, "serving": False, "terminating": True},
        ),
    ],
)
def test_the_more_usable_entry_wins_for_an_address_in_two_slices(
    better: dict[str, Any], worse: dict[str, Any]
) -> None:
    """A ready entry beats one that is serving and terminating, which in turn beats any other.

    The order of the entries doesn't matter.
    """
    good, bad = endpoint("10.0.0.1", **better), endpoint("10.0.0.1", **worse)
    expected = merged(endpoint_slice(good))

    assert merged(endpoint_slice(good, name="a"), endpoint_slice(bad, name="b")) == expected
    assert merged(endpoint_slice(bad, name="a"), endpoint_slice(good, name="b")) == expected


def test_the_more_usable_entry_wins_for_a_duplicate_address_in_one_slice() -> None:
    """A ready entry beats one that is serving and terminating, which in turn beats any other.

    The order of the entries doesn't matter.
    """
    running = endpoint("10.0.0.1", ready=False)
    later = endpoint("10.0.0.1", ready=True, node=NODE)
    going = endpoint("10.0.0.1", ready=False, terminating=True)
    gone = endpoint("10.0.0.1", ready=False, serving=False, terminating=True)

    def merged_conditions(*entries: dict[str, Any]) -> tuple[bool, bool, bool]:
        ((result,),) = merged(endpoint_slice(*entries)).values()
        return result.ready, result.serving, result.terminating

    assert merged_conditions(running, later) == (True, True, False)
    assert merged_conditions(later, running) == (True, True, False)
    assert merged_conditions(running, going) == (False, True, True)
    assert merged_conditions(going, running) == (False, True, True)
    assert merged_conditions(going, gone) == (False, True, True)
    assert merged_conditions(gone, going) == (False, True, True)


ENTRIES = st.builds(
    lambda last, node, flags: endpoint(f"10.0.0.{last}", node=node, **flags),
    st.integers(1, 4),
    st.sampled_from([None, NODE, "node-b"]),
    st.fixed_dictionaries(
        {}, optional=dict.fromkeys(["ready", "serving", "terminating"], st.booleans())
    ),
)
SLICES = st.lists(st.lists(ENTRIES, max_size=4), min_size=1, max_size=4).map(
    lambda groups: [endpoint_slice(*group, name=f"s{i}") for i, group in enumerate(groups)]
)


@given(SLICES, st.randoms(use_true_random=False))
def test_the_arrival_order_of_slices_does_not_matter(slices: list[EndpointSlice], rng: Any) -> None:
    shuffled = list(slices)
    rng.shuffle(shuffled)
    store = Store(NODE)
    store.put_service(service())
    for slice_ in shuffled:
        store.put_slice(slice_)

    record = store.get(key("web"))
    assert record is not None
    assert record.endpoints(V4) == merged(*slices)


def test_loopback_and_link_local_endpoints_are_rejected() -> None:
    """With route_localnet on, a 127.0.0.1 endpoint would expose the node's localhost servers."""
    bad = endpoint_slice("127.0.0.1", "10.0.0.1", "169.254.169.254", "0.0.0.0")
    state, problems = normalize_slice(bad, "node-a")

    assert state is not None
    assert [entry.ip for entry in state.endpoints] == ["10.0.0.1"]
    assert [problem.text for problem in problems] == [
        "endpoint address 127.0.0.1 is loopback, link-local or unspecified",
        "endpoint address 169.254.169.254 is loopback, link-local or unspecified",
        "endpoint address 0.0.0.0 is loopback, link-local or unspecified",
    ]


@pytest.mark.parametrize("number", [70000, -1])
def test_a_port_number_out_of_range_costs_only_that_port(number: int) -> None:
    """The API server doesn't validate the port numbers of an EndpointSlice."""
    ports = [{"name": "other", "port": number}, {"name": "http", "port": 8080}]
    state, (problem,) = normalize_slice(endpoint_slice("10.0.0.1", ports=ports), NODE)

    assert state is not None
    assert state.ports == (("http", "tcp", 8080),)
    assert [endpoint.address for endpoint in state.endpoints] == ["10.0.0.1:8080"]
    assert str(number) in problem.text
