"""Test how the CLI commands handle the ``onenth-failover`` nftables table.

The agent uses this table in both proxy modes to retry failed connection attempts, and to list the
endpoints that it has *ejected*: taken out of rotation because their node is unreachable.

``--failover`` sets the failover *level*: ``none``, ``retry``, ``eject`` or ``full``, each including
the previous ones. A *finding* is a problem that ``verify`` reports.
"""

import json
import signal
import socket
from typing import Any

import pytest

from agent.diagnostics.testbed.namespaces import Namespace
from tests.support.commands import onenth
from tests.support.netns.running import NFTABLES, Host
from tests.support.netns.small_cluster import SmallCluster
from tests.support.objects import OTHER_NODE, endpoint, endpoint_slice, port, service
from tests.support.wait import until

WEB = "10.96.0.1"
TABLE = "ip onenth-failover"
SERVICE = service("web", WEB, type="NodePort", ports=[port(node_port=30080)])


def output(node: Namespace, *arguments: str) -> str:
    """Run an onenth command in the node's network namespace, and return its stdout."""
    return node.call(lambda: onenth(*arguments)).stdout


def as_json(node: Namespace, *arguments: str) -> Any:
    """Run an onenth command on the node, for IPv4 only, and return its parsed JSON output."""
    return json.loads(output(node, *arguments, "-4", "-ojson"))


@pytest.mark.parametrize("backend", ["nft", NFTABLES])
def test_commands_show_an_ejected_endpoint_and_find_no_drift(backend: str) -> None:
    """An ejected endpoint is left out of the rules on purpose, so its absence isn't a problem.

    To trigger an ejection, the test disconnects a remote node that hosts one of the Service's
    endpoints, and then sends traffic to the Service.
    """
    with SmallCluster(backend, "--failover", "eject") as cluster:
        node = cluster.testbed.node
        *alive, client = cluster.testbed.pods
        (dead,) = cluster.testbed.remote_pods
        pods = [*(endpoint(pod.ips[0]) for pod in alive), endpoint(dead.ips[0], OTHER_NODE)]
        cluster.put(SERVICE, endpoint_slice("web", *pods))
        until(lambda: cluster.agent.metric("onenth_failover_nodes", state="answering"))
        cluster.testbed.client.run(["ip", "link", "set", "node-2", "down"])
        cluster.testbed.start_client(client.namespace, WEB, 80, count=40, concurrency=40, timeout=5)
        until(lambda: dead.ips[0] in node.run(["nft", f"list set {TABLE} ejected"]).stdout)
        report = json.loads(output(node, "verify", "-ojson"))
        explained = json.loads(output(node, "explain", "default/web", "-ojson"))
        rows = as_json(node, "top", "--once", "--interval=0", "--filter=web")["rows"]

    assert [each for each in report["findings"] if each["kind"] != "route-missing"] == []
    assert report["families"][0]["failover"] == "eject"
    assert report["families"][0]["ejected"] == {"default/web": [dead.ips[0]]}
    assert explained["ejected"] == [dead.ips[0]]
    assert [each["endpoint"] for each in rows[0]["endpoints"] if each["ejected"]] == [
        f"{dead.ips[0]}:8080"
    ]


def test_cleanup_removes_only_an_unused_table(host: Host) -> None:
    node = host.namespace
    host.api.put(SERVICE, endpoint_slice("web", "10.64.0.1", "10.64.0.2"))
    agent = host.agent().start()
    until(lambda: "onenth-failover" in node.run(["nft", "list tables"]).stdout)
    assert output(node, "cleanup", "--leftovers") == "nothing to remove\n"
    agent.stop(signal.SIGKILL)
    assert output(node, "cleanup", "--leftovers") == "nothing to remove\n"

    with node.call(lambda: socket.create_server(("", 10256))):  # pretend that kube-proxy runs
        preview = output(node, "cleanup", "--force", "--dry-run")
        assert f"would remove nftables table {TABLE}" in preview
        assert f"removed nftables table {TABLE}" in output(node, "cleanup", "--leftovers")
    assert "onenth-failover" not in node.run(["nft", "list tables"]).stdout


def test_top_reports_a_destination_whose_only_endpoint_refuses() -> None:
    with SmallCluster(NFTABLES) as cluster:
        node = cluster.testbed.node
        server, _, client = cluster.testbed.pods
        closed = [{"name": SERVICE["spec"]["ports"][0]["name"], "port": 1, "protocol": "TCP"}]
        cluster.api.put(SERVICE, endpoint_slice("web", server.ips[0], ports=closed))
        cluster.settle()
        text = "default/web 80/TCP: refused"

        def is_reported(*command: str) -> bool:
            """Trigger a refused connection, and return whether the command's output reports it."""
            with pytest.raises(ConnectionRefusedError):
                client.namespace.call(socket.create_connection, (WEB, 80))
            return text in output(node, *command)

        until(lambda: is_reported("top", "--once", "--interval", "0.1"))


def test_cleanup_dry_run_mentions_the_table_that_would_protect_localhost(
    namespace: Namespace,
) -> None:
    namespace.run(["nft", "add table ip onenth"])
    namespace.write_sysctl("net/ipv4/conf/all/route_localnet", 1)

    assert "ip onenth-loopback: it protects" in output(namespace, "cleanup", "--dry-run")
