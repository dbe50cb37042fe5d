"""Test the ``kubectl onenth`` plugin against a real kubectl, API server, kubelets and agents."""

import contextlib
import dataclasses
import json
import re
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest
import yaml

from e2e.framework.cluster import Cluster
from e2e.framework.host import Host
from e2e.framework.kubectl import NAMESPACE, Object
from e2e.framework.rules import wait_programmed
from e2e.framework.services import Service, ServicePort, expose
from e2e.framework.shell import run, wait_for
from e2e.framework.traffic import connect
from e2e.framework.workloads import PORT
from tests.support.kubectl_onenth.plugin import install_plugin
from tests.support.paths import ROOT

FIREWALL = f"""
table inet e2e-firewall {{
    chain forward {{ type filter hook forward priority 10; tcp dport {PORT} drop; }}
}}
"""
#: A script that forks a background process listening on 127.0.0.1:7001, and then exits.
LISTEN_ON_LOCALHOST = """
import os, socket, time
server = socket.create_server(("127.0.0.1", 7001))
if not os.fork():
    os.setsid()
    os.closerange(0, 3)
    time.sleep(600)
"""


@dataclasses.dataclass(frozen=True)
class PluginRunner:
    """Runs ``kubectl onenth`` in the test namespace when called.

    Attributes:
        service: The Service to inspect, which has one pod on each node.
        pods: The Service's pods, keyed by node name.
    """

    environment: Mapping[str, str]
    service: Service
    pods: Mapping[str, Host]

    def __call__(self, command: str, *argv: str) -> subprocess.CompletedProcess[str]:
        argv = ("kubectl", "onenth", command, "-n", NAMESPACE, *argv)
        return run(*argv, env=self.environment, check=False)


