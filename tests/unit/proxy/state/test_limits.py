"""Tests for the size limits that keep one huge Service from affecting the others.

Most limits in ``agent.proxy.state.limits`` apply to a count multiplied by the number of ports. For
example, the endpoint limit of 10,000 allows a Service with two ports to have 5,000 endpoints. The
part of a Service within the limits is served, and the excess is reported as a problem.
"""

import contextlib
import ipaddress
from collections.abc import Iterator
from typing import Any
from unittest import mock

import pytest

from agent.addresses import Family
from agent.proxy.iptables.rules.ruleset import RuleSet
from agent.proxy.state import limits
from agent.proxy.state.limits import MAX_PORTS, MAX_SERVICE_ENDPOINTS, MAX_STICKY_ENDPOINTS
from agent.proxy.state.model import NodeConfig
from agent.proxy.state.store import Store
from tests.support.decoded import NODE, endpoint_slice, key, service
from tests.support.fakes.dumps import desired_tables

FIRST_POD_IP = int(ipaddress.IPv4Address("10.128.0.0"))
TOO_MANY_ENDPOINTS = (
    "the Service exceeds the limit of 10000 endpoints times ports; each node uses some"
)


def ports(count: int) -> list[dict[str, Any]]:
    return [{"name": f"p{number}", "port": number + 1} for number in range(count)]


def endpoints(first: int, count: int, **fields: Any) -> list[dict[str, Any]]:
    """Build ``count`` endpoints with consecutive IPs, starting at 10.128.0.0 plus ``first``."""
    numbers = range(first, first + count)
    return [
        {"addresses": [str(ipaddress.IPv4Address(FIRST_POD_IP + n))], **fields} for n in numbers
    ]


def store_with_big_service(
    port_count: int = 1, count: int = 0, node: str = NODE, **fields: Any
) -> Store:
    """Build a ``Store`` (the agent's Service cache) with ``big`` and an ordinary Service, ``web``.

    The Service ``big`` has ``port_count`` ports and ``count`` endpoints, each with ``fields`` set.
    Its slices hold up to 1,000 endpoints each, and are named ``big-0``, ``big-1000`` and so on.
    """
    state = Store(node)
    state.put_service(service("big", "10.96.0.2", ports=ports(port_count)))
    for start in range(0, count, 1000):
        entries = endpoints(start, min(1000, count - start), **fields)
        name = f"big-{start}"
        state.put_slice(endpoint_slice(*entries, service="big", name=name, ports=ports(port_count)))
    state.put_service(service())
    state.put_slice(endpoint_slice("10.0.0.1"))
    return state


@contextlib.contextmanager
def endpoint_limit(limit: int) -> Iterator[None]:
    """Temporarily override the per-Service limit on endpoints times ports."""
    with mock.patch.object(limits, "MAX_SERVICE_ENDPOINTS", limit):
        yield


def used_ips(state: Store) -> dict[tuple[str, str], list[str]]:
    """Map each (port name, protocol) of the Service ``big`` to the endpoint IPs that it keeps."""
    record = state.get(key("big"))
    assert record is not None
    return {
        port: [entry.ip for entry in ends] for port, ends in record.endpoints(Family.V4).items()
    }


def test_all_endpoints_up_to_the_limit_are_used() -> None:
    state = store_with_big_service(1, MAX_SERVICE_ENDPOINTS)

    assert len(used_ips(state)["p0", "tcp"]) == MAX_SERVICE_ENDPOINTS
    assert state.put_slice(endpoint_slice(service="big", name="none")).all_problems() == []
    assert state.oversized == {}


def test_endpoints_beyond_the_limit_are_reported_and_unused() -> None:
    state = store_with_big_service(1, MAX_SERVICE_ENDPOINTS)
    extra = endpoint_slice(*endpoints(20_000, 1), service="big", name="more", ports=ports(1))
    state.put_slice(extra)

    assert state.oversized == {key("big"): (frozenset({Family.V4}), TOO_MANY_ENDPOINTS)}
    assert len(used_ips(state)["p0", "tcp"]) == MAX_SERVICE_ENDPOINTS


