"""Measure the CPU time of a new connection, to a Service and to other destinations.

A sender on the node opens UDP flows, each with a new socket and one packet. Another namespace drops
the packets. The sender's CPU time covers OUTPUT, POSTROUTING and conntrack.

Batches alternate between a baseline node with ten Services ("few") and nodes with many. The latter
find a packet's Service in a linear list as kube-proxy does ("flat"), in a tree of iptables chains
("tree"), or in an nftables map ("map").

Every Service has one endpoint, so endpoint selection costs the same on all nodes. Only batches from
the same round are compared, because the speed of a shared machine varies within seconds.
"""

import contextlib
import gc
import itertools
import random
import socket
import time
from collections.abc import Callable, Iterator
from typing import Self

from agent.diagnostics.testbed.namespaces import Namespace, owned_name
from agent.proxy.iptables.kernel.backend_choice import Backend
from agent.proxy.sync.family_syncer import FamilySyncer
from bench import limits
from bench.harness import objects
from bench.harness.empty_testbed import EmptyTestbed, Layout, nftables_syncer, store, syncer
from bench.harness.figures import Figure
from bench.harness.scale import Scale
from bench.harness.timing import median

_FEW_SERVICES = 10
_FLOWS_PER_BATCH = 200
_FIRST_PORT = 5000
_US_PER_SECOND = 1e6
_WARMUP_ROUNDS = 2
#: The number of rounds in nftables mode, whose pass/fail limit leaves little room for noise. These
#: rounds don't include the slow "flat" node, so each takes only milliseconds.
_MAP_ROUNDS = 200
Target = tuple[str, int]


def measure(scale: Scale) -> Iterator[Figure]:
    """Measure each kind of flow on both iptables backends and in nftables mode."""
    for backend in (Backend.NFT, Backend.LEGACY):
        with contextlib.ExitStack() as stack:
            nodes = {
                "few": stack.enter_context(_Sender(backend, _FEW_SERVICES, "auto")),
                "flat": stack.enter_context(_Sender(backend, scale.packets, "flat")),
                "tree": stack.enter_context(_Sender(backend, scale.packets, "tree")),
            }
            for kind in _FLOW_KINDS:
                yield from _compare(scale, backend.value, kind, nodes)
    for kind in [name for name, (_, _, map_limit) in _FLOW_KINDS.items() if map_limit]:
        # Use new nodes for each kind of flow. Every flow needs an unused source port, and one kind
        # uses up most of a node's ports.
        with (
            _NftablesSender(Backend.NFT, _FEW_SERVICES, "auto") as few,
            _NftablesSender(Backend.NFT, scale.packets, "auto") as many,
        ):
            yield from _compare(scale, "nftables mode", kind, {"few": few, "map": many})


def _compare(scale: Scale, rules: str, kind: str, nodes: dict[str, _Sender]) -> Iterator[Figure]:
    """Measure one kind of flow, alternating between the nodes."""
    pick_target, tree_limit, map_limit = _FLOW_KINDS[kind]
    rounds = scale.rounds if tree_limit else scale.rounds // 2
    if "map" in nodes:
        rounds = _MAP_ROUNDS
    samples = [_round(turn, nodes, pick_target) for turn in range(rounds)][_WARMUP_ROUNDS:]
    targets = {"tree": tree_limit, "flat": None, "map": map_limit}
    cost = {name: median([times[name] for times in samples]) * _US_PER_SECOND for name in nodes}
    ratio = {name: median([times[name] / times["few"] for times in samples]) for name in nodes}
    name = f"flow {kind}, {rules}, {scale.packets} vs. {_FEW_SERVICES} Services"
    for layout, target in targets.items():
        if layout in nodes:
            note = f"{cost[layout]:.1f} us vs. {cost['few']:.1f} us"
            yield Figure(f"{name}, {layout}", ratio[layout], "x", target, note=note, details=cost)


def _round(
    turn: int, nodes: dict[str, _Sender], pick_target: Callable[[int], Target]
) -> dict[str, float]:
    """Send one batch on each node. Return the CPU seconds per flow, by node."""
    names = list(nodes)
    random.Random(turn).shuffle(names)  # noqa: S311 (reproducible order)
    return {name: nodes[name].send(pick_target) for name in names}


