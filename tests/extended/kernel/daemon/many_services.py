"""Two versions of a large set of Services, and clients that check where connections end up.

All Services draw their endpoints from the same three pods, so each can be tested with a real
connection. Switching between the versions ``small`` and ``large`` adds or removes Services, moves
some to other pods, and makes some gain or lose all their endpoints.

The *outcome* of a connection is the name of the responding pod, ``nowhere`` if no rule matched, or
one of the failures that ``tests.support.netns.connections`` lists.
"""

import contextlib
import json
import random
import threading
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Self

from agent.diagnostics.testbed import namespaces
from agent.diagnostics.testbed.namespaces import Namespace
from agent.diagnostics.testbed.testbed import NODE_IPS, Testbed
from tests.support import objects as builders
from tests.support.netns.connections import Connection, Target, call, failure_outcome
from tests.support.wait import DEADLINE

VERSIONS = ("small", "large")
#: ``COMMON`` Services exist in both versions, and ``ADDED`` more exist only in ``large``. These
#: counts trigger two large-cluster behaviors in the agent: it splits iptables chains such as
#: KUBE-SERVICES into a tree of smaller chains, and it applies one update in several transactions.
COMMON, ADDED = 72, 180
#: The name of the catch-all server that responds if no rule matches a cluster IP.
NOWHERE = "nowhere"
#: How the common Services change: (pod indices in ``small``, pod indices in ``large``).
_ENDPOINT_CHANGES = (
    ((0, 1, 2), (0, 1, 2)),
    ((0, 1), (1, 2)),
    ((), (0, 2)),
    ((1, 2), ()),
)
_PARALLEL_CLIENTS = 6

#: The allowed outcomes of a connection to each target.
Outcomes = dict[Target, frozenset[str]]


def _cluster_ips(number: int) -> list[str]:
    """Return the cluster IPs of Service ``number``: IPv4 and, for a few Services, also IPv6.

    To keep the tests fast, most Services that have no endpoints in one version are IPv4-only. Such
    a Service rejects connections, and over IPv6 a rejected TCP client takes a second to give up.
    """
    ips = [f"10.97.{number // 200}.{number % 200 + 1}"]
    both = number % 16 in {0, 4} or number in {8, 12} if number < COMMON else number % 60 == 0
    return [*ips, f"fd00:97::{number + 1:x}"] if both else ips


