"""Test how the failover rules choose another endpoint after a TCP handshake fails.

A *destination* is a Service's IP and port, or a node port. For each one, the agent stores up to
five endpoints in nftables maps. These are its *alternates*, and their positions (0-4) are *slots*.

When an endpoint *refuses* a SYN (replies with an RST), the rules hide the RST from the client,
which then retransmits the SYN. The rules *steer* (DNAT) this retry to an alternate. They prefer a
*good* alternate: one that hasn't recently refused any client.

Each function registered with ``scenarios.add`` is a test case. They run concurrently in one
cluster, and ``test_alternates`` reports each result. Most force the first SYN to a failing endpoint
outside the Service, so that a connection can only succeed if it is steered. ``retries.nft``
describes the nftables sets that they fill and inspect.
"""

import contextlib
import itertools
import re
from collections import Counter
from collections.abc import Callable, Iterable

import pytest

from agent.diagnostics.testbed.namespaces import Namespace
from agent.failover.table.sets import ALTERNATES, SLOTS
from tests.support.failover.endpoints import REFUSED, Clients, Endpoint, retransmissions
from tests.support.failover.failover_cluster import (
    TABLE,
    FailoverCluster,
    Scenarios,
    Service,
    count_packets,
)
from tests.support.wait import until

_CLIENT_NUMBERS = itertools.count()
KINDS = ("load-balancer", "node-port")
EACH_SLOT = [{"kind": kind, "slot": slot} for kind in KINDS for slot in SLOTS]
#: With this many clients, the chance that one of five alternates gets none of them is about 1e-9.
MANY_CLIENTS = 100


class Cluster(FailoverCluster):
    """A cluster whose external client can use any source IP in 172.20.0.0/16.

    The rules choose a slot by hashing the client's IP, so it takes many IPs to cover every slot.
    """

    def __init__(self) -> None:
        super().__init__("nft", "retry")

    def _start(self) -> None:
        super()._start()
        self.clients["external"].run(["ip", "route", "add", "local", "172.20.0.0/16", "dev", "lo"])


scenarios = Scenarios({"nft": Cluster})


class Destination:
    """The load balancer IP or node port of a new Service with five endpoints.

    Attributes:
        first: An extra endpoint that gets every SYN that isn't steered, and refuses it.
        alternates: The Service's endpoints, indexed by slot.
    """

    def __init__(self, cluster: FailoverCluster, kind: str, algorithm: str = "") -> None:
        self._cluster = cluster
        self.path = f"external {kind}"
        self.first, *endpoints = cluster.endpoints(1 + len(SLOTS))
        self.first.refuse()
        self.service: Service = cluster.service(endpoints, algorithm=algorithm)
        self.address = self.service.address(kind)
        cluster.select(self.service, self.first)
        by_ip = {endpoint.ip: endpoint for endpoint in endpoints}
        self.alternates = [by_ip[self._read_alternate_ip(name, kind)] for name in ALTERNATES]

    def _read_alternate_ip(self, name: str, kind: str) -> str:
        """Look up this destination's alternate in ``name``, the nftables map of one slot."""
        ip, port = self.address
        name, key = (
            (f"{name}-node-ports", port) if kind == "node-port" else (name, f"{ip} . {port}")
        )
        listing = self._cluster.nft(f"list map {TABLE} {name}")
        return str(re.findall(rf" {key} : ([\d.]+)", listing)[0])

    def mark(self, name: str, endpoints: Iterable[Endpoint], *client: str) -> None:
        """Fake earlier refusals by adding ``endpoints`` to the failover set ``name``.

        Use the set ``refusing`` to record that the endpoints refused someone. Use ``refused``, with
        a ``client`` IP, to record that they refused that particular client.
        """
        for endpoint in endpoints:
            self._cluster.add_element(name, *self.address, *client, endpoint.ip)

    def others(self, slot: int) -> list[Endpoint]:
        """Return every alternate except the one in ``slot``."""
        return [
            alternate for alternate in self.alternates if alternate is not self.alternates[slot]
        ]

    def outcomes(self, clients: Iterable[str], source_port: int = 0) -> Counter[str]:
        """Connect once from each client IP, and count the results by endpoint IP or error."""
        with contextlib.ExitStack() as stack:
            connects = [
                stack.enter_context(
                    self._cluster.connect(
                        self.service, 1, self.path, source=ip, source_port=source_port
                    )
                )
                for ip in clients
            ]
            return sum((connect.wait() for connect in connects), Counter())


def new_clients(count: int) -> list[str]:
    """Return unused client IPs, so that concurrent scenarios don't share per-client state."""
    numbers = itertools.islice(_CLIENT_NUMBERS, count)
    return [f"172.20.{number // 250}.{number % 250 + 1}" for number in numbers]


@scenarios.add(*({"kind": kind} for kind in KINDS))
def retries_after_refusals_reach_every_alternate(cluster: FailoverCluster, kind: str) -> None:
    destination = Destination(cluster, kind)
    assert destination.outcomes(new_clients(MANY_CLIENTS)).keys() == {
        s.ip for s in destination.alternates
    }


@scenarios.add(*({"kind": kind} for kind in KINDS))
def retries_after_unanswered_syns_reach_every_alternate(
    cluster: FailoverCluster, kind: str
) -> None:
    """Each client's first SYN times out, and the retries must spread over all five alternates.

    The Service uses round-robin load balancing. With ``random``, a retry after a timeout would
    simply be load balanced again instead of being steered.
    """
    destination = Destination(cluster, kind, "round-robin")
    destination.first.die()
    assert destination.outcomes(new_clients(MANY_CLIENTS)).keys() == {
        s.ip for s in destination.alternates
    }


