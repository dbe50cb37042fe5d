"""Tests that a tenant with write access to one namespace can't disrupt other Services.

Objects go through a real kube-apiserver, so the agent only sees what passes its validation. An
*extreme* is a boundary value for one field, such as a huge list or a special IP. A fixed sample of
them is tested by default; set ``ALL_EXTREMES=1`` to test them all.
"""

import contextlib
import itertools
import json
import os
import random
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.diagnostics.testbed.namespaces import Namespace, owned_name
from kubectl_onenth.api.cluster_client import ClusterClient
from kubectl_onenth.api.kubeconfig import load_context
from tests.extended.kernel.proxy import extreme_objects
from tests.extended.kernel.proxy.extreme_objects import TENANT, Extreme, ordinary
from tests.support import programs
from tests.support.netns.forked import run_onenth
from tests.support.netns.running import HOST_IPS, NFTABLES, RunningAgent
from tests.support.objects import FAMILIES, NODE, Object, endpoint_slice, service
from tests.support.real_api_server import PORT, RealApiServer, collection_of, path_of
from tests.support.wait import DEADLINE, until

#: The extremes are split into this many batches. Only the first runs by default.
BATCHES = 60
SAMPLE = range(1)
KINDS = ("Service", "EndpointSlice", "Node")
PROTOBUF = "application/vnd.kubernetes.protobuf"
API_SERVER_IP = "192.0.2.1"
NETWORK = f"""
link set lo up
link add eth0 up type veth peer name peer
link set peer up
address add {HOST_IPS[0]} dev eth0
address add {API_SERVER_IP} dev eth0
route add 0.0.0.0/0 dev eth0
route add ::/0 dev eth0
"""
EXPECTED_ERRORS = {"Node not found", "Service too large, only partially served"}
_NUMBERS = itertools.count(1)


class Cluster:
    """A node that runs an agent and a real API server.

    The Service default/harmless represents the other tenants, and must keep working.
    """

    def __init__(self, api: RealApiServer, directory: Path) -> None:
        self.api = api
        self.agent: RunningAgent
        self._directory = directory
        self._kubeconfig = api.kubeconfig(address=f"{API_SERVER_IP}:{PORT}")
        self._flags = ("--kubeconfig", str(self._kubeconfig), "--cluster-cidr", "10.0.0.0/16")

    def start_agent(self, backend: str) -> None:
        """Flush the node's nftables ruleset, start an agent, and wait until it is ready."""
        self.api.namespace.run(["nft", "flush", "ruleset"])
        self.agent = RunningAgent(
            self.api.namespace, self._directory, None, *self._flags, backend=backend
        )
        self.agent.start()

    def send(self, obj: Object, body: bytes | None = None) -> bool:
        """Write an object and its status, if any, and return whether the API server accepted them.

        Everything but the Node is written as the tenant. ``body`` overrides the JSON sent for
        ``obj``.
        """
        body = body or json.dumps(obj).encode()
        if obj["kind"] == "Node":  # a tenant can't update the Node, but its kubelet can
            return all(
                self.api.request("PUT", f"/api/v1/nodes/{NODE}{part}", body).status == 200
                for part in ("", "/status")
            )
        if self.api.request("POST", collection_of(obj), body, user="tenant").status != 201:
            return False
        if "status" not in obj:
            return True
        return self.api.request("PUT", f"{path_of(obj)}/status", body, user="tenant").status == 200

    def send_extreme(self, extreme: Extreme) -> bool:
        """Write an object with the extreme value, and return whether the API server accepted it.

        An accepted Service also gets ordinary EndpointSlices, and an accepted slice gets a Service.
        """
        name = f"extreme-{next(_NUMBERS)}"
        family = "IPv6" if ":" in str(extreme.value) else "IPv4"
        obj = ordinary(extreme.kind, name, family)
        extreme_objects.apply(extreme, obj)
        if not self.send(obj):
            return False
        if extreme.kind == "EndpointSlice":
            assert self.send(ordinary("Service", name))
        elif extreme.kind == "Service":
            assert all(self.send(ordinary("EndpointSlice", name, family)) for family in FAMILIES)
        elif extreme.path[0] == "spec":  # recreate the Node, as some fields can only be set once
            self.api.delete("Node", NODE)
            self.api.put(ordinary("Node", NODE))
        return True

    def change_harmless_service(self) -> None:
        """Give default/harmless a new port and endpoint, and wait until both are in the rules."""
        number = next(_NUMBERS)
        port, ip = 40_000 + number, f"10.0.{100 + number // 250}.{number % 250 + 1}"
        self.api.put(
            service("harmless", "10.96.0.10", ports=[{"port": port}]),
            endpoint_slice("harmless", ip),
        )

        def is_written() -> bool:
            rules = str(self.agent.tables())
            return str(port) in rules and ip in rules

        until(is_written, what=self.agent.recent_log)

    def assert_others_are_served(self) -> None:
        """Check that the agent still syncs, then restart it in the other proxy mode and recheck.

        Also check that the diagnostic commands and the kubectl plugin's API client still work.
        """
        self._assert_agent_works()
        self.agent.close()
        self.start_agent("nft" if self.agent.backend == NFTABLES else NFTABLES)
        self._assert_agent_works()
        self._assert_commands_work()

    def _assert_agent_works(self) -> None:
        self.change_harmless_service()
        self.api.namespace.call(socket.create_connection, (API_SERVER_IP, PORT), DEADLINE).close()
        errors = {line["event"] for line in self.agent.logs() if line["level"] == "error"}
        assert errors <= EXPECTED_ERRORS, self.agent.recent_log()
        assert self.agent.metrics()

    def _assert_commands_work(self) -> None:
        self._onenth("status")
        assert "default/harmless" in self._onenth("explain", "default/harmless")
        report = json.loads(self._onenth("verify", "-o", "json"))
        # The Node has no IPv6 address, which is rightly reported once a Service needs one.
        kinds = {finding["kind"] for finding in report["findings"]}
        assert kinds <= {"node-ports-closed"}, report["findings"]
        self.api.namespace.call(self._assert_plugin_reads_objects)

    def _assert_plugin_reads_objects(self) -> None:
        context = load_context(str(self.api.kubeconfig("admin")), "")
        client = ClusterClient(context, DEADLINE, warn=lambda _: None)
        assert [node.metadata.name for node in client.nodes()] == [NODE]
        for listed in client.services(TENANT):
            assert client.service_facts(f"{TENANT}/{listed.metadata.name}")

    def render_saved_objects(self) -> str:
        """Return the output of ``onenth render`` for a ``kubectl get`` dump of the objects."""
        argv = [programs.require("kubectl"), f"--kubeconfig={self._kubeconfig}", "get", "-A"]
        argv += [f"--cache-dir={self._directory}", "services,endpointslices,nodes", "-o", "json"]
        path = self._directory / "objects.json"
        path.write_text(self.api.namespace.run(argv).stdout, "utf-8")
        return self._onenth("render", "--manifests", str(path), "--allowed-external-ips=all")

    def _onenth(self, *arguments: str) -> str:
        done = run_onenth(self.api.namespace, *arguments)
        assert done.stdout, done.stderr
        assert "Traceback" not in done.stderr
        return done.stdout


