"""Tests for how the plugin describes a Service."""

import msgspec

from agent.addresses import Family
from agent.proxy.cluster.objects import ANNOTATION_SOURCE_RANGES, Kind, decode
from kubectl_onenth.objects.service_facts import ServiceFacts, ServiceWithSelector
from tests.support import objects


def test_source_ranges_from_the_annotation_are_attributed_to_it():
    obj = objects.service("web", "10.96.0.1", type="LoadBalancer", ingress=["203.0.113.1"])
    obj["metadata"]["annotations"] = {ANNOTATION_SOURCE_RANGES: "192.0.2.0/24"}
    facts = ServiceFacts(decode(Kind.SERVICE, obj), msgspec.convert(obj, ServiceWithSelector), [])
    destinations = facts.destinations(facts.port_specs[0], Family.V4)
    (restricted,) = filter(facts.source_ranges, destinations)

    assert facts.describe_source_ranges(restricted) == (
        "the load-balancer-source-ranges annotation allows only 192.0.2.0/24"
    )