def test_all_sticky_endpoints_up_to_their_limit_are_used() -> None:
    state = store_with_big_service(1, MAX_STICKY_ENDPOINTS)
    state.put_service(service("big", "10.96.0.2", ports=ports(1), sessionAffinity="ClientIP"))

    assert len(used_ips(state)["p0", "tcp"]) == MAX_STICKY_ENDPOINTS
    assert state.oversized == {}


def test_the_lower_limit_applies_only_while_a_service_has_session_affinity() -> None:
    state = store_with_big_service(1, MAX_STICKY_ENDPOINTS + 1)
    state.put_service(service("big", "10.96.0.2", ports=ports(1), sessionAffinity="ClientIP"))

    assert len(used_ips(state)["p0", "tcp"]) == MAX_STICKY_ENDPOINTS
    assert "5000 endpoints times ports with session affinity" in state.oversized[key("big")][1]

    state.put_service(service("big", "10.96.0.2", ports=ports(1)))

    assert len(used_ips(state)["p0", "tcp"]) == MAX_STICKY_ENDPOINTS + 1
    assert state.oversized == {}


def test_a_slice_that_grows_beyond_the_limit_is_partially_used() -> None:
    with endpoint_limit(100):
        state = store_with_big_service(1, 100)
        assert len(used_ips(state)["p0", "tcp"]) == 100
        more = endpoint_slice(*endpoints(0, 101), service="big", name="big-0", ports=ports(1))
        state.put_slice(more)
        assert len(used_ips(state)["p0", "tcp"]) == 100


def test_the_endpoint_limit_is_split_between_ip_families() -> None:
    """With a limit of two, a dual-stack Service may have one endpoint per IP family.

    This Service has two IPv6 endpoints (one too many) and one IPv4 endpoint.
    """
    dual = service("big", ports=ports(1), ipFamilies=["IPv4", "IPv6"],
                   clusterIPs=["10.96.0.2", "fd00::a"])  # fmt: skip
    six = ["fd00::1", "fd00::2"]
    with endpoint_limit(2):
        state = Store(NODE)
        state.put_service(dual)
        state.put_slice(endpoint_slice(*six, service="big", name="6", family="IPv6"))
        state.put_slice(endpoint_slice("10.0.0.1", service="big", name="4"))

    families, _ = state.oversized[key("big")]
    assert families == {Family.V6}


def test_each_port_uses_the_same_subset_of_endpoints() -> None:
    """A Service with 20 ports and 1,000 endpoints keeps 10,000 / 20 = 500 endpoints per port.

    Ports that appear in a slice but not in the Service get no share of the limit.
    """
    state = store_with_big_service(20, 1000)
    state.put_slice(
        endpoint_slice(*endpoints(0, 1000), service="big", name="odd", ports=[
            {"name": f"x{number}", "port": number + 1} for number in range(3000)
        ])
    )  # fmt: skip
    ends = used_ips(state)

    assert ends.keys() == {(f"p{number}", "tcp") for number in range(20)}
    assert {len(ips) for ips in ends.values()} == {500}
    assert len({tuple(ips) for ips in ends.values()}) == 1


def test_local_then_ready_endpoints_are_preferred_at_the_limit() -> None:
    """A Local traffic policy would break if remote endpoints crowded out the local ones."""
    state = store_with_big_service(1, 15_000)
    here = endpoints(50_000, 50, nodeName=NODE)
    idle = endpoints(60_000, 500, conditions={"ready": False})
    for name, entries in (("here", here), ("idle", idle)):
        state.put_slice(endpoint_slice(*entries, service="big", name=name, ports=ports(1)))
    ips = set(used_ips(state)["p0", "tcp"])

    assert {entry["addresses"][0] for entry in here} <= ips
    assert not {entry["addresses"][0] for entry in idle} & ips


def test_unready_local_endpoints_do_not_displace_a_ready_remote_one() -> None:
    state = store_with_big_service(1, 3, nodeName=NODE, conditions={"ready": False})
    remote = endpoint_slice("10.200.0.1", service="big", name="remote", ports=ports(1))

    with endpoint_limit(3):
        state.put_slice(remote)
        assert "10.200.0.1" in used_ips(state)["p0", "tcp"]


