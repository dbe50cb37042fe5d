"""A small cluster of network namespaces, with a server in each pod, a fake API server and an agent.

Setup takes two seconds, so tests that send packets share one cluster per iptables backend or proxy
mode. Each test must leave the cluster as it found it: use ``SmallCluster.putting`` to create
objects that are deleted afterward.
"""

import contextlib
import itertools
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Self

from agent.diagnostics.testbed.namespaces import Namespace
from agent.diagnostics.testbed.testbed import CLUSTER_CIDRS, NODE_IPS, REMOTE_NODE_IPS, Testbed
from tests.support import objects as builders
from tests.support.fakes.apiserver import FakeAPIServer
from tests.support.netns.kubeproxy import KubeProxy
from tests.support.netns.requirements import has_protocol
from tests.support.netns.running import BACKENDS, KUBE_PROXY, RunningAgent, serve_api
from tests.support.objects import OTHER_NODE, TARGET
from tests.support.wait import until


class Marker:
    """Detects when all changes made in the API server so far have reached the kernel's rules.

    ``settle`` makes one more change: it gives new IPs to a dummy Service named ``marker`` and to
    its EndpointSlices. The agent receives the changes to each kind of object in order. So once the
    new IPs appear in the rules, a sync has begun to write all earlier changes to those objects.

    That sync may have more transactions to come, such as the one for the filter table. Syncs don't
    overlap, so ``settle`` moves the marker a second time, which shows that the sync has ended.
    """

    #: The ``nodeName`` of the marker's endpoints, or None to omit it.
    node: str | None = None

    def __init__(self, api: FakeAPIServer, agent: RunningAgent) -> None:
        self._api = api
        self._agent = agent
        # The last part of the marker's IPs. It always has three digits, because ``settle`` searches
        # the rules by substring, and 10.64.255.1 would also match 10.64.255.10.
        self._numbers = itertools.cycle(range(100, 255))

    def settle(self) -> None:
        """Wait until the rules of both IP families have caught up with the API server."""
        self._move()
        self._move()

    def _move(self) -> None:
        """Give the marker new IPs, and wait until they appear in the rules."""
        number = next(self._numbers)
        ips = {"IPv4": f"10.96.255.{number}", "IPv6": f"fd00:96:255::{number}"}
        pods = {"IPv4": f"10.64.255.{number}", "IPv6": f"fd00:10:64:255::{number}"}
        self._api.put(
            builders.service("marker", *ips.values()),
            *(
                builders.endpoint_slice(
                    "marker", builders.endpoint(ip, self.node), suffix=family.lower()
                )
                for family, ip in pods.items()
            ),
        )
        for family in builders.FAMILIES:
            end = "/" if self._agent.backend in BACKENDS else " ."
            wanted = f"{ips[family]}{end}", pods[family]

            def seen(family: str = family, wanted: tuple[str, ...] = wanted) -> bool:
                rules = self.rules(family)
                return all(text in rules for text in wanted)

            until(seen, what=self._agent.recent_log)

    def rules(self, family: str) -> str:
        """Return the kernel's rules as a string, in which ``settle`` looks for the marker's IPs."""
        return str(self._agent.tables(family))


class SmallCluster:
    """A context manager that runs a simulated network with pods, an API server and a proxy.

    Attributes:
        testbed: The network, with three pods on the proxy's node and one on a second node.
        api: The fake API server, in the namespace of the proxy's node.
        agent: The proxy: onenth, or a real kube-proxy if ``backend`` is ``KUBE_PROXY``.
    """

    def __init__(self, backend: str, *flags: str) -> None:
        self._flags = ("--cluster-cidr", ",".join(CLUSTER_CIDRS), *flags)
        self._backend = backend
        self._stack = contextlib.ExitStack()
        self.testbed: Testbed
        self.api: FakeAPIServer
        self.agent: RunningAgent

    def __enter__(self) -> Self:
        with contextlib.ExitStack() as stack:
            directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="onenth-test-"))
            self.testbed = stack.enter_context(Testbed(pods=3, remote_pods=1))
            for namespace in (self.testbed.node, self.testbed.client):
                disable_icmp_rate_limit(namespace)
            protocols = ("tcp", "udp", *(["sctp"] if has_protocol("sctp") else []))
            self.testbed.serve(ports=[TARGET], protocols=protocols)
            self.api = stack.enter_context(serve_api(self.testbed.node))
            self.api.put(builders.node(*NODE_IPS), builders.node(*REMOTE_NODE_IPS, name=OTHER_NODE))
            self.agent = (
                KubeProxy(self.testbed.node, Path(directory), self.api, mode="nftables")
                if self._backend == KUBE_PROXY
                else RunningAgent(
                    self.testbed.node,
                    Path(directory),
                    self.api,
                    *self._flags,
                    backend=self._backend,
                )
            )
            stack.callback(self.agent.close)
            self.agent.start()
            self._marker = Marker(self.api, self.agent)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def settle(self) -> None:
        """Wait until the kernel's rules have caught up with the API server."""
        self._marker.settle()

    def put(self, *objects: builders.Object) -> None:
        """Create or replace objects, and wait until the rules reflect them."""
        self.api.put(*objects)
        self.settle()

    @contextlib.contextmanager
    def putting(self, *objects: builders.Object) -> Iterator[None]:
        """Like ``put``, but delete the objects when the block exits."""
        self.put(*objects)
        try:
            yield
        finally:
            for obj in objects:
                self.api.delete(obj["kind"], obj["metadata"]["name"])
            self.settle()


def disable_icmp_rate_limit(namespace: Namespace) -> None:
    """Lift the kernel's default limit of one ICMP error per second to each host.

    The ``ratemask`` sysctls select the ICMP types to rate-limit. Selecting only a type that is
    never sent leaves all real errors unlimited.
    """
    namespace.write_sysctl("net/ipv4/icmp_ratemask", 1 << 30)
    namespace.write_sysctl("net/ipv6/icmp/ratemask", 255)
