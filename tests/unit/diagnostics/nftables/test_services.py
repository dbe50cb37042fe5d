"""Tests for inferring the Services from a parsed nftables table, and for checking their rules.

The hand-built tables follow the layout of kube-proxy 1.34.
"""

from __future__ import annotations

import pytest

from agent.diagnostics.checks.service_index import DispatchAction, PodDetection
from agent.diagnostics.nftables.rule import (
    Comparison,
    Concatenation,
    ListedRule,
    ListedSet,
    ListedTable,
    MetaKey,
    Payload,
    SetElement,
    SetReference,
    Statement,
    Verdict,
)
from agent.diagnostics.nftables.services import index_services
from agent.state.model import DetectLocal, Family

CHAIN = "service-ULMVA6XW-shop/web/tcp/http"


def table(*statements: Statement, **sets: tuple[SetElement, ...]) -> ListedTable:
    """Build a table with one rule, made of ``statements``, in the chain of ``shop/web:http``.

    Each keyword argument adds a set or map: ``service_ips`` becomes ``service-ips``.
    """
    return ListedTable(
        family="ip",
        name="kube-proxy",
        handle=1,
        chains={CHAIN: [ListedRule(1, "", statements)]},
        sets={name.replace("_", "-"): ListedSet(elements) for name, elements in sets.items()},
    )


def test_service_name_comes_from_the_target_chain_or_the_element_comment() -> None:
    served = SetElement(Concatenation(("10.96.0.1", "tcp", 80)), Verdict("goto", CHAIN))
    refused = SetElement(Concatenation(("tcp", 30080)), Verdict("goto", "reject-chain"), "shop/db")

    index = index_services(
        Family.V4, table(service_ips=(served,), no_endpoint_nodeports=(refused,))
    )

    assert [(entry.service, entry.destination, entry.treatment) for entry in index.entries] == [
        ("shop/web:http", "10.96.0.1:80/tcp", DispatchAction.TRANSLATE),
        ("shop/db", "node port 30080/tcp", DispatchAction.REFUSE),
    ]


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("cbr0", PodDetection(DetectLocal.BRIDGE, "cbr0")),
        ("cali*", PodDetection(DetectLocal.PREFIX, "cali")),
    ],
)
def test_detect_local_mode_is_inferred_from_iifname(name: str, expected: PodDetection) -> None:
    rules = table(Comparison(MetaKey("iifname"), "!=", name))

    assert index_services(Family.V4, rules).pod_detection == expected


def test_node_ports_have_no_address_if_the_address_set_is_empty() -> None:
    """An empty tuple means that no IP serves node ports, whereas None means no restriction."""
    restricted = table(Comparison(Payload("ip", "daddr"), "==", SetReference("nodeport-ips")))

    assert index_services(Family.V4, restricted).node_port_ips == ()
    assert index_services(Family.V4, table()).node_port_ips is None
