"""Tests that malicious or malformed API objects can't break other Services or flood the logs."""

from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from agent.addresses import Family
from agent.proxy.cluster.objects import (
    EndpointSlice,
    InvalidObjectError,
    Kind,
    Node,
    Object,
    Service,
)
from agent.proxy.cluster.objects import decode as decode_bytes
from agent.proxy.iptables.rules.ruleset import RuleSet
from agent.proxy.iptables.sync.syncer import IptablesSyncer
from agent.proxy.state.destinations import Destinations
from agent.proxy.state.health_check_ports import HealthCheckPortState
from agent.proxy.state.model import NodeConfig
from agent.proxy.state.node import KernelFacts, NodeInfo, NodeSettings, node_config, node_info
from agent.proxy.state.store import Store
from tests.extended.proxy.grammar.hostile import EVIL, NODES, SERVICES, SLICES
from tests.support.decoded import NODE, endpoint_slice, key, service
from tests.support.fakes.kernel import FakeKernel
from tests.support.fakes.walk import Packet, outcome_probabilities
from tests.support.objects import convert


def decode(kind: Kind, raw: Any) -> Object | None:
    """Decode a raw API object, or return None if the agent would reject it as invalid."""
    try:
        return convert(kind, raw)
    except InvalidObjectError:
        return None


def good_service_and_slice() -> tuple[Service, EndpointSlice]:
    """Build a valid Service at 10.96.0.1:80, and a slice with its endpoint 10.0.0.1:8080."""
    return service("good", "10.96.0.1"), endpoint_slice("10.0.0.1", service="good")


@settings(max_examples=80)
@given(SERVICES, st.lists(SLICES, max_size=2), st.sampled_from(list(Family)))
def test_a_hostile_object_affects_no_other_service(
    evil: dict[str, Any], slices: list[dict[str, Any]], family: Family
) -> None:
    """A valid Service stays reachable when it is synced together with a hostile one.

    The fake kernel must also accept all the rules on the first try.
    """
    store, kernel = Store(NODE), FakeKernel(family)
    good, good_slice = good_service_and_slice()
    store.put_service(good)
    store.put_slice(good_slice)
    obj = decode(Kind.SERVICE, evil)
    if isinstance(obj, Service):
        store.put_service(obj)
    for raw_slice in slices:
        obj = decode(Kind.SLICE, raw_slice)
        if isinstance(obj, EndpointSlice):
            store.put_slice(obj)
    syncer = IptablesSyncer(RuleSet(NodeConfig(family, NODE)), kernel, lambda: 0.0)
    outcome = syncer.sync(store)
    HealthCheckPortState().update(Destinations().update(store, syncer.node), quarantined=set())

    assert outcome.quarantined == {}
    assert outcome.transactions == 3  # one for each table, so none was retried
    if family is Family.V4:
        assert outcome_probabilities(kernel, Packet("10.96.0.1", 80)).keys() & {
            "to 10.0.0.1:8080"
        } or evil_service_claims_good_address(store)


def evil_service_claims_good_address(store: Store) -> bool:
    """Return whether the hostile Service claims the good Service's cluster IP or endpoint IP.

    If so, the test can't expect the good Service to be reachable. For example, if the hostile
    Service has no endpoints, it gets REJECT rules for the IPs that it claims, as in kube-proxy.
    """
    record = store.get(key("evil"))
    ports = record.service_ports(Family.V4) if record else ()
    return any(
        {"10.96.0.1", "10.0.0.1"} & {port.cluster_ip, *port.external_ips, *port.load_balancer_ips}
        for port in ports
    )


@settings(max_examples=60)
@given(NODES, st.sampled_from(list(Family)), st.lists(EVIL, max_size=3))
def test_no_node_object_breaks_the_base_rules(
    raw: dict[str, Any], family: Family, addresses: list[str]
) -> None:
    """A full sync succeeds despite garbage in the Node, interface IPs and node port CIDRs."""
    obj = decode(Kind.NODE, raw)
    info = node_info(obj) if isinstance(obj, Node) else NodeInfo()
    node = node_config(
        family,
        NodeSettings(NODE, detect_mode="NodeCIDR", node_port_addresses=tuple(addresses)),
        info,
        KernelFacts(addresses=tuple(f"{text}/24" for text in addresses)),
    )
    store, kernel = Store(NODE), FakeKernel(family)
    good, good_slice = good_service_and_slice()
    store.put_service(good)
    store.put_slice(good_slice)

    assert IptablesSyncer(RuleSet(node), kernel, lambda: 0.0).sync(store).full


@pytest.mark.parametrize("digits", [20, 400, 4000])
def test_a_huge_number_gives_a_short_error(digits: int) -> None:
    huge = {"metadata": {"name": "evil"}, "spec": {"ports": [{"port": 10**digits}]}}

    with pytest.raises(InvalidObjectError) as caught:
        convert(Kind.SERVICE, huge)
    assert len(caught.value.reason) < 200


def test_a_5000_digit_number_makes_its_object_invalid() -> None:
    """The number exceeds Python's 4,300-digit parsing limit, yet the error names the object."""
    with pytest.raises(InvalidObjectError, match="Service shop/evil cannot be used"):
        decode_service_with_port("9" * 5000)


def decode_service_with_port(port: str) -> Service:
    """Decode a Service from JSON, with ``port`` inserted verbatim as its first port number."""
    raw = service("evil", ports=[{"name": "a", "port": 7777777}, {"name": "b", "port": 1}])
    text = msgspec.json.encode(raw).replace(b"7777777", port.encode())
    obj = decode_bytes(Kind.SERVICE, text)
    assert isinstance(obj, Service)
    return obj


def test_a_thousand_problems_are_reported_in_eleven_lines() -> None:
    """The first ten problems are listed, and the last line counts the rest."""
    addresses = [{"addresses": [f"pod-{number}"]} for number in range(1000)]
    change = Store(NODE).put_slice(endpoint_slice(*addresses))

    assert len(change.all_problems()) == 11
    assert change.all_problems()[0].text == "endpoint address 'pod-0' is not an IPv4 address"
    assert change.all_problems()[-1].text == "and 990 more"
