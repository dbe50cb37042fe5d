"""Tests for comparing the ``onenth-failover`` nftables table with its desired contents.

The contents depend on the ``failover`` setting, whose *levels* are ``none``, ``retry``, ``eject``
and ``full``. From ``retry`` up, the table lists *alternates*: endpoints on which a failed
connection attempt can be retried. From ``eject`` up, it also records *ejected* endpoints, which are
out of rotation because their node is unreachable. Each difference from the desired contents is
reported as a *finding*.
"""

from __future__ import annotations

from typing import Any

from agent.cluster.objects import Kind
from agent.diagnostics.failover.actual_table import (
    ActualTable,
)
from agent.failover import rules, sets
from agent.failover.elements import all_elements
from agent.nft.chain import comment_of
from agent.state.destinations import Destinations
from agent.state.model import FailoverLevel, Family, NodeConfig
from agent.state.store import Store
from tests.support.objects import NODE, convert, endpoint_slice, port, service

WEB = "10.96.0.1"
PODS = ("10.64.0.1", "10.64.0.2", "10.64.0.3")


def web_store() -> Store:
    """Return a cluster state with one Service, which has node port 30080 and endpoints ``PODS``."""
    store = Store(NODE)
    web: Any = convert(
        Kind.SERVICE, service("web", WEB, type="NodePort", ports=[port(node_port=30080)])
    )
    pods: Any = convert(Kind.SLICE, endpoint_slice("web", *PODS))
    store.put_service(web)
    store.put_slice(pods)
    return store


def destinations(store: Store) -> Destinations:
    result = Destinations()
    result.update(store, NodeConfig(family=Family.V4, name=NODE))
    return result


def correct_table(level: FailoverLevel) -> ActualTable:
    """Return the table that the agent would write for ``web_store`` at the given level."""
    chains = rules.chains(Family.V4, level)
    return ActualTable(
        family=Family.V4,
        sets=frozenset(text.split()[1] for text in sets.declarations(level)),
        comments={
            name: [comment_of(rule) for rule in chain.rules] for name, chain in chains.items()
        },
        elements=frozenset(all_elements(destinations(web_store()), level)),
    )