def test_ports_beyond_the_limit_are_reported_and_unused() -> None:
    """The first 5,000 entries of ``spec.ports`` are kept."""
    state = Store(NODE)
    change = state.put_service(service("big", "10.96.0.2", ports=ports(10_000)))
    record = state.get(key("big"))
    assert record is not None

    assert [p.text for p in change.all_problems()] == ["it has 10000 ports, of which 5000 are used"]
    numbers = [port.port for port in record.service_ports(Family.V4)]
    assert numbers == list(range(1, MAX_PORTS + 1))


def test_address_and_source_range_limits_are_divided_among_ports() -> None:
    """A Service with 1,000 ports keeps 10 external IPs, 10 load balancer IPs and 50 ranges.

    These are the limits (10,000, 10,000 and 50,000) divided by the number of ports. Dropping the
    excess source ranges is safe, because doing so can only block more clients.
    """
    many = [f"198.51.{n // 250}.{n % 250}" for n in range(1000)]
    balanced = [f"203.0.{n // 250}.{n % 250}" for n in range(1000)]
    obj = service(
        "big", "10.96.0.2", ports=ports(1000), type="LoadBalancer", ingress=balanced,
        externalIPs=many, loadBalancerSourceRanges=[f"{ip}/32" for ip in many],
    )  # fmt: skip
    state = Store(NODE)
    change = state.put_service(obj)
    record = state.get(key("big"))
    assert record is not None
    port = record.service_ports(Family.V4)[0]

    assert port.external_ips == tuple(many[:10])
    assert port.load_balancer_ips == tuple(balanced[:10])
    assert port.source_ranges == tuple(f"{ip}/32" for ip in many[:50])
    assert [problem.text for problem in change.all_problems() if problem.exceeds_limit] == [
        f"it has 1000 {what}, of which {limit} are used"
        for what, limit in (("external IPs", 10), ("load balancer IPs", 10), ("source ranges", 50))
    ]


def test_source_ranges_are_limited_even_with_one_port() -> None:
    ranges = [f"{ipaddress.IPv4Address(n)}/32" for n in range(limits.MAX_FAMILY_SOURCE_RANGES + 1)]
    state = Store(NODE)
    state.put_service(service("big", ingress=["203.0.113.1"], loadBalancerSourceRanges=ranges))

    assert next(iter(state)).service_ports(Family.V4)[0].source_ranges == tuple(ranges[:-1])


def put_restricted(state: Store, name: str, port_count: int, ip_count: int) -> set[tuple[str, int]]:
    """Store a Service with source ranges, and return the IPs and ports that it closes."""
    spec = {
        "ports": ports(port_count),
        "ingress": [f"203.0.113.{n + 1}" for n in range(ip_count)],
        "loadBalancerSourceRanges": ["198.51.100.0/24"],
    }
    state.put_service(service(name, f"10.96.0.{len(state) + 1}", **spec))
    record = state.get(key(name))
    assert record is not None
    closed = [port for port, _ in record.ports_with_endpoints(Family.V4) if port.is_closed]
    return {(ip, port.port) for port in closed for ip in port.load_balancer_ips}


def test_a_restricted_port_over_the_limit_is_closed() -> None:
    assert put_restricted(Store(NODE), "big", MAX_PORTS + 1, 1) == {("203.0.113.1", MAX_PORTS + 1)}


def test_a_restricted_ip_over_the_limit_is_closed() -> None:
    closed = put_restricted(Store(NODE), "big", 100, 101)

    assert closed == {("203.0.113.101", number) for number in range(1, 101)}


def test_the_closed_addresses_are_limited_too() -> None:
    assert len(put_restricted(Store(NODE), "big", 300, 200)) == limits.MAX_ADDRESSES


def test_a_service_cannot_close_the_address_of_another() -> None:
    state = Store(NODE)
    state.put_service(service("victim", "203.0.113.101", ports=ports(100)))

    assert put_restricted(state, "big", 100, 101) == set()


