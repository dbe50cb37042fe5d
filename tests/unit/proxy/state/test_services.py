"""Tests for validating a Service and converting it into ``ServicePort`` values per IP family.

An invalid part of a Service is skipped and reported to the user as a *problem*.
"""

from typing import Any

import pytest

from agent.addresses import Family
from agent.proxy.cluster.objects import Service
from agent.proxy.state.model import ServicePort
from agent.proxy.state.services import AddressPolicy, Problem, make_problems, service_ports
from tests.support.decoded import key, service

V4, V6 = Family.V4, Family.V6


def ports_of(obj: Service, family: Family = V4) -> tuple[ServicePort, ...]:
    return service_ports(obj)[0].get(family, ())


def only_port(obj: Service, family: Family = V4) -> ServicePort:
    (port,) = ports_of(obj, family)
    return port


def problems(obj: Service) -> list[str]:
    """Return a Service's problem messages, asserting that all are attributed to shop/web."""
    reported = service_ports(obj)[1]
    assert {problem.key for problem in reported} <= {key()}
    return [problem.text for problem in reported]


def test_every_field_of_a_load_balancer_reaches_the_service_port() -> None:
    obj = service(
        type="LoadBalancer",
        ports=[{"name": "dns", "protocol": "UDP", "port": 53, "nodePort": 30053, "targetPort": 1}],
        externalIPs=["198.51.100.1", "198.51.100.2"],
        ingress=["203.0.113.1", {"ip": "203.0.113.2", "ipMode": "VIP"}],
        loadBalancerSourceRanges=["192.0.2.0/24"],
        externalTrafficPolicy="Local",
        internalTrafficPolicy="Local",
        healthCheckNodePort=30999,
        sessionAffinity="ClientIP",
        sessionAffinityConfig={"clientIP": {"timeoutSeconds": 60}},
    )

    assert problems(obj) == []
    assert ports_of(obj, V6) == ()
    assert only_port(obj) == ServicePort(
        service=key(),
        port_name="dns",
        protocol="udp",
        cluster_ip="10.96.0.1",
        port=53,
        node_port=30053,
        external_ips=("198.51.100.1", "198.51.100.2"),
        load_balancer_ips=("203.0.113.1", "203.0.113.2"),
        source_ranges=("192.0.2.0/24",),
        affinity_seconds=60,
        external_local=True,
        internal_local=True,
        health_check_node_port=30999,
    )


def test_absent_and_null_fields_have_default_values() -> None:
    nothing: dict[str, Any] = dict.fromkeys(
        [
            "externalIPs",
            "loadBalancerSourceRanges",
            "externalTrafficPolicy",
            "sessionAffinity",
            "internalTrafficPolicy",
            "healthCheckNodePort",
            "sessionAffinityConfig",
        ]
    )
    expected = ServicePort(
        service=key(), port_name="", protocol="tcp", cluster_ip="10.96.0.1", port=80
    )

    assert only_port(service(ports=[{"port": 80}])) == expected
    assert (
        only_port(service(ports=[{"port": 80, "nodePort": None, "name": None}], **nothing))
        == expected
    )
    assert ports_of(service(ports=())) == ()


@pytest.mark.parametrize(
    "spec", [{"ip": "None"}, {"ip": ""}, {"ip": None}, {"type": "ExternalName"}]
)
def test_headless_and_external_name_services_have_no_ports(spec: dict[str, Any]) -> None:
    """These Services are not proxied, and no problem is reported."""
    assert service_ports(service(**spec)) == ({}, ())


@pytest.mark.parametrize(
    ("spec", "v4", "v6"),
    [
        ({}, "10.96.0.1", None),
        ({"ip": "fd00::a"}, None, "fd00::a"),
        ({"clusterIPs": ["10.96.0.1"]}, "10.96.0.1", None),
        ({"clusterIPs": ["10.96.0.1", "FD00::000A"]}, "10.96.0.1", "fd00::a"),
        ({"clusterIPs": ["fd00::a", "10.96.0.1"]}, "10.96.0.1", "fd00::a"),
        ({"clusterIPs": []}, "10.96.0.1", None),
        ({"ip": " 010.96.0.1 "}, "10.96.0.1", None),
    ],
)
def test_each_family_gets_its_cluster_ip(
    spec: dict[str, Any], v4: str | None, v6: str | None
) -> None:
    """``clusterIP`` is the fallback if ``clusterIPs`` is empty, as in a handwritten manifest."""
    obj = service(**spec)

    assert [port.cluster_ip for port in ports_of(obj, V4)] == ([v4] if v4 else [])
    assert [port.cluster_ip for port in ports_of(obj, V6)] == ([v6] if v6 else [])
    assert problems(obj) == []


