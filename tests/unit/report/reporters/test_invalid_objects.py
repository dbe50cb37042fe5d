"""Test that the status carries, as data, what ``explain`` needs to know about a Service."""

import msgspec
import pytest

from agent.addresses import Family
from agent.proxy.cluster.objects import Kind
from agent.proxy.cluster.source import ObjectRejected
from agent.proxy.state.external_addresses import EXTERNAL_IP, ClosedFamily, IgnoredAddress
from agent.proxy.state.services import AddressPolicy, service_ports
from agent.proxy.state.store import Store
from agent.proxy.sync.events import ObjectChecked
from agent.report.status.client import decode
from tests.support.decoded import key, service
from tests.support.report.reporting_harness import ReportingHarness


def first_listed(web, about):
    """Return the first invalid object that a client decodes, when 150 others came earlier."""
    reporter = ReportingHarness().reporter
    for number in range(150):
        reporter.observe(ObjectRejected(Kind.SERVICE, key(f"s{number}"), f"it says {about} here"))
    _, problems = service_ports(web, AddressPolicy(external=()))
    reporter.observe(ObjectChecked(Kind.SERVICE, key(), problems))
    return decode(200, msgspec.json.encode(reporter.status(about))).invalid_objects[0]


def test_an_ignored_address_is_found_by_its_ip():
    listed = first_listed(service(externalIPs=["198.51.100.1"]), "198.51.100.1")

    assert listed.ignored_addresses == (IgnoredAddress.not_allowed(EXTERNAL_IP, "198.51.100.1"),)


def test_a_family_without_source_ranges_is_listed_as_closed():
    web = service(ingress=["198.51.100.1"], loadBalancerSourceRanges=["2001:db8::/32"])

    listed = first_listed(web, "shop/web")

    assert listed.closed_families == (ClosedFamily(Family.V4, "loadBalancerSourceRanges"),)


def unserved(*services):
    reporter = ReportingHarness().reporter
    store = Store("node", AddressPolicy(external=("203.0.113.0/24",)))
    for each in services:
        for name, problems in store.put_service(each).problems.items():
            reporter.observe(ObjectChecked(Kind.SERVICE, name, problems))
    return [(part.object, part.subject) for part in reporter.status().unserved]


@pytest.mark.parametrize(
    ("fields", "subjects"),
    [
        ({"externalIPs": ["198.51.100.7"]}, ["198.51.100.7"]),
        ({"externalIPs": ["seven"]}, ["external IP 'seven'"]),
        ({"ports": [{"port": 80, "protocol": "QUIC"}]}, ["port 80"]),
        ({"ports": [{"port": 80, "nodePort": 70000}]}, ["node port 70000"]),
        ({"ports": [{"port": 80}, {"port": 81}]}, ["port 80"]),
        (
            {"ingress": ["198.51.100.1"], "loadBalancerSourceRanges": ["2001:db8::/32"]},
            ["IPv4 load balancer IPs"],
        ),
        ({"ingress": ["127.0.0.1"]}, []),
        ({"sessionAffinity": "Sometimes"}, []),
    ],
)
def test_only_the_parts_that_clients_cannot_use_are_unserved(fields, subjects):
    assert unserved(service(**fields)) == [("shop/web", subject) for subject in subjects]


def test_an_address_that_another_service_has_is_unserved():
    first = service("a", "10.96.0.1", externalIPs=["203.0.113.1"])
    second = service("b", "10.96.0.2", externalIPs=["203.0.113.1"])

    assert unserved(first, second) == [("shop/b", "203.0.113.1 port 80/tcp")]


def test_a_repaired_service_is_no_longer_unserved():
    assert unserved(service(externalIPs=["198.51.100.7"]), service()) == []
