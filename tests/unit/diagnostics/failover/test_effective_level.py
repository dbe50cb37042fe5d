"""Tests for the failover level that ``onenth explain`` shows for a Service IP or node port.

The levels are ``none``, ``retry`` (retry failed TCP connection attempts), ``eject`` (also stop
using endpoints on unreachable nodes) and ``full`` (eject even for Services with session affinity).
Each node is configured with a level. If a Service gets a lower one, for example because of its
``onenth.dev/failover`` annotation, ``explain`` says why.
"""

from __future__ import annotations

import pytest

from agent.diagnostics.checks.explain_target import ServiceDestination
from agent.diagnostics.checks.service_index import ServiceIndex
from agent.diagnostics.failover.actual_table import ActualTable
from agent.diagnostics.failover.effective_level import effective_level
from agent.diagnostics.top.failover import Refusals
from agent.failover.sets import declarations
from agent.state.model import FailoverLevel, Family

NONE, RETRY, EJECT, FULL = FailoverLevel


@pytest.mark.parametrize(
    ("node", "protocol", "sets", "endpoints", "allowed", "expected"),
    [
        (EJECT, "tcp", ["retry", "eject"], 2, None, "eject "),
        (
            EJECT,
            "tcp",
            ["retry"],
            2,
            RETRY,
            "retry the Service has the annotation onenth.dev/failover: retry",
        ),
        (
            EJECT,
            "udp",
            [],
            2,
            RETRY,
            "none the Service has the annotation onenth.dev/failover: retry",
        ),
        (
            RETRY,
            "tcp",
            [],
            2,
            None,
            (
                "none the annotation onenth.dev/failover probably lowers it; add --manifests or"
                " --kubeconfig to check the Service"
            ),
        ),
        (EJECT, "tcp", [], 1, RETRY, "none it has fewer than two usable endpoints"),
        (
            RETRY,
            "tcp",
            [],
            2,
            EJECT,
            "none it is missing from the onenth-failover table; see 'onenth verify'",
        ),
        (
            RETRY,
            "udp",
            [],
            2,
            None,
            "none only TCP connections are retried, and UDP requires level eject",
        ),
        (FULL, "tcp", ["retry", "eject"], 2, None, "full "),
        (
            FULL,
            "udp",
            ["eject"],
            2,
            EJECT,
            "eject the Service has the annotation onenth.dev/failover: eject",
        ),
        (EJECT, "sctp", [], 2, None, "none SCTP has no failover"),
    ],
)
def test_level_below_the_node_level_comes_with_a_reason(
    *,
    node: FailoverLevel,
    protocol: str,
    sets: list[str],
    endpoints: int,
    allowed: FailoverLevel | None,
    expected: str,
) -> None:
    """Check the failover level that is shown for a node port, and the reason given for it.

    Args:
        node: The level that the node is configured with.
        protocol: The node port's protocol.
        sets: The nftables sets that list the port. For TCP, "retry" means ``retry-tcp-node-ports``.
        endpoints: The number of usable endpoints.
        allowed: The highest level that the Service's annotation permits, or None if the Service
            object isn't available.
        expected: The level and the reason, separated by a space.
    """
    table = ActualTable(
        family=Family.V4,
        sets=frozenset(declaration.split()[1] for declaration in declarations(node)),
        comments={},
        elements=frozenset((f"{level}-{protocol}-node-ports", (30080,)) for level in sets),
    )
    destination = ServiceDestination("shop/web", "", 30080, protocol)
    services = ServiceIndex(family=Family.V4)
    result = effective_level(table, destination, services, endpoints=endpoints, allowed=allowed)

    assert f"{result.level} {result.reason}" == expected


def test_session_affinity_is_given_as_the_reason_for_lowering_eject_to_retry() -> None:
    table = ActualTable(
        family=Family.V4,
        sets=frozenset({"ejected"}),
        comments={},
        elements=frozenset({("retry-tcp-node-ports", (30080,))}),
    )
    destination = ServiceDestination("shop/web", "", 30080, "tcp")
    services = ServiceIndex(family=Family.V4)
    result = effective_level(
        table, destination, services, endpoints=2, allowed=FULL, has_affinity=True
    )

    assert result.level == "retry"
    assert result.reason == "only level full ejects endpoints of a Service with session affinity"


@pytest.mark.parametrize(("endpoints", "is_reported"), [(1, True), (2, False)])
def test_refuses_all_note_requires_a_refusal_from_every_endpoint(
    endpoints: int, *, is_reported: bool
) -> None:
    """``explain`` says that a Service "refuses all connections" only if every endpoint refused one.

    A Service can still work even if the last reply from any of its endpoints was a refusal. For
    example, the ICMP error for a dead endpoint counts as a refusal, and can arrive seconds after
    the client's retry has reached a healthy endpoint.
    """
    web = "10.96.0.1", 80
    refusals = Refusals(frozenset({(*web, "10.64.0.1")}), frozenset({web}))
    table = ActualTable(
        family=Family.V4, sets=frozenset(), comments={}, elements=frozenset(), refusals=refusals
    )
    destination = ServiceDestination("shop/web", *web, "tcp")
    services = ServiceIndex(family=Family.V4)
    result = effective_level(table, destination, services, endpoints=endpoints, allowed=RETRY)

    assert any("refuses all" in note for note in result.notes) is is_reported