def test_an_invalid_cluster_ip_is_reported() -> None:
    """The Service is still served at its other, valid cluster IP."""
    obj = service(clusterIPs=["x", "10.96.0.1"])

    assert only_port(obj, V4).cluster_ip == "10.96.0.1"
    assert ports_of(obj, V6) == ()
    assert problems(obj) == ["cluster IP 'x' is not an IP address"]


def test_addresses_are_split_by_family() -> None:
    obj = service(
        type="LoadBalancer",
        clusterIPs=["10.96.0.1", "fd00::a"],
        externalIPs=["2001:db8::5", "198.51.100.2", "198.51.100.1"],
        ingress=["203.0.113.1", "2001:db8::6"],
        loadBalancerSourceRanges=["2001:db8::/32", "192.0.2.0/24"],
    )
    v4, v6 = only_port(obj, V4), only_port(obj, V6)

    assert v4.external_ips == ("198.51.100.2", "198.51.100.1")
    assert (v4.load_balancer_ips, v4.source_ranges) == (("203.0.113.1",), ("192.0.2.0/24",))
    assert v6.external_ips == ("2001:db8::5",)
    assert (v6.load_balancer_ips, v6.source_ranges) == (("2001:db8::6",), ("2001:db8::/32",))


def test_an_invalid_external_ip_affects_no_other_address() -> None:
    """Leading zeros and surrounding spaces are accepted, and blank entries are silently skipped."""
    obj = service(externalIPs=["", " ", "192.0.2.010", "x" * 200, " 192.0.2.11 "])

    assert only_port(obj).external_ips == ("192.0.2.10", "192.0.2.11")
    assert problems(obj) == [f"external IP {'x' * 80!r} is not an IP address"]


def test_a_service_with_one_port_may_have_2000_addresses() -> None:
    """The number of external IPs multiplied by the number of ports may be at most 2,000."""
    many = [f"198.51.{n // 250}.{n % 250}" for n in range(2000)]

    assert only_port(service(externalIPs=many)).external_ips == tuple(many)


def test_only_load_balancer_ips_in_vip_mode_are_served() -> None:
    """Only in VIP mode, the default, do packets arrive addressed to the ingress IP (KEP-1860)."""
    obj = service(
        type="LoadBalancer",
        ingress=[
            {"hostname": "lb.example.com"},
            {"ip": "203.0.113.1", "ipMode": "Proxy"},
            {"ip": "203.0.113.2", "ipMode": "VIP"},
            {"ip": "203.0.113.3"},
            {"ip": "203.0.113.999"},
        ],
    )

    assert only_port(obj).load_balancer_ips == ("203.0.113.2", "203.0.113.3")
    assert problems(obj) == ["load balancer IP '203.0.113.999' is not an IP address"]


@pytest.mark.parametrize(
    ("ranges", "expected", "problem"),
    [
        ([" 192.0.2.0/24 "], ("192.0.2.0/24",), []),
        (["192.0.2.7/24", "010.0.0.0/8"], ("192.0.2.0/24", "10.0.0.0/8"), []),
        (["192.0.2.0/24", "0.0.0.0/0"], (), []),
        (["192.0.2.0/24", "198.51.100.1/0"], (), []),
        (["192.0.2.0/24", "::/0"], ("192.0.2.0/24",), []),
        (["", "192.0.2.0/24"], ("192.0.2.0/24",), []),
        (
            ["192.0.2.0", "192.0.2.0/24"],
            ("192.0.2.0/24",),
            ["load balancer source range '192.0.2.0' is not a CIDR"],
        ),
        (None, (), []),
    ],
)
def test_source_ranges_are_normalized(
    ranges: Any, expected: tuple[str, ...], problem: list[str]
) -> None:
    """Spaces and host bits are removed.

    A /0 range allows all clients of its IP family, so that family ends up with no source ranges.
    """
    obj = service(type="LoadBalancer", loadBalancerSourceRanges=ranges)

    assert only_port(obj).source_ranges == expected
    assert problems(obj) == problem


