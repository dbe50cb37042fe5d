"""Tests that ``loadBalancerSourceRanges`` fails closed, and that the Service's owner is told."""

from collections.abc import Iterable, Sequence
from typing import Any

import pytest

from agent.addresses import Family
from agent.proxy.cluster.objects import Kind, Service, decode
from agent.proxy.state.external_addresses import NO_CLIENTS
from agent.proxy.state.limits import MAX_ADDRESSES, MAX_SOURCE_RANGES
from agent.proxy.state.services import CLIENTS_DENIED, AddressPolicy, Problem, service_ports
from agent.proxy.state.store import Store
from tests.support import objects
from tests.support.decoded import NODE, key, service

V4, V6 = Family.V4, Family.V6
IP, IPV6 = "203.0.113.1", "2001:db8::1"
RANGE = "192.0.2.0/24"


def balancer(ranges: list[str], ingress: Sequence[object] = (IP, IPV6), **spec: Any) -> Service:
    return service(
        type="LoadBalancer",
        clusterIPs=["10.96.0.1", "fd00::a"],
        ingress=list(ingress),
        loadBalancerSourceRanges=ranges,
        **spec,
    )


def denials(problems: Iterable[Problem]) -> list[str]:
    return [problem.text for problem in problems if problem.event == CLIENTS_DENIED]


@pytest.mark.parametrize(
    ("ranges", "closed"),
    [
        (["192.0.2.0", "bogus"], [V4, V6]),
        (["", " "], [V4, V6]),
        ([RANGE], [V6]),
        ([RANGE, "bogus"], [V6]),
        (["0.0.0.0/0"], [V6]),
        (["::/0"], [V4]),
        (["fd00::/64"] * MAX_SOURCE_RANGES + [RANGE], [V4]),
        (["0.0.0.0/0", "::/0"], []),
        ([], []),
    ],
)
def test_an_ip_family_without_a_usable_range_denies_everyone(
    ranges: list[str], closed: list[Family]
) -> None:
    ports, problems = service_ports(balancer(ranges))
    told = [f for f in Family if any(f"all {f.value} clients" in t for t in denials(problems))]

    assert [f for f in Family if ports[f][0].source_ranges == NO_CLIENTS[f]] == told == closed
    assert [ports[family][0].load_balancer_ips for family in Family] == [(IP,), (IPV6,)]


def annotated(text, tags="", **spec):
    obj = objects.service("web", "10.96.0.1", type="LoadBalancer", ingress=[IP], **spec)
    obj["metadata"]["annotations"] = {
        "service.beta.kubernetes.io/load-balancer-source-ranges": text,
        "service.beta.kubernetes.io/azure-allowed-service-tags": tags,
    }
    return decode(Kind.SERVICE, obj)


@pytest.mark.parametrize(
    ("text", "allowed"),
    [
        (RANGE, (RANGE,)),
        (f" {RANGE}, 10.0.0.0/8,\n", (RANGE, "10.0.0.0/8")),
        ("bogus", NO_CLIENTS[V4]),
        (",", NO_CLIENTS[V4]),
        ("::/0", NO_CLIENTS[V4]),
        ("0.0.0.0/0", ()),
        (" ", ()),
    ],
)
def test_the_annotation_restricts_clients_like_the_field(text, allowed):
    assert service_ports(annotated(text))[0][V4][0].source_ranges == allowed


@pytest.mark.parametrize(("tags", "allowed"), [("AzureFrontDoor.Backend", ()), (" ,", (RANGE,))])
def test_the_annotation_is_left_to_azure_if_service_tags_widen_it(tags, allowed):
    assert service_ports(annotated(RANGE, tags))[0][V4][0].source_ranges == allowed


def test_service_tags_do_not_lift_the_field():
    obj = annotated("", "AzureFrontDoor.Backend", loadBalancerSourceRanges=[RANGE])

    assert service_ports(obj)[0][V4][0].source_ranges == (RANGE,)