@pytest.fixture(name="api", scope="module")
def _api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealApiServer]:
    """Yield a real kube-apiserver on which the user "tenant" can write to one namespace."""
    with contextlib.closing(Namespace.create(owned_name("api"))) as namespace:
        namespace.ip(NETWORK)
        namespace.write_sysctl("net/ipv4/ip_forward", 1)
        namespace.write_sysctl("net/ipv6/conf/all/forwarding", 1)
        with RealApiServer(namespace, tmp_path_factory.mktemp("server") / "api") as api:
            api.put({"kind": "Namespace", "metadata": {"name": TENANT}})
            api.put_role("writer", ["*"], ["services", "services/status", "endpointslices", "pods"])
            api.grant("tenant", "writer", TENANT)
            path = f"/api/v1/namespaces/{TENANT}/services"
            until(lambda: api.request("GET", path, user="tenant").status == 200)
            yield api


@pytest.fixture(name="cluster")
def _cluster(api: RealApiServer, tmp_path: Path) -> Iterator[Cluster]:
    """Yield a cluster with no agent yet. Afterward, delete its Node and the tenant's objects."""
    cluster = Cluster(api, tmp_path)
    api.put(ordinary("Node", NODE))
    yield cluster
    cluster.agent.close()
    api.delete("Node", NODE)
    for kind in ("Service", "EndpointSlice"):
        api.request("DELETE", collection_of(ordinary(kind, "any")))


@pytest.mark.parametrize("batch", range(BATCHES) if os.environ.get("ALL_EXTREMES") else SAMPLE)
def test_extreme_values_affect_no_other_service(cluster: Cluster, batch: int) -> None:
    """Each object has an extreme length, number, string or address in one of its fields."""
    extremes = [
        extreme for kind in KINDS for extreme in extreme_objects.extremes(cluster.api, kind)
    ]
    random.Random(0).shuffle(extremes)  # noqa: S311  seeded so that every run has the same batches
    cluster.start_agent(NFTABLES if batch % 2 else "nft")
    accepted = [extreme for extreme in extremes[batch::BATCHES] if cluster.send_extreme(extreme)]

    assert {extreme.kind for extreme in accepted} == set(KINDS)
    cluster.assert_others_are_served()
    assert "default/harmless" in cluster.render_saved_objects()


def test_a_service_cannot_cut_the_agent_off_from_the_api_server(cluster: Cluster) -> None:
    """The tenant's Service claims the API server's IP as an external IP, on the same port."""
    cluster.start_agent("nft")
    claim = service("claim", "10.96.0.66", namespace=TENANT, ports=[{"port": PORT}])
    claim["spec"]["externalIPs"] = [API_SERVER_IP]
    assert cluster.send(claim)
    assert cluster.send(endpoint_slice("claim", "10.0.9.1", namespace=TENANT))

    cluster.assert_others_are_served()


def test_deeply_nested_objects_are_served(cluster: Cluster) -> None:
    """Each object's ``managedFields`` is nested as deeply as the API server allows in JSON."""
    cluster.start_agent("nft")
    for kind in KINDS:
        obj = ordinary(kind, "nested")
        assert cluster.send(obj, extreme_objects.nested_json(obj, 9995))
    cluster.assert_others_are_served()

    assert "10.0.9.1" in str(cluster.agent.tables())


@pytest.mark.parametrize(
    "fields",
    [
        extreme_objects.nested_fields(9999),
        extreme_objects.nested_fields(1, b"\xff\xed\xa0\x80"),
        extreme_objects.nested_fields(1, b"<" * 1_200_000),
    ],
    ids=["too deep for a watch in JSON", "invalid UTF-8", "7 MB as JSON"],
)
def test_objects_created_with_protobuf_affect_no_other_service(
    cluster: Cluster, fields: bytes
) -> None:
    """The tenant uses Protobuf to store values that it can't send as JSON, like invalid UTF-8."""
    cluster.start_agent(NFTABLES)
    body = extreme_objects.protobuf_service("binary", fields, annotation=b"\xff")
    path = collection_of(ordinary("Service", "binary"))
    response = cluster.api.request("POST", path, body, user="tenant", content_type=PROTOBUF)

    assert response.status == 201
    cluster.assert_others_are_served()
