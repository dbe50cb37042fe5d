"""The input and output types of ``onenth explain``. The kubectl plugin also decodes the output."""

from __future__ import annotations

from typing import TYPE_CHECKING, Self

import msgspec

from agent.diagnostics.checks.connections import Connection, ConnectResult, ConnectTarget
from agent.diagnostics.checks.explain_target import ExplainTarget, ServiceDestination
from agent.diagnostics.checks.reachability import Reachability, reachability
from agent.diagnostics.checks.sender import Sender
from agent.diagnostics.failover.effective_level import EffectiveLevel
from agent.diagnostics.trace.packet import ip_of
from agent.diagnostics.trace.result import Trace
from agent.node.findings import Finding
from agent.state.addresses import bracketed
from agent.state.model import Algorithm, Family

if TYPE_CHECKING:
    from collections.abc import Iterable


class ExplainQuery(msgspec.Struct, frozen=True):
    """What the user asked ``onenth explain`` to do.

    Attributes:
        targets: The Services, IPs or node ports to trace packets to.
        sender: The client to simulate: ``pod``, ``node``, ``outside`` or an IP. If empty, the most
            likely client is used.
        interface: The incoming interface. If empty, the most likely interface is used.
        connect: Whether to also make real connections from this node to a sample of the endpoints.
        resolve: A DNS name to query UDP endpoints for when connecting, or an empty string.
        reads_objects: Whether to read the Kubernetes objects, if there is a source for them.
        pod_cidrs: The node's pod CIDRs. If empty, they are taken from its Node object.
    """

    targets: tuple[ExplainTarget, ...]
    sender: str = ""
    interface: str = ""
    connect: bool = False
    resolve: str = ""
    reads_objects: bool = True
    pod_cidrs: tuple[str, ...] = ()


class Explanation(msgspec.Struct, frozen=True, tag="trace"):
    """What happens to a new connection from one client to one destination, and why.

    Attributes:
        where: The IP family and the source of the rules, such as ``IPv4, iptables-nft``.
        trace: The simulated path of the first packet through the rules.
        result: The overall verdict, which also accounts for factors other than the rules.
        node: The node's name, or an empty string if the rules come from a dump.
        other_addresses: The other addresses of the same Service port.
        hints: Sentences that help interpret the result, such as why no endpoint is reached.
        faults: Problems with sysctls, routes or tunnels that break connections even if the traced
            packet passes.
        failover: How much protection against failing endpoints the destination gets. None if that
            doesn't apply: for a health check port, a non-Service address, or traffic that Cilium
            handles. For a dump or a node that runs kube-proxy, this field is only set if the
            ``onenth-failover`` nftables table, which provides the protection, is present.
        algorithm: The load-balancing algorithm that the rules implement.
        connections: The results of real connection attempts (``--connect``).
        has_cilium: Whether Cilium selects the endpoint, bypassing the rules.
        has_listener: Whether the packet is delivered without DNAT to a listening local socket.
        passes_other_sources: Whether the rules block the IP that we made up for an external client,
            but allow other source IPs, as an allowlist would.
        can_be_health_check: Whether the rules alone can't tell if the destination is a health check
            node port.
        min_sync_period: The ``minSyncPeriod`` setting in seconds, or None for ``auto``.
    """

    where: str
    destination: ServiceDestination
    sender: Sender
    trace: Trace
    result: Reachability
    node: str = ""
    other_addresses: tuple[str, ...] = ()
    hints: tuple[str, ...] = ()
    faults: tuple[Finding, ...] = ()
    failover: EffectiveLevel | None = None
    algorithm: Algorithm = Algorithm.RANDOM
    connections: tuple[Connection, ...] = ()
    has_cilium: bool = False
    has_listener: bool = False
    passes_other_sources: bool = False
    can_be_health_check: bool = False
    min_sync_period: float | None = None

    @property
    def family(self) -> Family:
        """The IP family of the packet."""
        return Family.of(self.sender.source)

    @property
    def has_rules(self) -> bool:
        """Whether the destination belongs to a Service or is DNATed by some rule."""
        return bool(self.trace.endpoints or self.destination.service)

    @property
    def depends_on_program(self) -> bool:
        """Whether Cilium or a process reading from an NFQUEUE also decides the packet's fate."""
        return self.has_cilium or bool(self.trace.queues)

    @property
    def is_fault(self) -> bool:
        """Whether the result should be reported as a problem.

        Every result other than ``PASSES`` is a problem, with one exception: a destination that has
        rules gets the benefit of the doubt if the result is inconclusive (``DEPENDS``).
        """
        is_inconclusive = self.result is Reachability.DEPENDS and self.has_rules
        return self.result is not Reachability.PASSES and not is_inconclusive

    @property
    def probes(self) -> list[ConnectTarget]:
        """The endpoints that ``--connect`` can try. Empty for protocols other than TCP and UDP.

        If the destination IP has no rules or is served by a local socket, it is tried directly.
        """
        destination = self.destination
        endpoints = self.trace.endpoints
        if destination.address and (self.has_listener or not self.has_rules):
            endpoints = {f"{bracketed(destination.address)}:{destination.port}"}
        if destination.protocol not in {"tcp", "udp"}:
            return []
        return [ConnectTarget(endpoint, destination.protocol) for endpoint in sorted(endpoints)]

    def apply_faults(self, result: Reachability) -> Reachability:
        """Return ``result``, a verdict on the rules alone, adjusted for ``faults``.

        An endpoint that matches only the default route may still be reachable through it, so that
        fault is inconclusive unless a connection to the endpoint got no response from it.
        """
        if not self.faults or result not in {Reachability.PASSES, Reachability.DEPENDS}:
            return result
        failed = (c for c in self.connections if c.has_failed)
        unreached = {ip_of(c.endpoint) for c in failed if c.result is not ConnectResult.REFUSED}
        is_unproven = all(
            f.example_route and unreached.isdisjoint(f.endpoints) for f in self.faults
        )
        return Reachability.DEPENDS if is_unproven else Reachability.KERNEL

    def with_connections(self, connections: Iterable[Connection]) -> Self:
        """Add the results of ``--connect``, which show whether the default route leads to pods."""
        tried = msgspec.structs.replace(self, connections=tuple(connections))
        if not self.faults or self.passes_other_sources:
            return tried

        reached = {
            ip_of(c.endpoint) for c in tried.connections if c.result is ConnectResult.ACCEPTED
        }
        faults = (f for f in self.faults if not f.example_route or reached.isdisjoint(f.endpoints))
        tried = msgspec.structs.replace(tried, faults=tuple(faults))
        is_undecided = self.result is Reachability.DEPENDS and not self.depends_on_program
        result = reachability(self.trace) if is_undecided else self.result
        return msgspec.structs.replace(tried, result=tried.apply_faults(result))