@pytest.mark.parametrize(
    ("spec", "expected"),
    [
        ({"sessionAffinity": "None"}, 0),
        ({"sessionAffinity": "ClientIP"}, 10800),
        ({"sessionAffinity": "ClientIP", "sessionAffinityConfig": {}}, 10800),
        ({"sessionAffinity": "ClientIP", "sessionAffinityConfig": {"clientIP": None}}, 10800),
        (
            {
                "sessionAffinity": "ClientIP",
                "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": 86400}},
            },
            86400,
        ),
        (
            {
                "sessionAffinity": "ClientIP",
                "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": 1}},
            },
            1,
        ),
        (
            {
                "sessionAffinity": "None",
                "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": 60}},
            },
            0,
        ),
    ],
)
def test_the_affinity_timeout_defaults_to_three_hours(spec: dict[str, Any], expected: int) -> None:
    assert only_port(service(**spec)).affinity_seconds == expected


@pytest.mark.parametrize(
    ("spec", "external"),
    [
        ({"type": "ClusterIP"}, False),
        ({"type": "ClusterIP", "externalIPs": ["198.51.100.1"]}, True),
        ({"type": "NodePort"}, True),
        ({"type": "LoadBalancer"}, True),
    ],
)
def test_external_traffic_policy_applies_only_to_externally_accessible_services(
    spec: dict[str, Any], *, external: bool
) -> None:
    assert only_port(service(externalTrafficPolicy="Local", **spec)).external_local is external
    assert not only_port(service(externalTrafficPolicy="Cluster", **spec)).external_local


@pytest.mark.parametrize(
    ("spec", "number"),
    [
        ({"type": "LoadBalancer", "externalTrafficPolicy": "Local"}, 30999),
        ({"type": "LoadBalancer", "externalTrafficPolicy": "Cluster"}, 0),
        ({"type": "NodePort", "externalTrafficPolicy": "Local"}, 0),
    ],
)
def test_only_load_balancers_with_a_local_policy_have_a_health_check_port(
    spec: dict[str, Any], number: int
) -> None:
    assert only_port(service(healthCheckNodePort=30999, **spec)).health_check_node_port == number


@pytest.mark.parametrize(
    ("port", "problem"),
    [
        ({"name": "bad", "port": 0}, "port 'bad' has no number"),
        ({"name": "bad"}, "port 'bad' has no number"),
        (
            {"name": "bad", "port": 80, "protocol": "SCTPX"},
            "port 'bad' has unknown protocol 'SCTPX'",
        ),
        (
            {"name": "bad", "port": 80, "protocol": "tcp"},
            "port 'bad' has unknown protocol 'tcp'",
        ),
        ({"name": "Bad", "port": 80}, "port name 'Bad' is not a DNS label"),
        ({"name": 'a" -j x', "port": 80}, "port name 'a\" -j x' is not a DNS label"),
        ({"name": "a\nb", "port": 80}, "port name 'a\\nb' is not a DNS label"),
        ({"name": "a\n", "port": 80}, "port name 'a\\n' is not a DNS label"),
        ({"name": "-a", "port": 80}, "port name '-a' is not a DNS label"),
        ({"name": "a" * 64, "port": 80}, f"port name '{'a' * 64}' is not a DNS label"),
    ],
)
def test_an_invalid_port_affects_no_other_port(port: dict[str, Any], problem: str) -> None:
    obj = service(ports=[port, {"name": "good", "port": 443}])

    assert [service_port.port_name for service_port in ports_of(obj)] == ["good"]
    assert problems(obj) == [problem]


@pytest.mark.parametrize(
    ("name", "namespace"),
    [("A", "shop"), ("web", "Shop"), ("a b", "shop"), ("web", ""), ("a.b", "x")],
)
def test_a_service_with_an_invalid_name_is_not_served(name: str, namespace: str) -> None:
    """Names are written into rule comments, where arbitrary characters could inject rules."""
    ports, (problem,) = service_ports(service(name, namespace=namespace))

    assert ports == {}
    assert problem.text == "its name or namespace is not a DNS label"


def test_the_last_of_two_ports_with_the_same_name_and_protocol_wins() -> None:
    """The API forbids duplicates. If one occurs anyway, it replaces the earlier list entry."""
    obj = service(
        ports=[
            {"name": "a", "port": 1},
            {"name": "b", "port": 2},
            {"name": "a", "port": 3},
            {"name": "a", "port": 4, "protocol": "UDP"},
        ]
    )

    assert [(p.port_name, p.protocol, p.port) for p in ports_of(obj)] == [
        ("a", "tcp", 3),
        ("b", "tcp", 2),
        ("a", "udp", 4),
    ]
    assert problems(obj) == ["port 'a' is duplicated; using the last one"]