def _pods(number: int, version: str) -> tuple[int, ...] | None:
    """Return the indices of a Service's pods, or None if the Service isn't in this version."""
    if number >= COMMON:
        return (number % 3, (number + 1) % 3) if version == "large" else None
    return _ENDPOINT_CHANGES[number // 4 % len(_ENDPOINT_CHANGES)][VERSIONS.index(version)]


def _node_port(number: int) -> int:
    return 31000 + number if number % 6 == 0 else 0


def objects(testbed: Testbed, version: str) -> list[builders.Object]:
    """Return the Node, Services and EndpointSlices of one of the ``VERSIONS``."""
    items = [builders.node(*NODE_IPS)]
    for number in range(COMMON + ADDED):
        pods = _pods(number, version)
        if pods is None:
            continue
        name, ips, node_port = f"svc-{number}", _cluster_ips(number), _node_port(number)
        kind = "NodePort" if node_port else "ClusterIP"
        ports = [builders.port(node_port=node_port)]
        items.append(builders.service(name, *ips, type=kind, ports=ports))
        for index in range(len(ips)):
            endpoints = [builders.endpoint(testbed.pods[pod].ips[index]) for pod in pods]
            family = builders.FAMILIES[index]
            items.append(
                builders.endpoint_slice(name, *endpoints, family=family, suffix=family.lower())
            )
    return items


def write_objects(path: Path, testbed: Testbed, version: str) -> None:
    """Atomically replace the manifest at ``path`` with the objects of a version."""
    new = path.parent.with_suffix(".new")
    items = objects(testbed, version)
    new.write_text(json.dumps({"kind": "List", "apiVersion": "v1", "items": items}), "utf-8")
    new.replace(path)


def outcomes(testbed: Testbed, version: str) -> Outcomes:
    """Map each Service address to the connection outcomes that are correct in ``version``.

    Services that exist only in the other version are included, and must be unreachable.
    """
    expected: Outcomes = {}
    for number in range(COMMON + ADDED):
        pods = _pods(number, version)
        ips, node_port = _cluster_ips(number), _node_port(number)
        targets = [(ip, 80) for ip in ips]
        targets += [(ip, node_port) for ip in NODE_IPS[: len(ips)] if node_port]
        for target in targets:
            absent = "refused" if target[0] in NODE_IPS else NOWHERE
            names = [testbed.pods[pod].name for pod in pods or ()] or ["refused"]
            expected[target] = frozenset([absent] if pods is None else names)
    return expected


def held_targets() -> list[Target]:
    """Return targets for long-lived connections: the cluster IPs with endpoints in ``small``."""
    return [
        (ip, 80)
        for number in range(COMMON)
        if _pods(number, "small")
        for ip in _cluster_ips(number)
    ]


def serve_untranslated(node: Namespace, nowhere: Namespace) -> namespaces.Child:
    """Start a catch-all server in ``nowhere``, and route the node's Service CIDRs to it.

    A connection to a cluster IP that no rule matches then has the outcome ``NOWHERE`` instead of
    timing out. Returns the server process once it is listening.
    """
    node.run(["ip", "link", "add", "dead", "type", "veth", "peer", "eth0", "netns", nowhere.name])
    ends = (("192.0.2.1/30", "fd00:ffff::1/64"), ("192.0.2.2/30", "fd00:ffff::2/64"))
    for space, device, addresses in ((node, "dead", ends[0]), (nowhere, "eth0", ends[1])):
        for address in addresses:
            nodad = ["nodad"] if ":" in address else []
            space.run(["ip", "address", "add", address, "dev", device, *nodad])
        space.run(["ip", "link", "set", device, "up"])
    for service_cidr, gateway, back in (
        ("10.97.0.0/16", "192.0.2.2", "192.0.2.1"),
        ("fd00:97::/64", "fd00:ffff::2", "fd00:ffff::1"),
    ):
        node.run(["ip", "route", "add", service_cidr, "via", gateway])
        nowhere.run(["ip", "route", "add", "default", "via", back])
        nowhere.run(["ip", "route", "add", "local", service_cidr, "dev", "lo"])
    server = namespaces.start_server(nowhere, NOWHERE, ports=[80])
    server.read_line(DEADLINE)
    return server


class BackgroundClients:
    """A context manager that checks connections from one namespace while a test changes the rules.

    Attributes:
        wrong: A message for each connection whose outcome wasn't allowed.
    """

    def __init__(self, place: Namespace, allowed: Outcomes) -> None:
        self.wrong: list[str] = []
        self._namespace = place
        self._allowed = allowed
        self._held: dict[Target, tuple[Connection, str]] = {}
        self._stopping = threading.Event()
        self._thread = threading.Thread(
            target=place.call, args=(self._call_until_stopped,), daemon=True
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._stopping.set()
        if self._thread.is_alive():
            self._thread.join()
        for connection in self._held.values():
            connection[0].close()

    def allow(self, *versions: Outcomes) -> None:
        """From now on, accept an outcome if any of the mappings in ``versions`` allows it."""
        self._allowed = {
            target: frozenset().union(*(version[target] for version in versions))
            for target in versions[0]
        }

    def hold(self, targets: Iterable[Target]) -> None:
        """Open a long-lived connection to each target, and start the background thread.

        The thread keeps making short connections to random targets until the context exits.
        """

        def open_all() -> None:
            for target in targets:
                connection = Connection(target)
                self._held[target] = (connection, connection.request())

        self._namespace.call(open_all)
        self._thread.start()

    def broken(self) -> Mapping[Target, str]:
        """Return the outcomes of long-lived connections that no longer reach their original pod."""
        failures = {}
        for target, (connection, name) in self._held.items():
            try:
                now = connection.request()
            except OSError as error:
                now = failure_outcome(error)
            if now != name:
                failures[target] = now
        return failures

    def call_all(self) -> None:
        """Connect to every target once, and record unexpected outcomes in ``wrong``."""

        def work() -> None:
            with contextlib.suppress(IndexError):
                while True:
                    self._call(targets.pop())

        targets = list(self._allowed)
        with ThreadPoolExecutor(_PARALLEL_CLIENTS) as pool:
            for done in [pool.submit(self._namespace.call, work) for _ in range(_PARALLEL_CLIENTS)]:
                done.result()

    def _call_until_stopped(self) -> None:
        while not self._stopping.wait(0.01):
            self._call(random.choice(list(self._allowed)))  # noqa: S311  not for security

    def _call(self, target: Target) -> None:
        before = self._allowed[target]
        outcome = call(target)
        if outcome not in before | self._allowed[target]:
            self.wrong.append(
                f"{target} had the outcome {outcome}, expected one of {sorted(before)}"
            )