def _to_non_service_ip(_services: int) -> Target:
    return "198.51.100.7", objects.PORT


def _to_unused_port(services: int) -> Target:
    """Return a cluster IP with an unused port, which descends the tree but matches no Service."""
    return _one_of_few(services), objects.PORT + 1


def _to_a_service(services: int) -> Target:
    return _one_of_few(services), objects.PORT


def _to_any_service(services: int) -> Target:
    """Return the address of a random Service, whose rules are unlikely to be in a CPU cache."""
    return objects.cluster_ip(random.randrange(services)), objects.PORT  # noqa: S311 (test load)


def _one_of_few(services: int) -> str:
    """Return one of ten cluster IPs that are evenly spaced among the node's Services.

    This way, a node with many Services sends to as few destinations as the baseline node does.
    """
    number = random.randrange(_FEW_SERVICES)  # noqa: S311 (test load)
    return objects.cluster_ip(
        number * services // _FEW_SERVICES + number % (services // _FEW_SERVICES)
    )


#: Maps each kind of flow to a function that picks its destination, and to the pass/fail limits for
#: the "tree" and "map" nodes. Flows to an unused port of a cluster IP aren't measured in nftables
#: mode, which rejects them.
_FLOW_KINDS: dict[str, tuple[Callable[[int], Target], float | None, float | None]] = {
    "to a non-Service IP": (_to_non_service_ip, limits.FLOW_IN_TREE, limits.FLOW_IN_MAP),
    "to an unused cluster IP port": (_to_unused_port, limits.FLOW_IN_TREE, None),
    "to one of ten Services": (_to_a_service, None, limits.FLOW_IN_MAP),
    "to any Service": (_to_any_service, None, limits.COLD_FLOW_IN_MAP),
}


class _Sender(EmptyTestbed):
    """A node that has Service rules and opens flows."""

    def __init__(self, backend: Backend, services: int, layout: Layout) -> None:
        super().__init__(backend)
        self._services = services
        self._layout = layout
        self._ports = itertools.count(_FIRST_PORT)
        self._sink = Namespace(owned_name("sink"))

    def __enter__(self) -> Self:
        super().__enter__()
        try:
            self._attach()
            self.call(self._writer().sync, store(self._services, 1, "UDP"))
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *details: object) -> None:
        self._sink.close(grace=0.0)
        super().__exit__(*details)

    def _writer(self) -> FamilySyncer:
        return syncer(self.kernel, self._layout)

    def _attach(self) -> None:
        """Route all traffic to a namespace without rules or listening sockets."""
        Namespace.create(self._sink.name)
        for command in (
            f"link add out type veth peer name in netns {self._sink.name}",
            f"address add {objects.NODE_IP}/24 dev out",
            "link set out arp off up",
            "route add default via 192.0.2.1 dev out",  # needs only one neighbor entry
        ):
            self.namespace.run(["ip", *command.split()])
        self._sink.run(["ip", "link", "set", "in", "up"])

    def send(self, pick_target: Callable[[int], Target]) -> float:
        """Open a batch of flows. Return the CPU seconds per flow."""
        flows = [
            ((objects.NODE_IP, next(self._ports)), pick_target(self._services))
            for _ in range(_FLOWS_PER_BATCH)
        ]
        return self.call(_open_flows, flows)


class _NftablesSender(_Sender):
    """A sender whose rules are written in nftables mode instead of iptables mode."""

    def _writer(self) -> FamilySyncer:
        return nftables_syncer(self)[0]


def _open_flows(flows: list[tuple[Target, Target]]) -> float:
    """Send one packet per (source, destination) pair, and return the CPU seconds per flow.

    Each flow uses a new connected socket, as TCP would. An unconnected socket would skew the
    result, because the kernel then picks the IP header's ID field with a lookup by destination.
    That alone makes flows to 10,000 destinations 3% more expensive than flows to ten.
    """
    gc.disable()
    try:
        began = time.thread_time()
        for source, target in flows:
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
                sock.bind(source)
                sock.connect(target)
                sock.send(b"x")
        return (time.thread_time() - began) / len(flows)
    finally:
        gc.enable()
