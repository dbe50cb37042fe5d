"""Tests for conflicts between Services that claim the same IP, port and protocol.

Cluster IPs take precedence, then other addresses that the cluster assigns (load balancer IPs and
node ports), then external IPs. Ties go to the oldest Service, then to the first by name. The loser
keeps its other addresses, and the conflict is reported as one of its problems.
"""

from typing import Any

import pytest

from agent.addresses import Family
from agent.proxy.state.services import AddressPolicy
from agent.proxy.state.store import Store
from tests.support.decoded import NODE, key, service

V4 = Family.V4
OLD, NEW = "2026-01-01T00:00:00Z", "2026-01-02T00:00:00Z"
DNS: dict[str, Any] = {"ports": [{"port": 53, "protocol": "UDP"}]}
NODE_IP = "192.0.2.10"


def served(store: Store, name: str) -> set[str]:
    """Return the IPv4 addresses and node ports (as ``node:PORT``) at which a Service is served."""
    record = store.get(key(name))
    assert record is not None
    ports = record.service_ports(V4)
    return {ip for port in ports for ip in port.addresses} | {
        f"node:{port.node_port}" for port in ports if port.node_port
    }


def test_an_external_ip_cannot_take_over_a_cluster_ip() -> None:
    """Otherwise, a Service older than kube-dns could hijack the cluster's DNS traffic."""
    store = Store(NODE)
    store.put_service(service("a", "10.96.0.2", externalIPs=["10.96.0.10"], created=OLD, **DNS))
    alone = served(store, "a")
    change = store.put_service(service("dns", "10.96.0.10", created=NEW, **DNS))

    assert alone == {"10.96.0.2", "10.96.0.10"}
    assert served(store, "a") == {"10.96.0.2"}
    assert served(store, "dns") == {"10.96.0.10"}
    assert [
        (problem.key.name, problem.text, problem.event) for problem in change.all_problems()
    ] == [("a", "10.96.0.10 port 53/udp belongs to Service shop/dns", "AddressConflict")]


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize(
    ("created", "winner"),
    [((OLD, NEW), "a"), ((NEW, OLD), "b"), ((OLD, OLD), "a"), ((None, OLD), "b")],
)
def test_conflicts_are_resolved_by_age_then_by_name(
    created: tuple[str | None, str], winner: str, order: int
) -> None:
    """Arrival order doesn't matter. A Service with no creation timestamp is treated as newest."""
    services = [
        service("a", "10.96.0.1", externalIPs=["192.0.2.1"], created=created[0]),
        service("b", "10.96.0.2", externalIPs=["192.0.2.1"], created=created[1]),
    ]
    store = Store(NODE)
    for obj in services[::order]:
        store.put_service(obj)

    assert [name for name in "ab" if "192.0.2.1" in served(store, name)] == [winner]


@pytest.mark.parametrize(
    ("first", "second", "conflict"),
    [
        ({"port": 80}, {"port": 80}, True),
        ({"port": 80}, {"port": 81}, False),
        ({"port": 53}, {"port": 53, "protocol": "UDP"}, False),
    ],
)
def test_services_conflict_only_on_the_same_port_and_protocol(
    first: dict[str, Any], second: dict[str, Any], *, conflict: bool
) -> None:
    store = Store(NODE)
    store.put_service(service("a", "10.96.0.1", externalIPs=["192.0.2.1"], ports=[first]))
    store.put_service(service("b", "10.96.0.2", externalIPs=["192.0.2.1"], ports=[second]))

    assert "192.0.2.1" in served(store, "a")
    assert ("192.0.2.1" not in served(store, "b")) is conflict


def test_the_loser_gets_the_address_as_soon_as_it_is_free() -> None:
    """Deleting the winner marks the runner-up as changed, so the next sync rewrites its rules."""
    store = Store(NODE)
    store.put_service(service("a", "10.96.0.1", externalIPs=["192.0.2.1"]))
    store.put_service(service("b", "10.96.0.2", externalIPs=["192.0.2.1"]))
    store.put_service(service("c", "10.96.0.3", externalIPs=["192.0.2.1"]))
    mark = store.generation
    change = store.delete_service(key("a"))

    assert {record.key.name for record in store.changed_since(mark)} == {"a", "b"}
    assert change.problems[key("b")] == ()
    assert [problem.text for problem in change.problems[key("c")]] == [
        "192.0.2.1 port 80/tcp belongs to Service shop/b"
    ]
    assert "192.0.2.1" in served(store, "b")
    assert "192.0.2.1" not in served(store, "c")


def test_the_older_service_wins_a_duplicate_cluster_ip() -> None:
    store = Store(NODE)
    store.put_service(service("a", created=NEW, externalIPs=["192.0.2.1"]))
    store.put_service(service("b", created=OLD))

    assert served(store, "a") == {"192.0.2.1"}
    assert served(store, "b") == {"10.96.0.1"}


@pytest.mark.parametrize("created", [(OLD, NEW), (NEW, OLD)])
def test_a_node_port_wins_over_an_external_ip_that_is_a_node_ip(created: tuple[str, str]) -> None:
    """The node port wins regardless of which Service is older.

    There is no conflict until the store learns that the external IP belongs to this node.
    """
    store = Store(NODE)
    node_port = [{"port": 80, "nodePort": 30080}]
    store.put_service(service("a", "10.96.0.1", ports=node_port, created=created[0]))
    external = [{"port": 30080}]
    ips = [NODE_IP, "192.0.2.99"]
    store.put_service(
        service("b", "10.96.0.2", ports=external, externalIPs=ips, created=created[1])
    )
    elsewhere = served(store, "b")
    store.set_node_ips(V4, [NODE_IP])
    here = served(store, "b")
    store.delete_service(key("a"))

    assert elsewhere == served(store, "b") == {"10.96.0.2", NODE_IP, "192.0.2.99"}
    assert NODE_IP not in here
    assert "192.0.2.99" in here


