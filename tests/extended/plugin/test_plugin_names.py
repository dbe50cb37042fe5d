"""Test the DNS problems that ``kubectl onenth explain`` detects without sending a query."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from tests.support import objects
from tests.support.fakes.exec_cluster import pod
from tests.support.plugin import healthy_nodes, kubectl_onenth, web_objects

if TYPE_CHECKING:
    from tests.support.fakes.exec_cluster import ExecCluster
    from tests.support.objects import Object


def with_dns_servers(*servers: str) -> Object:
    """Return the pod spec fields that replace the cluster DNS with the given DNS servers."""
    config = {"nameservers": servers, "searches": ["shop.svc.cluster.local"]}
    return {"dnsPolicy": "None", "dnsConfig": config}


@pytest.mark.parametrize(
    ("spec", "cause"),
    [
        ({"dnsPolicy": "Default"}, "its dnsPolicy is Default"),
        (with_dns_servers("8.8.8.8"), "the DNS server 8.8.8.8 instead of the DNS Service"),
    ],
)
def test_untested_dns_settings_of_a_pod_get_at_most_a_note(
    cluster: ExecCluster, spec: Object, cause: str
) -> None:
    client = pod("client", "node-1", "10.64.0.77")
    client["spec"] |= spec
    cluster.reset(healthy_nodes(2), *web_objects(), client)

    result = kubectl_onenth(cluster, "explain", "svc/web", "--from=pod/client")

    assert (cause in result.stdout.splitlines()[0], result.exit_code) == (True, 0)


@pytest.mark.parametrize(
    ("name", "verdict", "status"),
    [
        ("db.example.com.", "an alias for db.example.com (not resolved); no connection was", 0),
        ("web.shop.svc.cluster.local", "an alias for shop/web: the rules are up to date", 0),
        ("wbe.shop.svc.cluster.local", "an alias for shop/wbe: there is no Service wbe", 1),
        ("db.shop.svc.cluster.local", "leads to a loop or too many aliases", 1),
        ("web.shop", "an alias for web.shop (not resolved)", 0),
        ("192.0.2.7", "externalName is 192.0.2.7, which is not a valid DNS name", 0),
    ],
)
def test_an_external_name_service_fails_only_if_its_target_cannot_resolve(
    cluster: ExecCluster, name: str, verdict: str, status: int
) -> None:
    alias = objects.service("db", "10.96.0.9", namespace="shop")
    alias["spec"] = {"type": "ExternalName", "externalName": name}
    cluster.reset(healthy_nodes(2), *web_objects(), alias)

    result = kubectl_onenth(cluster, "explain", "svc/db")

    assert (verdict in result.stdout.splitlines()[0], result.exit_code) == (True, status)
