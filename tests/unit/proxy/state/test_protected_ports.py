"""Tests that Services leave the kubelet's, the agent's and the API server's ports alone."""

import itertools
from collections.abc import Sequence
from typing import Any

import pytest

from agent.addresses import Family
from agent.proxy.cluster.objects import EndpointSlice, Key
from agent.proxy.state.model import ServicePort
from agent.proxy.state.services import HOST_PORT_COVERED, AddressPolicy
from agent.proxy.state.store import Store
from tests.support.decoded import NODE, endpoint_slice, service

NODE_IP, SERVER_IP, VIP = "192.0.2.10", "192.0.2.20", "192.0.2.50"
API = [{"name": "api", "port": 6443}]
FIELDS = pytest.mark.parametrize("field", ["externalIPs", "ingress"])


def new_store(api_ip: str = VIP) -> Store:
    policy = AddressPolicy(
        host_ports=frozenset({22, 10250}), api_server=frozenset({(api_ip, 6443)})
    )
    return Store(NODE, policy)


def ports_of(store: Store, namespace: str, name: str) -> Sequence[ServicePort]:
    record = store.get(Key(namespace, name))
    assert record is not None
    return record.service_ports(Family.V4)


def served(store: Store, namespace: str = "shop", name: str = "web") -> set[tuple[str, int]]:
    return {
        (ip, port.port) for port in ports_of(store, namespace, name) for ip in port.addresses[1:]
    }


def listing(field: str, *ips: str) -> dict[str, Any]:
    return {field: list(ips)}


def api_slice(*ips: str, name: str = "kubernetes", namespace: str = "default") -> EndpointSlice:
    return endpoint_slice(*ips, service=name, name=name, namespace=namespace, ports=API)


@FIELDS
@pytest.mark.parametrize("is_service_first", [False, True])
def test_a_port_that_is_learned_later_is_left_alone_too(
    field: str, *, is_service_first: bool
) -> None:
    store = new_store()
    store.set_host_ips([NODE_IP])
    web = service(ports=[{"port": 10260}], **listing(field, NODE_IP, VIP))
    steps = [lambda: store.set_kubelet_port(10260), lambda: store.put_service(web)]

    _, change = (step() for step in (steps[::-1] if is_service_first else steps))

    assert served(store) == {(VIP, 10260)}
    assert {problem.event for problem in change.all_problems()} == {HOST_PORT_COVERED}


@FIELDS
def test_a_service_gets_back_the_port_that_the_kubelet_has_left(field: str) -> None:
    store = new_store()
    store.set_host_ips([NODE_IP])
    store.set_kubelet_port(10260)
    store.put_service(service(ports=[{"port": 10260}], **listing(field, NODE_IP)))

    change = store.set_kubelet_port(10250)

    assert served(store) == {(NODE_IP, 10260)}
    assert change.problems == {Key("shop", "web"): ()}


@FIELDS
def test_the_kubelets_port_is_left_alone_while_the_node_has_the_ip(field: str) -> None:
    store = new_store()
    ports = [{"name": f"p{number}", "port": number} for number in (22, 80, 10250)]
    store.put_service(service(ports=ports, **listing(field, NODE_IP, VIP)))
    everything = set(itertools.product([NODE_IP, VIP], [22, 80, 10250]))

    change = store.set_host_ips([NODE_IP])
    assert served(store) == everything - {(NODE_IP, 10250)}
    assert change.families == {Family.V4}
    assert {problem.event for problem in change.all_problems()} == {HOST_PORT_COVERED}

    assert store.set_host_ips([]).all_problems() == []
    assert served(store) == everything


@FIELDS
def test_a_tenant_loses_only_the_api_servers_ip_and_tcp_port(field: str) -> None:
    store = new_store()
    ports = [*API, {"name": "web", "port": 443}, {"name": "udp", "port": 6443, "protocol": "UDP"}]
    change = store.put_service(service(ports=ports, **listing(field, VIP, "192.0.2.51")))
    api, *others = ports_of(store, "shop", "web")

    assert api.addresses[1:] == ("192.0.2.51",)
    assert [port.addresses[1:] for port in others] == [(VIP, "192.0.2.51")] * 2
    assert "intercept connections to the API server" in change.all_problems()[0].text


@pytest.mark.parametrize(
    ("namespace", "field"),
    [("kube-system", "externalIPs"), ("kube-system", "ingress"), ("default", "ingress")],
)
def test_the_clusters_own_service_keeps_the_address_against_an_older_tenant(
    namespace: str, field: str
) -> None:
    store = new_store()
    store.put_service(service(ports=API, ingress=[VIP], created="2020"))
    store.put_service(
        service("vip", "10.96.0.2", namespace=namespace, ports=API, **listing(field, VIP))
    )

    assert served(store, namespace, "vip") == {(VIP, 6443)}


