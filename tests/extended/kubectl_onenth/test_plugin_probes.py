"""Test which paths ``explain --connect`` probes, and how it reports on the matrix."""

import pytest

from agent.diagnostics.probe.model import Fate, Origin, Outcome, Path
from agent.proxy.state.model import FailoverLevel
from tests.support import objects
from tests.support.kubectl_onenth.inspected_node import DROPPED
from tests.support.kubectl_onenth.shop import (
    BALANCER,
    CONNECTING,
    NODE_PORT,
    Shop,
    accepts_only_from_own_node,
    alias,
    answering,
    dns_service,
    policy,
    refusing,
    server,
    service,
)
from tests.support.objects import Object

SILENCE = Fate(Outcome.NO_REPLY, "no reply came", met_policy=True)


def ports(count: int) -> list[Object]:
    return [objects.port(80 + n, name=f"p{n}", target=8080 + n) for n in range(count)]


@pytest.mark.parametrize("count", [1, 2])
def test_a_fault_that_spares_direct_connections_is_reported(shop: Shop, count: int) -> None:
    def firewall(path: Path, _: str) -> Fate | None:
        is_translated = path.destination.has_rules and path.destination.protocol == "tcp"
        return SILENCE if is_translated else None

    shop.firewall = firewall

    verdict = "connections fail on node-1: no reply from pods web-1, web-2"
    assert shop.explain(CONNECTING, *service(ports=ports(count))) == (verdict, 1)


@pytest.mark.parametrize("arguments", [CONNECTING, "svc/web --connect --node=node-1"])
def test_a_rule_that_blocks_one_endpoint_of_ten_is_named(shop: Shop, arguments: str) -> None:
    blocked = "10.64.1.9:8080"
    shop.connect = lambda *path: "no answer" if path == ("node-1", blocked) else "accepted"
    shop.firewall = lambda _, endpoint: DROPPED if endpoint == blocked else None

    verdict = "connections fail on node-1: dropped by filter FORWARD rule 1"
    assert shop.explain(arguments, *service(*map(server, range(1, 11)))) == (verdict, 1)


def clients(shop: Shop, node: str) -> set[str]:
    """Return the clients that a node was asked to send probes as."""
    requests = (request for name, request in shop.requests if name == node)
    return {probe.path.source.label for request in requests for probe in request.batch.probes}


def test_the_sample_pod_is_preferably_not_an_endpoint(shop: Shop) -> None:
    shop.explain("svc/web --connect", *service(**NODE_PORT))

    assert clients(shop, "node-1") == {"10.64.0.77", "the node", "outside"}


def test_the_sample_pod_is_preferably_free_of_egress_policies(shop: Shop) -> None:
    shop.explain("svc/web --connect", *service(), policy({"app": "client"}, egress=[]))

    assert clients(shop, "node-1") == {"10.64.0.1", "the node"}


def test_the_first_line_says_if_no_pod_could_be_tested(shop: Shop) -> None:
    shop.client["spec"]["hostNetwork"] = True
    web, endpoint_slice, *_ = service()

    verdict = "connections pass on all 2 nodes, but no client pod was tested"
    assert shop.explain("svc/web --connect", web, endpoint_slice) == (verdict, 0)


def test_a_named_pod_probes_its_dns_address_and_three_dns_endpoints(shop: Shop) -> None:
    shop.dns = dns_service(*(server(number, "kube-system") for number in range(250, 255)))

    shop.explain(CONNECTING, *service(server(2)))

    first = next(request for name, request in shop.requests if name == "node-1")
    assert [probe.path.label for probe in first.batch.probes] == [
        *("10.96.0.1:80/tcp", "10.96.0.10:53/udp"),
        *("10.64.1.250:53/udp", "10.64.1.251:53/udp", "10.64.1.252:53/udp"),
    ]


