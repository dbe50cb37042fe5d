"""Test the DNS problems that ``kubectl onenth explain`` detects without sending a query."""

import pytest

from tests.support import objects
from tests.support.kubectl_onenth.exec_cluster import ExecCluster, pod
from tests.support.kubectl_onenth.plugin import healthy_nodes, kubectl_onenth, web_objects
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
    ("name", "verdict"),
    [
        (
            "db.example.com.",
            "no connection was checked; an alias for db.example.com (not resolved)",
        ),
        ("web.shop", "an alias for web.shop (not resolved)"),
        ("192.0.2.7", "externalName is 192.0.2.7, which is not a valid DNS name"),
    ],
)
def test_an_external_name_service_is_not_resolved_without_connect(
    cluster: ExecCluster, name: str, verdict: str
) -> None:
    alias = objects.service("db", "10.96.0.9", namespace="shop")
    alias["spec"] = {"type": "ExternalName", "externalName": name}
    cluster.reset(healthy_nodes(2), *web_objects(), alias)

    result = kubectl_onenth(cluster, "explain", "svc/db")

    assert (verdict in result.stdout.splitlines()[0], result.exit_code) == (True, 0)
