"""*Eject* unreachable nodes, by treating their endpoints as not ready in all Services.

A Service port is exempt from ejection if it would be left with no endpoints, or would have to fall
back to terminating ones (unless it already uses only terminating endpoints). A port can also become
exempt during an ejection: if Kubernetes removes its last healthy endpoint, the ejected endpoints
are used again.

The *failover level* says how much the agent does about failing endpoints. In increasing order, the
levels are ``NONE``, ``RETRY``, ``EJECT`` and ``FULL``. Ejection requires at least ``EJECT``.
"""

import enum
from typing import NamedTuple

from msgspec.structs import replace

from agent.proxy.state.model import Endpoint, FailoverLevel, ServicePort
from agent.proxy.state.topology import ready_or_draining


class NodeState(enum.Enum):
    """Another node's health, as determined by probes: pings or TCP connection attempts.

    See ``agent.failover.ejection.state_machine`` for the transitions between states.
    """

    #: The node has never replied to a probe, or a firewall now drops probes. It can't be ejected.
    UNANSWERED = enum.auto()
    #: The node has replied to a probe, so it can be ejected if it stops replying.
    ANSWERING = enum.auto()
    EJECTED = enum.auto()
    #: Probes still fail after a long ejection, but the node gets traffic again in case the ejection
    #: was wrong.
    ON_TRIAL = enum.auto()
    #: The node is back after an ejection and gets traffic, but may have rebooted and lost its pods.
    PROBATION = enum.auto()
    #: The node replies to probes, but is briefly ejected again because none of its pods responded
    #: during its probation.
    SUSPENDED = enum.auto()

    @property
    def is_ejected(self) -> bool:
        """Whether the node's endpoints are left out of the rules."""
        return self in {NodeState.EJECTED, NodeState.SUSPENDED}

    @property
    def is_dead(self) -> bool:
        """Whether the node was ejected as unreachable and hasn't replied since."""
        return self in {NodeState.EJECTED, NodeState.ON_TRIAL}


class AddressProblem(enum.Enum):
    """Why a node has no address that can be probed."""

    #: Requests for Nodes fail, for example because RBAC forbids them.
    UNREADABLE = enum.auto()
    #: The Node doesn't exist, hasn't been read yet, or lists no valid address.
    MISSING = enum.auto()
    #: All of its addresses also belong to another Node or to a local interface.
    SHARED = enum.auto()


class Ejection(NamedTuple):
    """Specifies which endpoints to eject. It is falsy if there are no nodes and no IPs.

    Attributes:
        nodes: The names of the nodes whose endpoints are ejected.
        ips: Additional endpoint IPs to eject, such as those nodes' own IPs.
        level: This node's failover level, from which each Service port derives its own.
    """

    nodes: frozenset[str] = frozenset()
    ips: frozenset[str] = frozenset()
    level: FailoverLevel = FailoverLevel.EJECT

    def __bool__(self) -> bool:
        return bool(self.nodes or self.ips)

    def covers(self, endpoint: Endpoint) -> bool:
        """Return whether an endpoint matches ``nodes`` or ``ips``. Local endpoints never match."""
        return (endpoint.node in self.nodes or endpoint.ip in self.ips) and not endpoint.local

    def ejected_ips(self, port: ServicePort, endpoints: tuple[Endpoint, ...]) -> frozenset[str]:
        """Return the IPs to eject from a Service port, given all of its endpoints.

        The set is empty if the port's failover level or session affinity doesn't allow ejection, or
        if no suitable endpoint would be left to take over.
        """
        if port.failover_on(self.level) < FailoverLevel.EJECT or port.pins_clients_on(self.level):
            return frozenset()
        covered = filter(self.covers, endpoints)
        ips = frozenset(endpoint.ip for endpoint in covered if endpoint.ready or endpoint.serving)

        # Eject only if another endpoint can take over. A terminating pod may have closed its port
        # already, so it qualifies only if all the endpoints in use are terminating. Even a ready
        # endpoint can be terminating, if the Service sets publishNotReadyAddresses.
        in_use = ready_or_draining(endpoints)
        candidates = [endpoint for endpoint in in_use if not endpoint.terminating] or in_use
        has_replacement = any(endpoint.ip not in ips for endpoint in candidates)
        return ips if has_replacement else frozenset()

    def apply(self, port: ServicePort, endpoints: tuple[Endpoint, ...]) -> tuple[Endpoint, ...]:
        """Return all the endpoints, with the ejected ones marked neither ready nor serving."""
        ejected = self.ejected_ips(port, endpoints)
        return tuple(
            replace(endpoint, ready=False, serving=False) if endpoint.ip in ejected else endpoint
            for endpoint in endpoints
        )


NO_EJECTION = Ejection()
