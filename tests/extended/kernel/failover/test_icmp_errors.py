"""Test which ICMP errors from routers cause a failover retry, with real packets.

The failover rules hide routing errors from the client, so that it retransmits its SYN and can get
another endpoint. Errors that indicate a firewall or NetworkPolicy must reach the client. The tests
provoke some errors with Linux routes, and use an nft ``reject`` rule for those that only other
routers and firewalls send.

Each function registered with a ``Scenarios`` object is a test case, and those that share a cluster
run concurrently.
"""

import functools
from collections.abc import Callable

import pytest

from agent.addresses import Family
from agent.diagnostics.testbed.namespaces import Namespace, owned_name
from agent.diagnostics.top.failover import refusing_endpoints
from tests.support.failover.endpoints import Endpoint
from tests.support.failover.failover_cluster import (
    V4,
    V6,
    FailoverCluster,
    Scenarios,
    Service,
    count_packets,
)
from tests.support.netns.running import NFTABLES
from tests.support.netns.small_cluster import disable_icmp_rate_limit

#: Round robin sends half of these connections to each of two endpoints.
COUNT = 4


def link_ip(family: int, link: int, end: int) -> str:
    """Return the IP of one end of a link.

    Link 1 joins the node and the first router, and link 2 joins the two routers. On each link, end
    1 is on the node's side and end 2 on the far side.
    """
    return f"172.30.{link}.{end}" if family == V4 else f"fd00:30:{link}::{end}"


class RoutedCluster(FailoverCluster):
    """A cluster with two routers in series: node -> first router -> second router.

    Each router's default route points back toward the node.
    """

    def _start(self) -> None:
        super()._start()
        self.router = self._add_router(self.node, link=1)
        self._add_router(self.router, link=2)

    def _add_router(self, neighbor: Namespace, link: int) -> Namespace:
        router = Namespace.create(owned_name(f"router-{link}"))
        self.callback(router.close)
        disable_icmp_rate_limit(router)
        router.write_sysctl("net/ipv4/ip_forward", 1)
        router.write_sysctl("net/ipv6/conf/all/forwarding", 1)
        router.write_sysctl("net/ipv6/conf/default/accept_dad", 0)
        for scope in ("all", "default"):
            router.write_sysctl(f"net/ipv4/conf/{scope}/rp_filter", 0)

        device = f"link{link}"
        neighbor.run(f"ip link add {device} type veth peer {device} netns {router.name}".split())
        for end, namespace in enumerate((neighbor, router), start=1):
            namespace.run(["ip", "link", "set", device, "up"])
            for cidr in (f"{link_ip(V4, link, end)}/24", f"{link_ip(V6, link, end)}/64"):
                namespace.run(["ip", "address", "add", cidr, "dev", device])
        for family in (V4, V6):
            router.run(["ip", "route", "add", "default", "via", link_ip(family, link, 1)])
        return router

    def divert(self, endpoint: Endpoint, family: int, fault: str | int) -> None:
        """Route an endpoint's traffic to the first router, and make it fail from there.

        ``fault`` is ``loop`` (a routing loop between the routers), ``bounce`` (a loop between the
        router and the node), an ip-route(8) type such as ``throw``, or an ICMP "destination
        unreachable" code to reject the traffic with.
        """
        ip = endpoint.ip
        if isinstance(fault, int):
            table, icmp = ("ip", "icmp") if family == V4 else ("ip6", "icmpv6")
            rule = f"{table} daddr {ip} reject with {icmp} type {fault}"
            chain = f"chain c {{ type filter hook prerouting priority 0; {rule}; }}"
            self.router.run(["nft", f"table {table} errors {{ {chain}; }}"])
        elif fault == "loop":
            self.router.run(["ip", "route", "add", ip, "via", link_ip(family, 2, 2)])
        elif fault != "bounce":
            self.router.run(["ip", "route", "add", fault, ip])
        self.node.run(["ip", "route", "add", ip, "via", link_ip(family, 1, 2)])


scenarios = Scenarios(
    {name: functools.partial(RoutedCluster, name, "eject") for name in (NFTABLES, "nft")}
)


def working_service(cluster: RoutedCluster, family: int) -> tuple[Service, list[Endpoint]]:
    """Create a round-robin Service with two endpoints, and connect to it once.

    The failover rules only hide ICMP errors for a Service address that has recently accepted a
    connection.
    """
    endpoints = cluster.endpoints(2, family)
    service = cluster.service(endpoints, algorithm="round-robin")
    cluster.outcomes(service, 1)
    return service, endpoints


def count_errors(cluster: RoutedCluster, service: Service) -> Callable[[], int]:
    """Count the ICMP errors that the client pod gets when it connects to the Service.

    Returns a function that reads the count so far. Checking the sockets instead would be
    unreliable, as they misreport errors that arrive during connect(2).
    """
    ip, icmp = ("ip", "icmp") if service.family == V4 else ("ip6", "ipv6-icmp")
    match = f"meta l4proto {icmp} ct original {ip} daddr {service.address()[0]}"
    return count_packets(cluster.clients["pod"], "input", match)


def is_blamed(cluster: RoutedCluster, service: Service) -> bool:
    """Return whether the failover rules have recorded any of the Service's endpoints as failing."""
    refusals = cluster.node.call(refusing_endpoints, list(Family)[service.family], 60)
    return service.address() in {key[:2] for key in refusals}


@scenarios.add(
    *({"family": V4, "fault": fault} for fault in ("loop", "bounce", "throw", 6, 7, 8, 11, 12)),
    *({"family": V6, "fault": fault} for fault in ("loop", "bounce", "throw", 6)),
    everywhere=True,
)
def routing_error_is_hidden_and_retried(
    cluster: RoutedCluster, family: int, fault: str | int
) -> None:
    service, (gone, healthy) = working_service(cluster, family)
    cluster.divert(gone, family, fault)
    errors = count_errors(cluster, service)
    assert cluster.outcomes(service, COUNT) == {healthy.ip: COUNT}
    assert errors() == 0


@scenarios.add(
    *({"family": V4, "fault": code} for code in (2, 3, 9, 10, 13)),
    *({"family": V6, "fault": code} for code in (1, 4, 5)),
    everywhere=True,
)
def policy_rejection_reaches_the_client(cluster: RoutedCluster, family: int, fault: int) -> None:
    service, (denied, _) = working_service(cluster, family)
    cluster.divert(denied, family, fault)
    errors = count_errors(cluster, service)
    cluster.outcomes(service, COUNT)
    assert errors() >= COUNT // 2
    assert not is_blamed(cluster, service)


@scenarios.add({"family": V4}, {"family": V6}, everywhere=True)
def traceroute_gets_its_reply_and_blames_no_endpoint(cluster: RoutedCluster, family: int) -> None:
    service, _ = working_service(cluster, family)
    errors = count_errors(cluster, service)
    cluster.outcomes(service, 1, ttl=1)
    assert errors() > 0
    assert not is_blamed(cluster, service)


@pytest.fixture(scope="module")
def check(request: pytest.FixtureRequest) -> Callable[[str, str], None]:
    return scenarios.results(request)


@pytest.mark.parametrize(
    ("backend", "scenario"),
    scenarios.cases,
)
def test_icmp_errors(check: Callable[[str, str], None], backend: str, scenario: str) -> None:
    check(backend, scenario)