def test_the_field_overrides_the_annotation():
    obj = annotated("0.0.0.0/0", loadBalancerSourceRanges=[RANGE])

    assert service_ports(obj)[0][V4][0].source_ranges == (RANGE,)


def test_the_owner_learns_that_the_annotation_denies_everyone():
    (text,) = denials(service_ports(annotated("bogus"))[1])

    assert text.endswith("load-balancer-source-ranges annotation has no usable IPv4 range; add one")


@pytest.mark.parametrize("ingress", [[], [{"ip": IP, "ipMode": "Proxy"}]])
def test_nobody_is_denied_if_the_node_serves_no_load_balancer_ip(ingress: Sequence[object]) -> None:
    assert denials(service_ports(balancer(["bogus"], ingress))[1]) == []


def test_the_owner_learns_which_ranges_are_past_the_limit() -> None:
    ports = [{"name": f"p{number}", "port": number} for number in range(1, 251)]
    ranges = [f"10.0.{number}.0/24" for number in range(101)]
    (text,) = denials(service_ports(balancer(ranges, [IP], ports=ports))[1])

    assert "denies the clients in 10.0.100.0/24" in text


@pytest.mark.parametrize("mode", ["VIP", "Proxy", "unknown"])
def test_the_ranges_apply_to_a_load_balancer_ip_that_is_also_an_external_ip(mode: str) -> None:
    obj = balancer([RANGE], [{"ip": IP, "ipMode": mode}], externalIPs=[f"::ffff:{IP}", "8.8.8.8"])
    ports, problems = service_ports(obj)
    (port,) = ports[V4]

    assert (port.external_ips, port.load_balancer_ips) == (("8.8.8.8",), (IP,))
    assert port.source_ranges == (RANGE,)
    assert IP in denials(problems)[0]


@pytest.mark.parametrize(("ingress", "served"), [([], ()), ([IP], (IP,))])
def test_a_requested_load_balancer_ip_stays_closed_as_an_external_ip(ingress, served):
    obj = balancer([RANGE], ingress, externalIPs=[IP, "8.8.8.8"], loadBalancerIP=f"::ffff:{IP}")
    ports, problems = service_ports(obj)
    (port,) = ports[V4]

    assert (port.external_ips, port.load_balancer_ips) == (("8.8.8.8",), served)
    assert IP in denials(problems)[0]


def test_a_requested_load_balancer_ip_without_ranges_is_served_as_an_external_ip():
    obj = balancer([], [], externalIPs=[IP], loadBalancerIP=IP)

    assert service_ports(obj)[0][V4][0].external_ips == (IP,)


def test_requesting_a_load_balancer_ip_does_not_take_it_from_another_service():
    store = Store(NODE)
    store.put_service(service("other", "10.96.0.2", ingress=[IP], created="2026"))
    store.put_service(balancer([RANGE], [], externalIPs=[IP], loadBalancerIP=IP, created="2020"))

    assert store.get(key("other")).service_ports(V4)[0].load_balancer_ips == (IP,)


def test_a_load_balancer_ip_that_is_not_allowed_stays_closed_as_an_external_ip() -> None:
    obj = balancer([RANGE], externalIPs=[IP])

    assert IP not in service_ports(obj, AddressPolicy(load_balancer=()))[0][V4][0].addresses


@pytest.mark.parametrize("others", [MAX_ADDRESSES - 1, MAX_ADDRESSES])
def test_a_load_balancer_ip_past_the_limit_stays_closed_as_an_external_ip(others: int) -> None:
    ingress = [f"198.18.{number // 256}.{number % 256}" for number in range(others)]
    ports, _ = service_ports(balancer([RANGE], [*ingress, IP], externalIPs=[IP]))

    assert IP not in ports[V4][0].addresses


def test_another_service_cannot_take_an_ip_that_denies_everyone() -> None:
    store = Store(NODE)
    store.put_service(service("other", "10.96.0.2", externalIPs=[IP], created="2020"))
    store.put_service(balancer(["fd00::/64"]))

    other = store.get(key("other"))
    assert other is not None
    assert other.service_ports(V4)[0].external_ips == ()
