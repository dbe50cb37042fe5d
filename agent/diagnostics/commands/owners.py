"""Compare what ``onenth explain`` found in a node's rules with what the Service objects declare.

A *destination* is an IP (or node port), port and protocol that a client connects to, and its
*owner* is the Service port that declares it. ``onenth explain`` makes this comparison if it has
read the objects. The kubectl plugin makes it for the nodes, so that they don't need the objects.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeVar

from msgspec.structs import replace

from agent.diagnostics.checks.explain_target import ServiceDestination, port_destinations
from agent.diagnostics.checks.reachability import Reachability, reachability
from agent.diagnostics.commands.explanation import Explanation
from agent.nft.chain import MAX_COMMENT
from agent.text import unique

if TYPE_CHECKING:
    from collections.abc import Iterable

    from agent.state.model import Family, ServicePort
    from agent.state.store import ServiceRecord

E = TypeVar("E", bound=Explanation)

POSSIBLE_HEALTH_CHECK = (
    "This may be a health check node port, which these rules do not show; set --kubeconfig or"
    " --manifests to check"
)
_STALE = (
    "no Service has this address and port, but the rules remain. If this persists, run"
    " 'onenth status' to see why"
)


def missing_rules_text(name: str, family: Family) -> str:
    """Return the hint for a Service port (``namespace/name:port``) that has no rules."""
    return f"{name} should have {family.value} rules: run 'onenth verify' to see what is missing"


class Owners:
    """Looks up destinations in a set of Services. ``source`` says where those came from."""

    def __init__(self, records: Iterable[ServiceRecord], source: str = "the API server") -> None:
        self._source = source
        self._declared: dict[tuple[Family, str, int, str], ServiceDestination] = {}
        for record in records:
            for family, ports in record.ports.items():
                for port in ports:
                    self._add(family, port)

    def _add(self, family: Family, port: ServicePort) -> None:
        for dst in port_destinations(port):
            self._declared[family, dst.address, dst.port, dst.protocol] = dst
        if number := port.health_check_node_port:
            key = "", number, "tcp"
            check = ServiceDestination(port.name, *key, is_external=True, is_health_check=True)
            self._declared.setdefault((family, *key), check)

    def find(self, explanation: Explanation) -> ServiceDestination | None:
        """Return the traced destination as its owner declares it, or None if it has no owner."""
        destination = explanation.destination
        outcomes = explanation.trace.outcomes
        if not explanation.has_rules and all(outcome.local for outcome in outcomes):
            destination = replace(destination, is_external=True)  # perhaps a missing node port
        return self._find(explanation.family, destination)

    def _find(self, family: Family, destination: ServiceDestination) -> ServiceDestination | None:
        port = destination.port, destination.protocol
        node_port = self._declared.get((family, "", *port)) if destination.is_external else None
        return self._declared.get((family, destination.address, *port), node_port)

    def identify(
        self, family: Family, destination: ServiceDestination, *, can_be_health_check: bool = False
    ) -> ServiceDestination:
        """Return the destination with the details that nftables mode's rules leave out.

        Those rules have nothing for a health check node port, and keep a Service port's name in a
        comment, which is cut off at a length limit.
        """
        if can_be_health_check:
            owner = self._declared.get((family, "", destination.port, destination.protocol))
            if owner and owner.is_health_check:
                return replace(owner, address=destination.address)
        owner = self._find(family, destination)
        if owner and owner.service[:MAX_COMMENT] == destination.service:
            return replace(destination, service=owner.service)
        return destination

    def compare(self, explanation: E) -> E:
        """Return the explanation with its destination identified, and stale or missing rules noted.

        A destination without an owner is taken to belong to no Service at all. Unless this object
        has all of the cluster's Services, check ``find`` first. Comparing twice changes nothing.
        """
        family = explanation.family
        destination = self.identify(
            family, explanation.destination, can_be_health_check=explanation.can_be_health_check
        )
        if destination.is_health_check:
            return replace(explanation, destination=destination)

        owner = self.find(explanation)
        result = explanation.result
        rules_result = reachability(explanation.trace)
        if not explanation.has_rules:
            fact = missing_rules_text(owner.service, family) if owner else "no Service uses it"
            if explanation.can_be_health_check and not explanation.passes_other_sources:
                result = rules_result
        elif destination.service and not owner and rules_result is not Reachability.FAILS:
            fact = _STALE
            result = Reachability.STALE
        else:
            return replace(explanation, destination=destination)

        hints = [hint for hint in explanation.hints if hint != POSSIBLE_HEALTH_CHECK]
        hints.append(f"According to {self._source}, {fact}")
        return replace(explanation, result=result, hints=tuple(unique(hints)))
