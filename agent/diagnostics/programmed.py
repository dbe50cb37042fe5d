"""What a node's rules say about its Services. Nodes report these types to the kubectl plugin.

Both proxy modes can pick an endpoint with a series of rules: with n endpoints, rule i (counting
from 0) matches 1/(n-i) of the connections that reach it.
"""

import enum
from collections.abc import Iterable
from fractions import Fraction
from typing import NamedTuple

import msgspec

from agent.proxy.state.model import Algorithm


class Absence(enum.StrEnum):
    """Why a node has no rules of onenth's to read. Each value is a clause for use in messages."""

    KUBE_PROXY = "kube-proxy is this node's Service proxy"
    NO_RULES = "this node has no onenth rules"


class ProgrammedDestination(msgspec.Struct, frozen=True):
    """A cluster IP, external IP, load balancer IP or node port in the kernel's rules.

    The traffic policy that governs the destination decides which endpoints it has:

    ===========  =======  ==============================  ====================
    Destination  Policy   ``endpoints``                   ``local_endpoints``
    ===========  =======  ==============================  ====================
    any          Cluster  for all clients                 empty
    cluster IP   Local    empty                           for all clients
    external     Local    for this node and for its pods  for all other clients
    ===========  =======  ==============================  ====================

    Where they apply, the two equal ``Selection.cluster`` and ``Selection.local`` in
    ``agent.proxy.state.topology``, computed without the ejected endpoints. A client is rejected or
    dropped if its dict is empty. Health check node ports aren't destinations.

    Attributes:
        service: ``namespace/name:port``, or ``namespace/name`` for an unnamed port. nftables mode
            keeps only the first ``agent.linux.nft.chain.MAX_COMMENT`` characters.
        protocol: ``tcp``, ``udp`` or ``sctp``.
        address: The IP in canonical form, or empty for a node port.
        is_external: False for a cluster IP, and True for the other kinds.
        algorithm: What the rules show. It is ``random`` if there are no endpoints and, in iptables
            mode, if there is only one to choose from.
        endpoints: Maps each ``ip:port`` or ``[ip]:port`` to its share of the connections that
            session affinity doesn't pin, such as ``1/3`` or ``1/1``, in the order of the rules.
        local_endpoints: The same, for the endpoints on this node that a Local policy selects.
        has_affinity: Whether returning clients keep their endpoint, whatever its share.
        is_blocked: Whether its only rule rejects or drops packets, for lack of an endpoint.
    """

    service: str
    protocol: str
    address: str
    port: int
    is_external: bool
    algorithm: Algorithm = Algorithm.RANDOM
    endpoints: dict[str, str] = {}
    local_endpoints: dict[str, str] = {}
    has_affinity: bool = False
    is_blocked: bool = False

    @property
    def all_endpoints(self) -> list[str]:
        """Each ``ip:port`` that some client can get."""
        return list(self.endpoints | self.local_endpoints)


class EndpointRule(NamedTuple):
    """A rule that sends connections to an endpoint.

    Attributes:
        endpoint: ``ip:port``.
        probability: The fraction of arriving connections that the rule matches. None for a session
            affinity rule, which matches returning clients.
    """

    endpoint: str
    probability: Fraction | None


def shares(rules: Iterable[EndpointRule]) -> dict[str, str]:
    """Map each endpoint that a new client can reach to its share, such as ``1/3``."""
    totals: dict[str, Fraction] = {}
    remaining = Fraction(1)
    for endpoint, probability in rules:
        if probability and remaining:
            share = remaining * probability
            remaining -= share
            totals[endpoint] = totals.get(endpoint, 0) + share
    return {name: f"{share.numerator}/{share.denominator}" for name, share in totals.items()}


def has_affinity(rules: Iterable[EndpointRule]) -> bool:
    """Return whether any of the rules sends returning clients to their previous endpoint."""
    return any(rule.probability is None for rule in rules)
