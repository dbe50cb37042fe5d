"""What both proxy modes keep track of as they compile Services into rules."""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from collections.abc import Set as AbstractSet

from agent.proxy.cluster.objects import Key
from agent.proxy.state.model import Endpoint, NodeConfig, ServicePort
from agent.proxy.state.store import ServiceRecord
from agent.proxy.state.topology import Selection, select

PortsWithEndpoints = Sequence[tuple[ServicePort, Sequence[Endpoint]]]


class DesiredRules[Compiled](ABC):
    """The desired rules of one IP family. Not thread-safe.

    Attributes:
        node: The node configuration that the rules are compiled for.
        services: The rules of each Service that has any, in the order in which they were last
            compiled.
        quarantined: Services whose rules the kernel rejected. Their restricted ports are closed.
        unprotected: Those of them that have no rules at all, because even that was rejected.

    ``RuleStatistics`` describes the totals.
    """

    def __init__(self, node: NodeConfig) -> None:
        self.node = node
        self.services: dict[Key, Compiled] = {}
        self.quarantined: AbstractSet[Key] = set()
        self.unprotected: AbstractSet[Key] = set()
        self.total_endpoints = 0
        self.no_local_internal = self.no_local_external = 0
        self._endpoint_counts: dict[Key, int] = {}

    @property
    @abstractmethod
    def layout(self) -> str:
        """How packets are matched to a Service, as in ``RuleStatistics``."""

    @abstractmethod
    def counts(self) -> dict[str, int]:
        """Return the number of rules in each table."""

    @abstractmethod
    def recompile(self, everything: Iterable[ServiceRecord], node: NodeConfig) -> None:
        """Switch to a new node configuration. ``everything`` must cover all Services."""

    def _count_endpoints(self, key: Key, ports: PortsWithEndpoints) -> None:
        """Update a Service's contribution to ``total_endpoints``, even if it is quarantined."""
        total = sum(len(endpoints) for _, endpoints in ports)
        self.total_endpoints += total - self._endpoint_counts.pop(key, 0)
        if total:
            self._endpoint_counts[key] = total

    def _select(self, key: Key, ports: PortsWithEndpoints) -> list[tuple[ServicePort, Selection]]:
        """Return those of a Service's ports that get rules, each with its chosen endpoints."""
        if key in self.unprotected:
            return []
        if key in self.quarantined:
            ports = [(port.closed(), ()) for port, _ in ports if port.is_restricted]
        node = self.node
        return [(port, select(port, endpoints, node.name, node.zone)) for port, endpoints in ports]