@scenarios.add()
def handshake_tries_each_unresponsive_alternate_once(cluster: FailoverCluster) -> None:
    """No endpoint replies, so a client's five retries must go to five different slots."""
    destination = Destination(cluster, KINDS[0], "round-robin")
    cluster.add_element("known-good", *destination.address)
    for endpoint in (destination.first, *destination.alternates):
        endpoint.die()
    with cluster.connect(destination.service, 30, destination.path) as clients:
        until(lambda: min(map(retransmissions, clients.sockets)) >= 5, min_pause=0.2)
        until(
            lambda: all(len(alternate.connects) == 30 for alternate in destination.alternates), 10
        )


@scenarios.add(*EACH_SLOT)
def only_good_alternate_is_chosen_every_time(
    cluster: FailoverCluster, kind: str, slot: int
) -> None:
    """All alternates but one have recently refused, so every retry must go to that one.

    Each client connects twice from the same port. This checks that the rules forget which slots a
    finished handshake has tried. Otherwise, the second connection would skip the good alternate.
    """
    destination = Destination(cluster, kind)
    destination.mark("refusing", destination.others(slot))
    clients = new_clients(24)
    for _ in range(2):
        assert destination.outcomes(clients, 20_000) == {destination.alternates[slot].ip: 24}


@scenarios.add(*EACH_SLOT)
def only_alternate_that_has_not_refused_this_client_is_chosen(
    cluster: FailoverCluster, kind: str, slot: int
) -> None:
    """With no good alternate, the rules fall back to one that has only refused other clients."""
    destination = Destination(cluster, kind)
    (client,) = new_clients(1)
    cluster.add_element("accepting", *destination.address)
    destination.mark("refusing", destination.alternates)
    destination.mark("refused", destination.others(slot), client)
    assert destination.outcomes([client]) == {destination.alternates[slot].ip: 1}


@scenarios.add({"has_good_alternate": True}, {"has_good_alternate": False})
def refusal_keeps_its_source_for_routing_and_firewalls(
    cluster: FailoverCluster, *, has_good_alternate: bool
) -> None:
    """The refusal must still have the endpoint's source IP when it reaches the forward hook.

    nftables has no variables, so the rules use the RST's source IP field as scratch space while
    they search for an alternate. They must restore that field whether or not they find one.
    """
    destination = Destination(cluster, KINDS[0])
    if not has_good_alternate:
        destination.mark("refusing", destination.alternates)
    count_replies = count_packets(cluster.node, "forward", f"ip saddr {destination.first.ip}")
    destination.outcomes(new_clients(1))
    assert count_replies() == 1


@scenarios.add()
def endpoint_that_accepts_a_client_becomes_its_alternate_again(cluster: FailoverCluster) -> None:
    """A successful connection deletes the record that this endpoint once refused this client."""
    endpoints = cluster.endpoints(2)
    service = cluster.service(endpoints)
    (client,) = new_clients(1)
    cluster.select(service, endpoints[0])
    cluster.add_element("clients", client, client)
    cluster.add_element("refused", *service.address(), client, endpoints[0].ip)
    cluster.outcomes(service, 1, "external cluster-ip", source=client)
    assert cluster.elements("refused", service) == []


@scenarios.add()
def third_refusal_reaches_the_client_and_clears_the_count(cluster: FailoverCluster) -> None:
    """The rules hide at most two refusals per handshake, and count them in the set ``nudged``.

    The limit must hold even behind a NAT with random source ports, where each retransmitted SYN
    looks like a new connection.
    """
    destination = Destination(cluster, "node-port")
    for name in ("known-good", "accepting"):
        cluster.add_element(name, *destination.address)
    for alternate in destination.alternates:
        alternate.refuse()
    rule = f"tcp dport {destination.address[1]} masquerade fully-random"
    chain = f"chain nat {{ type nat hook postrouting priority 100; {rule}; }}"
    cluster.clients["external"].run(["nft", f"table ip gateway {{ {chain}; }}"])
    with cluster.connect(destination.service, 1, destination.path) as clients:
        assert clients.wait() == {REFUSED: 1}
        assert retransmissions(clients.sockets[0]) == 2
    assert cluster.elements("nudged", destination.service) == []


@pytest.fixture(scope="module")
def check(request: pytest.FixtureRequest) -> Callable[[str, str], None]:
    """Return a function that re-raises the named scenario's exception if that scenario failed.

    The first call runs all selected scenarios, and later calls use the cached results.
    """
    return scenarios.results(request)


@pytest.mark.parametrize(("backend", "scenario"), scenarios.cases)
def test_alternates(check: Callable[[str, str], None], backend: str, scenario: str) -> None:
    check(backend, scenario)


def test_clients_can_reuse_a_port_still_held_by_a_child_process(namespace: Namespace) -> None:
    """The ``Clients`` test helper must cope with a closed socket that lives on in a child process.

    Scenarios run concurrently, so one can fork to run nft just as another closes its sockets.
    """
    address = ("127.0.0.1", 9)
    with Clients(namespace, address, 1, source_port=20_000) as first:
        child = namespace.popen(["sleep", "0.3"], pass_fds=[first.sockets[0].fileno()])
    with child, Clients(namespace, address, 1, source_port=20_000) as second:
        assert second.wait() == {REFUSED: 1}