@FIELDS
@pytest.mark.parametrize("order", list(itertools.permutations(range(3))))
def test_a_service_in_any_namespace_keeps_the_address_if_it_leads_to_an_api_server(
    field: str, order: tuple[int, ...]
) -> None:
    store = new_store()
    steps = [
        lambda: store.put_service(service(ports=API, **listing(field, VIP))),
        lambda: store.put_slice(api_slice(SERVER_IP, name="web", namespace="shop")),
        lambda: store.put_slice(api_slice(SERVER_IP)),
    ]
    *_, last = (steps[index]() for index in order)

    assert served(store) == {(VIP, 6443)}
    assert last.families == {Family.V4}
    assert store.set_host_ips([]).all_problems() == []


def test_that_service_keeps_the_address_while_the_api_server_restarts() -> None:
    store = new_store()
    store.put_service(service(ports=API, ingress=[VIP]))
    store.put_slice(api_slice(SERVER_IP, name="web", namespace="shop"))
    store.put_slice(api_slice(SERVER_IP))
    store.put_slice(api_slice())

    assert served(store) == {(VIP, 6443)}


def test_that_service_loses_the_address_once_it_leads_elsewhere() -> None:
    store = new_store()
    store.put_slice(api_slice(SERVER_IP))
    store.put_slice(api_slice(SERVER_IP, name="web", namespace="shop"))
    store.put_service(service(ports=API, ingress=[VIP]))
    store.put_slice(api_slice("10.0.0.1", name="web", namespace="shop"))

    assert served(store) == set()
    assert len(store.set_host_ips([]).all_problems()) == 1


@pytest.mark.parametrize(("api_ip", "ingress"), [(SERVER_IP, [SERVER_IP]), (VIP, [VIP, NODE_IP])])
def test_a_load_balancer_with_node_addresses_is_guarded_even_in_default(
    api_ip: str, ingress: Sequence[object]
) -> None:
    """k3s gives every load balancer the IPs of the nodes, including those with an API server."""
    store = new_store(api_ip)
    store.put_service(service(namespace="default", ports=API, ingress=ingress))
    store.put_slice(api_slice(SERVER_IP))
    store.set_host_ips([NODE_IP])

    assert (api_ip, 6443) not in served(store, "default")


def node_port_served(store: Store, number: int, protocol: str = "TCP") -> bool:
    ports = [{"name": "api", "port": 80, "protocol": protocol, "nodePort": number}]
    store.put_service(service(type="NodePort", ports=ports))
    return ports_of(store, "shop", "web")[0].node_port == number


@pytest.mark.parametrize(
    ("number", "protocol", "expected"),
    [(10250, "TCP", False), (6443, "TCP", False), (10250, "UDP", True), (22, "TCP", True)],
)
def test_a_node_port_is_served_unless_the_cluster_needs_it(number, protocol, expected):
    assert node_port_served(new_store(), number, protocol) is expected


@pytest.mark.parametrize("number", [443, 30443])
@pytest.mark.parametrize(("server_ip", "expected"), [(SERVER_IP, True), (NODE_IP, False)])
def test_a_common_port_is_only_kept_where_an_api_server_listens(number, server_ip, expected):
    store = Store(NODE, AddressPolicy(api_server=frozenset({(VIP, number)})))
    store.set_host_ips([NODE_IP])
    ports = [{"name": "https", "port": number}]
    store.put_slice(
        endpoint_slice(server_ip, service="kubernetes", namespace="default", ports=ports)
    )

    assert node_port_served(store, number) is expected


def test_a_node_port_gives_way_to_api_servers_that_are_learned_later():
    store = Store(NODE, AddressPolicy(api_server=frozenset({(VIP, 443)})))
    assert node_port_served(store, 6443)

    store.put_slice(api_slice(SERVER_IP))

    assert ports_of(store, "shop", "web")[0].node_port == 0


@pytest.mark.parametrize(("number", "expected"), [(6443, True), (10250, False)])
def test_a_service_in_front_of_the_api_server_may_only_have_that_node_port(number, expected):
    store = new_store()
    store.put_slice(api_slice(SERVER_IP))
    store.put_slice(api_slice(SERVER_IP, name="web", namespace="shop"))

    assert node_port_served(store, number) is expected


def test_a_health_check_node_port_leaves_the_kubelets_port_alone():
    store = new_store()
    web = service(type="LoadBalancer", externalTrafficPolicy="Local", healthCheckNodePort=10250)

    (problem,) = store.put_service(web).all_problems()

    assert problem.refusal.subject == "health check node port 10250"
    assert ports_of(store, "shop", "web")[0].health_check_node_port == 0


def test_a_server_that_listens_on_any_free_port_protects_none() -> None:
    """``metricsBindAddress: 127.0.0.1:0`` gives port 0, which also stands for no node port."""
    store = Store(NODE, AddressPolicy(host_ports=frozenset({0})))

    change = store.put_service(service())

    assert (change.families, change.all_problems()) == ({Family.V4}, [])