def test_unknown_enum_values_are_reported_and_ignored() -> None:
    """Each problem names the field and up to 80 characters of the value."""
    obj = service(
        type="T" * 100,
        externalTrafficPolicy="local",
        internalTrafficPolicy="Zone",
        sessionAffinity="Cookie",
        ingress=[{"ip": "203.0.113.1", "ipMode": "Vip"}],
    )
    service_port = only_port(obj)

    assert problems(obj) == [
        f"type '{'T' * 80}' is unknown",
        "external traffic policy 'local' is unknown",
        "internal traffic policy 'Zone' is unknown",
        "session affinity 'Cookie' is unknown",
        "load balancer IP mode 'Vip' is unknown",
    ]
    assert (
        service_port.external_local,
        service_port.internal_local,
        service_port.affinity_seconds,
    ) == (False, False, 0)
    assert service_port.load_balancer_ips == ()


@pytest.mark.parametrize("kind", ["ClusterIP", "NodePort", "LoadBalancer"])
@pytest.mark.parametrize("policy", ["Cluster", "Local"])
@pytest.mark.parametrize("affinity", ["None", "ClientIP"])
def test_known_enum_values_are_accepted(kind: str, policy: str, affinity: str) -> None:
    obj = service(
        type=kind,
        externalTrafficPolicy=policy,
        internalTrafficPolicy=policy,
        sessionAffinity=affinity,
        ingress=[{"ip": "203.0.113.1", "ipMode": mode} for mode in ("VIP", "Proxy")],
    )

    assert problems(obj) == []


def test_problems_quote_at_most_80_characters_of_a_value() -> None:
    long = "x" * 100
    obj = service(
        ports=[{"name": long, "port": 1}, {"name": "a", "port": 1, "protocol": long}],
        loadBalancerSourceRanges=[long],
    )

    assert problems(obj) == [
        f"load balancer source range '{'x' * 80}' is not a CIDR",
        f"port name '{'x' * 80}' is not a DNS label",
        f"port 'a' has unknown protocol '{'x' * 80}'",
    ]


def test_problems_are_deduplicated_capped_and_truncated() -> None:
    """Up to ten messages are kept, each cut to 160 characters, followed by a count of the rest."""
    texts = [f"{n}" for n in range(10)]

    assert [p.text for p in make_problems(key(), texts + texts)] == texts
    assert [p.text for p in make_problems(key(), [*texts, "x"])] == [*texts, "and 1 more"]
    assert [p.text for p in make_problems(key(), [*texts, "x", "y", "y"])] == [*texts, "and 2 more"]
    assert make_problems(key(), ["x" * 160, "y" * 161]) == (
        Problem(key(), "x" * 160),
        Problem(key(), "y" * 160 + "..."),
    )


def test_a_problem_is_reported_once() -> None:
    """A problem that affects both families or every port is not repeated."""
    obj = service(
        clusterIPs=["10.96.0.1", "fd00::a"],
        externalIPs=["x", "x"],
        ports=[{"name": "a", "port": 1}, {"name": "b", "port": 2}],
    )

    assert problems(obj) == ["external IP 'x' is not an IP address"]


@pytest.mark.parametrize(
    ("internal", "external", "node_port", "cluster", "local"),
    [
        (False, False, 0, True, False),
        (False, False, 30000, True, False),
        (True, False, 0, False, True),
        # The internal policy doesn't apply to the node port, which can use any endpoint.
        (True, False, 30000, True, True),
        (False, True, 0, True, False),
        (False, True, 30000, True, True),
        (True, True, 0, False, True),
        (True, True, 30000, True, True),
    ],
)
def test_traffic_policies_decide_between_cluster_and_local_endpoints(
    *, internal: bool, external: bool, node_port: int, cluster: bool, local: bool
) -> None:
    """The cluster IP needs either local or cluster-wide endpoints, as the internal policy says.

    A node port needs the local endpoints if the external policy is Local. It always needs the
    cluster-wide endpoints, because traffic from this node is exempt from that policy. The
    ``internal`` and ``external`` parameters are True for a Local policy.
    """
    port = ServicePort(
        service=key(),
        port_name="",
        protocol="tcp",
        cluster_ip="10.96.0.1",
        port=80,
        node_port=node_port,
        internal_local=internal,
        external_local=external,
    )

    assert (port.uses_cluster_endpoints, port.uses_local_endpoints) == (cluster, local)


def test_a_service_port_is_named_after_service_and_port() -> None:
    """The exact format matters because chain names are derived from it."""
    assert only_port(service(ports=[{"port": 80}])).name == "shop/web"
    assert only_port(service()).name == "shop/web:http"


