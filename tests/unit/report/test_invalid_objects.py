"""Test that the status carries, as data, what ``explain`` needs to know about a Service."""

import msgspec

from agent.addresses import Family
from agent.proxy.cluster.objects import Kind
from agent.proxy.cluster.source import ObjectRejected
from agent.proxy.state.external_addresses import EXTERNAL_IP, ClosedFamily, IgnoredAddress
from agent.proxy.state.services import AddressPolicy, service_ports
from agent.proxy.sync.events import ObjectChecked
from agent.report.status_client import decode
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