@pytest.fixture(scope="module", name="plugin")
def _plugin(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> PluginRunner:
    """Install the plugin, and create an IPv4 Service with one pod on each of the three nodes."""
    if len(cluster.nodes) != 3 or "IPv4" not in cluster.families:
        pytest.skip("needs three nodes with IPv4")
    workload = cluster.workload("debugged", 3, cluster.nodes)
    service = expose(workload, ipFamilyPolicy="SingleStack", ipFamilies=["IPv4"])
    wait_programmed(cluster, service, 3)
    environment = install_plugin(tmp_path_factory.mktemp("bin"), cluster.kubectl.kubeconfig)
    return PluginRunner(environment, service, {pod.node: pod for pod in workload.pods()})


@contextlib.contextmanager
def firewall_on(node: Host) -> Iterator[None]:
    """During the block, make a node drop forwarded TCP packets bound for the test pods' port."""
    node.run("nft", "--file", "-", stdin=FIREWALL)
    try:
        yield
    finally:
        node.run("nft", "delete table inet e2e-firewall")


@contextlib.contextmanager
def without_route(node: Host, address: str) -> Iterator[None]:
    """Make ``address`` unreachable from a node during the block.

    This adds an ``unreachable`` host route. If the real route were deleted instead, the pod network
    would restore it on the next Node update.
    """
    node.run("python", "-c", _route_script("add", address))
    try:
        yield
    finally:
        node.run("python", "-c", _route_script("del", address))


def _route_script(command: str, address: str) -> str:
    """Return a Python script that adds or deletes an ``unreachable`` route.

    Node commands run in a container that has no ``ip`` binary.
    """
    route = f"{command!r}, dst='{address}/32', type='unreachable'"
    return f"import pyroute2; pyroute2.IPRoute().route({route})"


def test_one_command_names_each_broken_node_and_its_cause(
    cluster: Cluster, plugin: PluginRunner
) -> None:
    """One node has a firewall rule, one has lost the route to an endpoint, and one has no agent."""
    first, second, third = cluster.nodes
    unreachable = plugin.pods[third.name].ips["IPv4"]

    with firewall_on(first), without_route(second, unreachable), cluster.agents.removed_from(third):
        result = plugin("explain", f"svc/{plugin.service.name}", "--connect", "-o=wide")

    print(result.stdout, result.stderr)  # noqa: T201  shown after a failure, and with -s
    verdict, *rest = result.stdout.splitlines()
    text = " ".join(" ".join(rest).split())
    assert f"on {second.name}: no route to {unreachable}" in verdict
    assert f"fail on {first.name}: dropped by inet e2e-firewall forward rule 1" in text
    assert f"{third.name}: no agent pod found" in text
    assert result.returncode == 1


def test_explain_from_a_pod_finds_a_firewall_on_an_endpoint_node(
    cluster: Cluster, plugin: PluginRunner
) -> None:
    """The client's node is healthy, but a third of its connections go to a node that drops them."""
    broken, healthy, _ = cluster.nodes
    client = f"pod/{plugin.pods[healthy.name].name}"

    with firewall_on(broken):
        result = plugin("explain", f"svc/{plugin.service.name}", "--from", client, "--connect")

    verdict, rule, *_ = result.stdout.splitlines()
    cause = f"connections fail on {broken.name}: dropped by inet e2e-firewall forward rule 1"
    assert cause in verdict, result
    assert (rule.strip(), result.returncode) == (f"The rule: tcp dport {PORT} drop", 1)


def test_a_healthy_service_and_its_dns_lookup_pass_from_a_pod(plugin: PluginRunner) -> None:
    """``explain`` reports success, with no "The result assumes ..." caveat.

    The plugin would add that caveat if it couldn't get the pod's DNS settings from the kubelet.
    """
    client = f"pod/{next(iter(plugin.pods.values())).name}"

    result = plugin(
        "explain", f"svc/{plugin.service.name}", "--from", client, "--connect", "-o=wide"
    )

    assert ": connections pass on " in result.stdout.splitlines()[0], result
    assert "Probes from pod " in result.stdout, result
    assert ("assumes" in result.stdout, result.returncode) == (False, 0)


@pytest.mark.parametrize(
    ("port", "cause"),
    [
        (7001, "7001/TCP is reachable only on localhost"),
        (7002, "targetPort is 7002, but the pods listen on 8080"),
    ],
)
def test_explain_tells_a_localhost_only_server_from_a_wrong_target_port(
    cluster: Cluster, plugin: PluginRunner, port: int, cause: str
) -> None:
    """The pod listens on 127.0.0.1:7001 and on its declared port 8080, but not on 7002.

    From outside the pod, 7001 and 7002 both refuse connections. The plugin tells them apart with a
    port-forward, which can reach the pod's localhost.
    """
    workload = cluster.workload(f"local-{port}", 1, cluster.nodes[:1])
    (pod,) = workload.pods()
    pod.run("python", "-c", LISTEN_ON_LOCALHOST)
    ports = [ServicePort(80, port)]
    service = expose(workload, ports=ports, ipFamilyPolicy="SingleStack", ipFamilies=["IPv4"])
    wait_programmed(cluster, service, 1)

    result = plugin("explain", f"svc/{service.name}", "--connect")

    assert cause in result.stdout.splitlines()[0], result


def test_top_sums_the_connections_of_all_nodes(cluster: Cluster, plugin: PluginRunner) -> None:
    """Three nodes open 10 connections each, so the total must grow by 30.

    It doesn't start at 0, because the probes of earlier tests count too.
    """

    def endpoints() -> list[Object]:
        result = plugin("top", f"svc/{plugin.service.name}", "--interval=0.1s", "-o", "json")
        (port,) = json.loads(result.stdout)["ports"]
        return list(port["endpoints"])

    before = endpoints()
    for node in cluster.nodes:
        assert connect(node, plugin.service.ip, 80, 10).answered == 10

    after = endpoints()

    assert sum(each["total"] for each in after) - sum(each["total"] for each in before) == 30
    assert {each["pod"] for each in after} == {pod.name for pod in plugin.pods.values()}


def test_verify_finds_no_problems_on_any_node(cluster: Cluster, plugin: PluginRunner) -> None:
    """The plugin must combine results from nodes with different proxy modes and backends."""
    cluster.agents.wait_until_no_service_fails(cluster.nodes)

    result = plugin("verify", "-A", "--connect")

    assert re.match(r"no problems found (in what was checked )?on all 3 nodes\n", result.stdout), (
        result
    )
    assert result.returncode == 0


def test_the_published_roles_are_sufficient_and_exec_is_necessary(
    cluster: Cluster, plugin: PluginRunner, tmp_path: Path
) -> None:
    """deploy/plugin-rbac.yaml has a ClusterRole for reading objects and a Role for pods/exec.

    With only the ClusterRole, the plugin says which permission is missing. With both, ``status``
    lists every node and ``explain`` can read NetworkPolicies.
    """
    cluster.kubectl("-n", NAMESPACE, "create", "serviceaccount", "debugger")
    token = cluster.kubectl("-n", NAMESPACE, "create", "token", "debugger").strip()
    config = yaml.safe_load(cluster.kubectl("config", "view", "--minify", "--flatten"))
    config["users"][0]["user"] = {"token": token}
    kubeconfig = tmp_path / "kubeconfig"
    kubeconfig.write_text(yaml.safe_dump(config), "utf-8")
    roles = list(yaml.safe_load_all((ROOT / "deploy/plugin-rbac.yaml").read_text("utf-8")))
    for binding in roles[1::2]:
        binding["subjects"] = [
            {"kind": "ServiceAccount", "namespace": NAMESPACE, "name": "debugger"}
        ]

    policy = {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"namespace": NAMESPACE, "name": "service-port"},
        "spec": {"podSelector": {}, "ingress": [{"ports": [{"port": 80}]}]},
    }

    def status_with(objects: slice, permission: str) -> subprocess.CompletedProcess[str]:
        cluster.kubectl.apply(roles[objects])
        question = ("kubectl", f"--kubeconfig={kubeconfig}", "auth", "can-i", *permission.split())
        wait_for(permission, lambda: run(*question, env=plugin.environment))
        return plugin("status", f"--kubeconfig={kubeconfig}")

    try:
        denied = status_with(slice(2), "list nodes")
        allowed = status_with(slice(4), "create pods --subresource=exec -n kube-system")
        cluster.kubectl.apply([policy])
        explained = plugin("explain", f"svc/{plugin.service.name}", f"--kubeconfig={kubeconfig}")
    finally:
        cluster.kubectl("-n", NAMESPACE, "delete", "networkpolicies", "--all")
        cluster.kubectl.delete(roles)
        cluster.kubectl("-n", NAMESPACE, "delete", "serviceaccount", "debugger")

    assert "needs the get and create verbs on pods/exec" in " ".join(denied.stderr.split())
    assert "/service-port selects the pods" in explained.stdout.splitlines()[0]
    rows = re.findall(r"^(\S+) +(?:iptables|nftables) +\d\S+ ", allowed.stdout, re.MULTILINE)
    assert (sorted(rows), allowed.returncode) == (sorted(node.name for node in cluster.nodes), 0)
