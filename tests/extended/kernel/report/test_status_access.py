"""Test who can read the agent's status, with each kind of metrics address."""

import json

import pytest

from agent.addresses import bracketed
from agent.diagnostics.testbed.testbed import NODE_IPS
from tests.support.commands import onenth
from tests.support.netns.connections import DialTarget, dial
from tests.support.netns.running import HOST_IPS, Host, fetch
from tests.support.netns.small_cluster import SmallCluster
from tests.support.netns.users import NOBODY
from tests.support.objects import NODE, endpoint, endpoint_slice, service
from tests.support.wait import until

SPECIFIC = (f"{HOST_IPS[0]}:10249", f"[{HOST_IPS[1]}]:10249")
WILDCARDS = ("0.0.0.0:10249", "[::]:10249")


@pytest.mark.parametrize("address", [*SPECIFIC, *WILDCARDS, "[::1]:10249", "127.0.0.1:0", ""])
def test_the_status_command_works_with_any_metrics_address(host: Host, address: str) -> None:
    flag = f"--metrics-bind-address={address}"
    host.agent(flag).start()

    result = host.namespace.call(onenth, "status", flag, "-o", "json")

    assert json.loads(result.stdout)["facts"]["node"] == NODE


def test_the_status_command_works_if_the_health_server_has_the_same_port(host: Host) -> None:
    flags = f"--metrics-bind-address={HOST_IPS[0]}:10256", "--healthz-bind-address=127.0.0.1:10256"
    host.agent(*flags).start()

    result = host.namespace.call(onenth, "status", *flags, "-o", "json")

    assert json.loads(result.stdout)["facts"]["node"] == NODE


@pytest.mark.parametrize("address", SPECIFIC)
def test_a_specific_address_leaves_the_page_to_port_forwarding(host: Host, address: str) -> None:
    """Port forwarding connects to localhost. The node's own IP could be a masqueraded pod."""
    host.agent(f"--metrics-bind-address={address}").start()

    assert fetch(host.namespace, "http://127.0.0.1:10249/statusz").status == 200
    assert fetch(host.namespace, f"http://{address}/statusz").status == 403
    assert fetch(host.namespace, f"http://{address}/metrics").status == 200


@pytest.mark.parametrize("backend", ["nft", "nftables"])
def test_a_pod_gets_the_metrics_but_not_the_status(backend: str) -> None:
    flags = ("--metrics-bind-address=0.0.0.0:10249", "--masquerade-all")
    with SmallCluster(backend, *flags) as cluster:
        ports = [{"name": "http", "port": 10249}]
        cluster.put(
            service("agent", "10.96.3.1", ports=ports),
            endpoint_slice("agent", endpoint(NODE_IPS[0]), ports=ports),
        )
        pod = cluster.testbed.pods[0].namespace

        for ip in (NODE_IPS[0], "10.96.3.1"):
            assert fetch(pod, f"http://{ip}:10249/metrics").status == 200
            assert fetch(pod, f"http://{ip}:10249/statusz").status == 403


@pytest.mark.parametrize("server", ["127.0.0.1", "::1"])
def test_only_root_reads_the_addresses_of_failing_clients(server: str) -> None:
    with SmallCluster("nft", "--metrics-bind-address=[::]:10249") as cluster:
        cluster.put(service("empty", "10.96.3.1"))
        node, pod = cluster.testbed.node, cluster.testbed.pods[0]

        def clients(user: int) -> list[list[str]]:
            curl = ["curl", "--silent", f"http://{bracketed(server)}:10249/statusz"]
            status = json.loads(node.run(["setpriv", f"--reuid={user}", *curl]).stdout)
            return [row["clients"] for row in status["failingServices"]]

        def fail_and_read() -> list[list[str]]:
            dial(pod.namespace, {"call": DialTarget("10.96.3.1", 80)})
            return clients(0)

        until(lambda: fail_and_read() == [[pod.ips[0]]])
        assert clients(NOBODY) == [[]]