def test_a_node_port_loses_only_the_conflicting_node_ip() -> None:
    """A node port conflicts with a load balancer that uses one of the node's two IPs.

    The LoadBalancer Service is older and wins that IP, but the node port is still served on the
    node's second IP. The conflict is reported until the older Service is deleted.
    """
    store = Store(NODE)
    store.set_node_ips(V4, [NODE_IP, "192.0.2.11"])
    node_port = [{"port": 80, "nodePort": 30080}]
    store.put_service(service("a", "10.96.0.1", ports=node_port, created=NEW))
    ports = [{"port": 30080}]
    external = service("b", "10.96.0.2", ports=ports, ingress=[NODE_IP], created=OLD)
    change = store.put_service(external)
    later = store.delete_service(key("b"))

    texts = [(problem.key.name, problem.text) for problem in change.all_problems()]
    assert texts == [("a", f"{NODE_IP} port 30080/tcp belongs to Service shop/b")]
    assert served(store, "a") == {"10.96.0.1", "node:30080"}
    assert later.problems[key("a")] == ()


def test_the_older_service_wins_a_duplicate_node_port() -> None:
    store = Store(NODE)
    ports = [{"port": 80, "nodePort": 30080}]
    store.put_service(service("a", "10.96.0.1", ports=ports, created=NEW))
    store.put_service(service("b", "10.96.0.2", ports=ports, created=OLD))

    assert served(store, "a") == {"10.96.0.1"}
    assert served(store, "b") == {"10.96.0.2", "node:30080"}


def test_a_change_among_many_claims_updates_few_services() -> None:
    """If 100 Services claim an IP, a change of winner affects only the old and new winner's rules.

    The losers' conflict messages name the winner, so they need updating too. To bound that work,
    only the ten strongest claims (``MAX_CONFLICT_UPDATES``) are rechecked. One is the new winner's,
    so ``put_service`` returns conflicts for just nine of the 99 losers.
    """
    store = Store(NODE)
    for number in range(100):
        ip = f"10.96.1.{number}"
        store.put_service(service(f"s{number:02}", ip, externalIPs=["192.0.2.1"]))
    mark = store.generation
    change = store.put_service(service("s50", "10.96.1.50", externalIPs=["192.0.2.1"], created=OLD))

    assert {record.key.name for record in store.changed_since(mark)} == {"s00", "s50"}
    assert {problem.key.name for problem in change.all_problems()} == {f"s0{n}" for n in range(9)}


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize(
    ("family", "ip", "prefix"), [(V4, NODE_IP, "10.96.0."), (Family.V6, "2001:db8::1", "fd00::")]
)
@pytest.mark.parametrize("kind", ["VIP", "Proxy", "node port", "health check node port"])
def test_an_assigned_address_wins_over_an_older_external_ip(
    kind: str, family: Family, ip: str, prefix: str, order: int
) -> None:
    """Tenants choose external IPs freely, and could add one to an old Service to hijack traffic."""
    ports = [{"port": 30080}]
    specs: dict[str, dict[str, Any]] = {
        "VIP": {"ports": ports, "ingress": [ip]},
        "Proxy": {"ports": ports, "ingress": [{"ip": ip, "ipMode": "Proxy"}]},
        "node port": {"ports": [{"port": 80, "nodePort": 30080}]},
        "health check node port": {"externalTrafficPolicy": "Local", "healthCheckNodePort": 30080},
    }
    services = [
        service("old", f"{prefix}1", ports=ports, externalIPs=[ip], created=OLD),
        service("new", f"{prefix}2", type="LoadBalancer", created=NEW, **specs[kind]),
    ]
    store = Store(NODE)
    store.set_node_ips(family, [ip])
    *_, change = map(store.put_service, services[::order])
    record = store.get(key("old"))
    assert record is not None

    assert record.service_ports(family)[0].external_ips == ()
    assert [(problem.key.name, problem.text) for problem in change.all_problems()] == [
        ("old", f"{ip} port 30080/tcp belongs to Service shop/new")
    ]


@pytest.mark.parametrize("field", ["externalIPs", "ingress"])
def test_a_service_that_intercepts_a_host_daemon_port_is_reported(field: str) -> None:
    """A Service that uses this node's IP and TCP port 22 would intercept traffic meant for sshd.

    The Service's other ports (22/UDP and 80/TCP) aren't reported. The report is cleared once the
    node no longer has that IP.
    """
    store = Store(NODE, AddressPolicy(host_ports=frozenset({22})))
    ports = [{"name": "a", "port": 22}, {"name": "b", "port": 22, "protocol": "UDP"}, {"port": 80}]
    spec: dict[str, Any] = {field: [NODE_IP], "ports": ports}
    before = store.put_service(service("a", **spec))
    (problem,) = store.set_host_ips([NODE_IP]).all_problems()
    after = store.set_host_ips([])

    assert before.problems == after.problems == {key("a"): ()}
    assert problem.event == "HostPortCovered"
    assert f"this node's own {NODE_IP} port 22/tcp" in problem.text


def test_only_the_node_learns_the_name_of_a_winner_in_another_namespace() -> None:
    store = Store(NODE)
    store.put_service(service("secret", "10.96.0.10", namespace="bank"))
    change = store.put_service(service("a", "10.96.0.2", externalIPs=["10.96.0.10"]))

    assert [(problem.text, problem.event) for problem in change.problems[key("a")]] == [
        ("10.96.0.10 port 80/tcp belongs to a Service in another namespace", "AddressConflict"),
        ("10.96.0.10 port 80/tcp belongs to Service bank/secret", ""),
    ]