SERVICE_WITH_PUBLIC_IPS = service(
    type="LoadBalancer",
    externalIPs=["198.51.100.1", "8.8.8.8", "2001:db8:e::1"],
    ingress=["203.0.113.1", "9.9.9.9", "2001:db8:ba::1"],
)


@pytest.mark.parametrize(
    ("policy", "external", "balanced"),
    [
        (AddressPolicy(), ("198.51.100.1", "8.8.8.8"), ("203.0.113.1", "9.9.9.9")),
        (AddressPolicy((), ()), (), ()),
        (AddressPolicy(external=()), (), ("203.0.113.1", "9.9.9.9")),
        (
            AddressPolicy(external=("198.51.100.0/24",)),
            ("198.51.100.1",),
            ("203.0.113.1", "9.9.9.9"),
        ),
        (
            AddressPolicy(load_balancer=("203.0.113.1/32", "2001:db8:ba::/48")),
            ("198.51.100.1", "8.8.8.8"),
            ("203.0.113.1",),
        ),
        (AddressPolicy(("::/0",), ("::/0",)), (), ()),
    ],
    ids=["any", "none", "no external IPs", "external ranges", "load balancer ranges", "only IPv6"],
)
def test_addresses_outside_the_allowed_ranges_are_left_out(
    policy: AddressPolicy, external: tuple[str, ...], balanced: tuple[str, ...]
) -> None:
    """By default, any IP is allowed. An empty tuple of CIDRs allows no IPs."""
    (port,) = service_ports(SERVICE_WITH_PUBLIC_IPS, policy)[0][V4]
    assert port.external_ips == external
    assert port.load_balancer_ips == balanced
    assert port.cluster_ip == "10.96.0.1"


def test_addresses_that_are_not_allowed_are_reported() -> None:
    """The Service also lists IPv6 addresses, which aren't reported because it is IPv4-only."""
    policy = AddressPolicy(external=("198.51.100.0/24",), load_balancer=())
    _, problems_found = service_ports(SERVICE_WITH_PUBLIC_IPS, policy)
    assert [problem.text for problem in problems_found] == [
        "external IP 8.8.8.8 is ignored: not in allowedExternalIPs (ONENTH_ALLOWED_EXTERNAL_IPS)",
        (
            "load balancer IP 203.0.113.1 is ignored: not in allowedLoadBalancerIPs"
            " (ONENTH_ALLOWED_LOAD_BALANCER_IPS)"
        ),
        (
            "load balancer IP 9.9.9.9 is ignored: not in allowedLoadBalancerIPs"
            " (ONENTH_ALLOWED_LOAD_BALANCER_IPS)"
        ),
    ]
    assert {problem.event for problem in problems_found} == {"AddressNotAllowed"}


def test_addresses_are_normalized_before_the_policy_is_applied() -> None:
    """Spaces, leading zeros or IPv4-mapped notation can't be used to bypass the allowed CIDRs."""
    claims = service(externalIPs=[" 008.8.8.8", "::ffff:8.8.4.4", "198.51.100.010"])
    (port,) = service_ports(claims, AddressPolicy(external=("198.51.100.0/24",)))[0][V4]
    assert port.external_ips == ("198.51.100.10",)


def test_a_loopback_load_balancer_ip_is_invalid() -> None:
    """Such a Service could intercept the agent's liveness probes on every node."""
    claims = service(type="LoadBalancer", ingress=["127.0.0.1"])

    assert only_port(claims).load_balancer_ips == ()
    assert problems(claims) == ["load balancer IP 127.0.0.1 is a loopback address"]


def test_a_port_number_out_of_range_costs_only_that_port() -> None:
    obj = service(ports=[{"name": "bad", "port": 70000}, {"name": "good", "port": 80}])

    assert only_port(obj).port_name == "good"
    assert problems(obj) == ["port 'bad' has number 70000, which is not between 1 and 65535"]


def test_other_numbers_out_of_range_count_as_unset() -> None:
    obj = service(
        type="LoadBalancer",
        ports=[{"port": 80, "nodePort": 70000}],
        externalTrafficPolicy="Local",
        healthCheckNodePort=-1,
        sessionAffinity="ClientIP",
        sessionAffinityConfig={"clientIP": {"timeoutSeconds": 86401}},
    )
    port = only_port(obj)

    assert (port.node_port, port.health_check_node_port, port.affinity_seconds) == (0, 0, 10800)
    assert len(problems(obj)) == 3