def test_wide_output_has_the_matrix(shop: Shop) -> None:
    """web-2 is node-2's sample pod, which isn't aimed at itself."""
    blocked = "10.64.0.77", "10.64.1.2:8080"
    shop.firewall = lambda path, _: DROPPED if (path.source.ip, path.aim) == blocked else None

    shop.explain("svc/web --connect -o wide", *service())

    assert shop.lines[-5:] == [
        "NODE    CLIENT      10.96.0.1:80/tcp  10.64.0.1:8080/tcp  10.64.1.2:8080/tcp",
        "node-1  pod client  pass              pass                fail",
        "node-1  the node    pass              pass                pass",
        "node-2  pod web-2   pass              pass                -",
        "node-2  the node    pass              pass                pass",
    ]


def test_a_node_that_drops_the_client_for_a_local_policy_does_not_pass(shop: Shop) -> None:
    web = service(server(2), **BALANCER, externalTrafficPolicy="Local", healthCheckNodePort=31000)

    verdict = "connections pass on 1 of 2 nodes, but a Local traffic policy drops some on node-1"
    assert shop.explain("svc/web --connect --from=192.0.2.99", *web) == (verdict, 0)


@pytest.mark.parametrize(("pods", "is_mentioned"), [((2,), False), ((1, 2), True)])
def test_failover_is_only_mentioned_if_another_endpoint_responds(
    shop: Shop, pods: tuple[int, ...], *, is_mentioned: bool
) -> None:
    shop.connect = accepts_only_from_own_node

    shop.explain(CONNECTING, *service(*map(server, pods)))

    assert ("failover may be hiding" in shop.output) == is_mentioned


@pytest.mark.parametrize(
    ("affinity", "annotation", "node_level", "is_mentioned"),
    [
        ("ClientIP", "eject", FailoverLevel.EJECT, False),
        ("ClientIP", "full", FailoverLevel.EJECT, True),
        ("ClientIP", "full", FailoverLevel.RETRY, False),
        ("None", "none", FailoverLevel.EJECT, False),
        ("None", "retry", FailoverLevel.NONE, False),
    ],
)
def test_failover_is_only_mentioned_if_the_service_gets_retries(
    shop: Shop, affinity: str, annotation: str, node_level: FailoverLevel, *, is_mentioned: bool
) -> None:
    shop.connect = accepts_only_from_own_node
    shop.report_fields = {"node-1": {"failover": node_level}}
    web = service(sessionAffinity=affinity)
    web[0]["metadata"]["annotations"] = {"onenth.dev/failover": annotation}

    shop.explain(CONNECTING, *web)

    assert ("failover may be hiding" in shop.output) == is_mentioned


@pytest.mark.parametrize("datapath", ["has_cilium", "has_ovs"])
def test_silence_proves_nothing_if_packets_can_bypass_netfilter(shop: Shop, datapath: str) -> None:
    shop.report_fields = {"node-1": {datapath: True}}
    shop.firewall = lambda path, _: SILENCE if path.source.origin is Origin.POD else None

    assert shop.explain("svc/web --connect", *service())[1] == 0


def test_a_refusal_by_a_draining_local_endpoint_is_only_a_note(shop: Shop) -> None:
    old = server(1)
    old["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z"
    web = service(
        old, server(2), **BALANCER, externalTrafficPolicy="Local", healthCheckNodePort=31000
    )
    web[1]["endpoints"][0]["conditions"] = {"ready": False, "serving": True, "terminating": True}
    shop.connect = refusing("10.64.0.1:")

    _, status = shop.explain("svc/web --connect", *web)

    assert ("10.64.0.1:8080 is being removed" in shop.output, status) == (True, 0)


def test_a_policy_is_not_blamed_for_a_host_beyond_the_reach_of_probes(shop: Shop) -> None:
    shop.answer = answering("93.184.216.34")
    shop.firewall = lambda _, endpoint: SILENCE if endpoint.startswith("93.") else None
    allow_all = policy({"app": "client"}, egress=[{}])

    arguments = "svc/db --connect --from=pod/client"
    assert shop.explain(arguments, alias("db.example.org"), allow_all)[1] == 0