@pytest.mark.parametrize(("port_count", "count"), [(1, 30_000), (10_000, 1), (1000, 2000)])
def test_a_huge_service_has_a_bounded_number_of_rules(port_count: int, count: int) -> None:
    """The huge Service must not displace an ordinary Service's chains or KUBE-SERVICES rules."""
    small, large = Store(NODE), store_with_big_service(port_count, count)
    small.put_service(service())
    small.put_slice(endpoint_slice("10.0.0.1"))
    tables = []
    for state in (small, large):
        rules = RuleSet(NodeConfig(Family.V4, NODE))
        rules.comments = False  # shorten the rules, as the agent does in large clusters
        rules.update(state.changed_since(0), state)
        tables.append(desired_tables(rules)["nat"])
    alone, with_big = tables

    # Allow three rules per endpoint (two in its KUBE-SEP chain, plus the jump to it), two per
    # port, and 20 for the base rules and the ordinary Service.
    assert sum(map(len, with_big.values())) < 3 * MAX_SERVICE_ENDPOINTS + 2 * MAX_PORTS + 20
    web = {chain for chain in alone if chain.startswith(("KUBE-SVC-", "KUBE-SEP-"))}
    assert len(web) == 2
    assert web <= with_big.keys()
    web_rules = [rule for rule in with_big["KUBE-SERVICES"] if "shop/web:" in rule]
    assert web_rules == [rule for rule in alone["KUBE-SERVICES"] if "shop/web:" in rule]


def test_ports_of_unequal_size_keep_all_endpoints_within_the_limit() -> None:
    """The limit isn't split evenly among the ports as long as their total fits.

    With a limit of six, one port may have five endpoints if the other port has only one.
    """
    with endpoint_limit(6):
        state = store_with_big_service(2)
        for name, port, count in (("a", 0, 5), ("b", 1, 1)):
            entries = endpoints(0, count)
            state.put_slice(
                endpoint_slice(*entries, service="big", name=name, ports=[ports(2)[port]])
            )

        assert [len(ips) for ips in used_ips(state).values()] == [5, 1]


def test_many_addresses_do_not_lower_the_endpoint_limit() -> None:
    state = store_with_big_service(1, MAX_SERVICE_ENDPOINTS)
    ips = [f"192.0.2.{n}" for n in range(4)]
    state.put_service(service("big", "10.96.0.2", ports=ports(1), externalIPs=ips))

    assert len(used_ips(state)["p0", "tcp"]) == MAX_SERVICE_ENDPOINTS


def test_a_slice_with_local_endpoints_is_read_however_many_slices_there_are() -> None:
    """The agent stops reading a Service's slices after 50,000 endpoints.

    A slice with local endpoints must be read before that point, even if its name sorts last.
    """
    state = store_with_big_service(1, 51_000)
    here = endpoint_slice(
        *endpoints(90_000, 1, nodeName=NODE), service="big", name="z", ports=ports(1)
    )
    state.put_slice(here)

    assert str(ipaddress.IPv4Address(FIRST_POD_IP + 90_000)) in used_ips(state)["p0", "tcp"]


def test_past_the_limit_the_nodes_together_use_every_endpoint() -> None:
    with endpoint_limit(100):
        stores = [store_with_big_service(1, 150, node=f"node-{number}") for number in range(10)]
        kept = [used_ips(state)["p0", "tcp"] for state in stores]

    assert {len(ips) for ips in kept} == {100}
    assert len(set().union(*kept)) == 150


def test_past_the_limit_a_new_endpoint_displaces_at_most_one_other() -> None:
    with endpoint_limit(100):
        before, after = (used_ips(store_with_big_service(1, n))["p0", "tcp"] for n in (150, 151))

    assert len(set(before) - set(after)) <= 1


def test_nodes_read_different_slices_if_there_are_too_many() -> None:
    with mock.patch("agent.proxy.state.endpoint_slices.MAX_CANDIDATES", 2000):
        stores = [store_with_big_service(1, 3000, node=f"node-{number}") for number in range(10)]
        kept = [used_ips(state)["p0", "tcp"] for state in stores]

    assert {len(ips) for ips in kept} == {2000}
    assert len(set().union(*kept)) == 3000


def test_every_port_keeps_an_endpoint_however_many_slices_come_first() -> None:
    state = store_with_big_service(5)
    for port in ports(5):
        entries = endpoints(0, 10, conditions={"ready": False}) + endpoints(10, 1)
        state.put_slice(endpoint_slice(*entries, service="big", name=port["name"], ports=[port]))

    with endpoint_limit(3), mock.patch("agent.proxy.state.endpoint_slices.MAX_CANDIDATES", 20):
        assert list(used_ips(state).values()) == [["10.128.0.10"]] * 5
