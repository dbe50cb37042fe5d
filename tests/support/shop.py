"""A simulated two-node cluster and object builders for testing ``kubectl onenth explain``.

The module is named after the ``shop`` namespace, which holds the client pod and the Service
``web``. Each fake node runs the real ``onenth explain`` on an iptables dump generated from the
test's objects. No packets are sent: the test supplies the results of connection attempts and DNS
queries.
"""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Any

from agent.cluster.objects import Kind
from agent.state.store import Store
from kubectl_onenth.reports.responses import CommandOutput
from tests.support import objects
from tests.support.fakes.dumps import rules_for, saved
from tests.support.fakes.exec_cluster import FakeNode, pod
from tests.support.plugin import kubectl_onenth, with_rules

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from tests.support.fakes.exec_cluster import ExecCluster, RunCommand
    from tests.support.objects import Object

FROM_CLIENT = "--from=pod/client"
CONNECTING = f"svc/web --connect {FROM_CLIENT}"
KUBELET = {"clusterDomain": "cluster.local", "clusterDNS": ["10.96.0.10"]}
NODE_PORT: Object = {"type": "NodePort", "ports": [objects.port(name="http", node_port=30080)]}
BALANCER: Object = {**NODE_PORT, "type": "LoadBalancer", "ingress": ["10.200.0.5"]}
NO_ANSWER = {"result": "no answer"}


def server(number: int, namespace: str = "shop", **labels: str) -> Object:
    """Return the pod ``web-<number>``. Pod 1 runs on node-1, and all others on node-2."""
    ip, node = (f"10.64.1.{number}", "node-2") if number > 1 else ("10.64.0.1", "node-1")
    obj = pod(f"web-{number}", node, ip, namespace=namespace)
    obj["metadata"]["labels"] = {"app": "web", **labels}
    return obj


def service(*pods: Object, name: str = "web", ip: str = "10.96.0.1", **spec: Any) -> list[Object]:
    """Return a Service, its EndpointSlice and its pods (by default, web-1 and web-2)."""
    pods = pods or (server(1), server(2))
    namespace = pods[0]["metadata"]["namespace"]
    spec = {"ports": [objects.port(name="http")], "selector": {"app": "web"}, **spec}
    ports = [each | {"port": each["targetPort"]} for each in spec["ports"]]
    endpoints = (
        objects.endpoint(
            each["status"]["podIPs"][0]["ip"],
            each["spec"]["nodeName"],
            targetRef={"name": each["metadata"]["name"]},
        )
        for each in pods
    )
    return [
        objects.service(name, ip, namespace=namespace, **spec),
        objects.endpoint_slice(name, *endpoints, namespace=namespace, ports=ports),
        *pods,
    ]


def dns_service(*pods: Object, name: str = "kube-dns") -> list[Object]:
    """Return the cluster DNS Service (10.96.0.10), its EndpointSlice and its pods."""
    ports = [objects.port(53, name="dns", protocol="UDP", target=53)]
    pods = pods or (server(253, "kube-system"),)
    result = service(*pods, name=name, ip="10.96.0.10", ports=ports)
    result[0]["metadata"]["labels"] = {"k8s-app": "kube-dns"}
    return result


def headless(*pods: Object) -> list[Object]:
    """Return a headless Service ``web`` on port 8080, its EndpointSlice and its pods."""
    result = service(*pods, ports=[objects.port(8080, name="http")])
    result[0]["spec"] |= {"clusterIP": "None", "clusterIPs": ["None"]}
    return result


def alias(name: str) -> Object:
    """Return the ExternalName Service shop/db, which points to the DNS name ``name``."""
    spec = {"type": "ExternalName", "externalName": name, "ports": [objects.port(80, target=80)]}
    return objects.service("db", "10.96.0.9", namespace="shop") | {"spec": spec}


def policy(labels: dict[str, str], namespace: str = "shop", **spec: Any) -> Object:
    """Return a NetworkPolicy named ``p`` that applies to the pods with ``labels``."""
    spec["podSelector"] = {"matchLabels": labels}
    spec.setdefault("policyTypes", ["Egress" if "egress" in spec else "Ingress"])
    metadata = {"namespace": namespace, "name": "p"}
    return {"kind": "NetworkPolicy", "metadata": metadata, "spec": spec}


def allowing(*cidrs: str, **labels: str) -> Object:
    """Return a NetworkPolicy that lets ``cidrs`` and pods with ``labels`` reach the web pods."""
    peers: list[Object] = [{"ipBlock": {"cidr": cidr}} for cidr in cidrs]
    peers += [{"podSelector": {"matchLabels": labels}}] if labels else []
    return policy({"app": "web"}, ingress=[{"from": peers}])


def answering(*addresses: str) -> Object:
    """Return a simulated DNS response that contains ``addresses``. Assign it to ``Shop.query``."""
    return {"result": "accepted", "dns": {"code": "NOERROR", "addresses": addresses}}


def accepts_only_from_own_node(node: str, endpoint: str) -> Object:
    """Simulate a broken overlay network, in which connections between nodes get no reply.

    Assign this function to ``Shop.connect``.
    """
    is_local = (node == "node-1") == endpoint.startswith("10.64.0.")
    return {"result": "accepted"} if is_local else {**NO_ANSWER, "interface": "tun0"}


class Shop:
    """A two-node cluster with a client pod and cluster DNS.

    Set attributes to simulate faults, then call ``explain``. Both nodes use the rules generated for
    node-1, even where a ``Local`` traffic policy would make them differ in a real cluster.

    Attributes:
        client: The client Pod, which runs on node-1.
        dns: The DNS Service, its EndpointSlice and its pod.
        before_command: Called with the node name and arguments before each command that the plugin
            runs on a node. It can call ``change`` to modify the cluster mid-run.
        without_route: Maps a node name to an IP that the node has no route to.
        connect: Takes a node name and an ``ip:port``, and returns the JSON fields that the node
            reports for that connection attempt, such as ``{"result": "accepted"}``.
        trace_fields: Maps a node name to fields to override in its ``onenth explain`` JSON output.
        query: The JSON fields that nodes report for every DNS query (see ``answering``).
        firewall: An iptables rule, such as ``-j DROP``, to put first in both nodes' FORWARD chain.
        kubelet: The kubelet configuration of both nodes, or None to make it unreadable.
        forbidden: What the API server denies access to, as ``resource`` or ``namespace/resource``.
        lines: The output lines of the last ``explain`` call.
        output: The same output as a single line, with whitespace collapsed.
    """

    def __init__(self, cluster: ExecCluster) -> None:
        self.connect: Callable[[str, str], Object] = lambda *_: {"result": "accepted"}
        self.query = answering("10.96.0.1")
        self.firewall = ""
        self.kubelet: Object | None = None
        self.forbidden: set[str] = set()
        self.client = pod("client", "node-1", "10.64.0.77")
        self.client["metadata"]["labels"] = {"app": "client"}
        self.dns = dns_service()
        self.before_command: Callable[[str, Sequence[str]], None] = lambda *_: None
        self.without_route: dict[str, str] = {}
        self.trace_fields: dict[str, Object] = {}
        self.nodes = [
            FakeNode(f"node-{number}", self._agent(f"node-{number}"), ip=f"192.0.2.{number}")
            for number in (1, 2)
        ]
        self.lines: list[str] = []
        self.output = ""
        self._dump = ""
        self._cluster = cluster

    def explain(self, arguments: str, *others: Object) -> tuple[str, int]:
        """Reset the cluster, and run ``kubectl onenth explain`` with the given arguments.

        The cluster contains the client pod, the DNS Service and the API objects in ``others``.

        Returns:
            The verdict (the first output line without its ``TARGET: `` prefix) and the exit code.
        """
        for node in self.nodes:
            node.kubelet = self.kubelet
        self._cluster.reset(self.nodes)
        self.change(*others)
        self.sync(*others)
        self._cluster.forbidden = self.forbidden
        result = kubectl_onenth(self._cluster, "explain", *arguments.split())
        self.lines = result.output.splitlines()
        self.output = " ".join(result.output.split())
        return result.output.splitlines()[0].partition(": ")[2], result.exit_code

    def change(self, *others: Object) -> None:
        """Replace the test's objects in the API server, without updating the nodes' rules."""
        self._cluster.set_objects(self.client, *self.dns, *others)

    def sync(self, *others: Object) -> None:
        """Regenerate the nodes' rules from the DNS Service and the API objects in ``others``."""
        self._dump = self._rules([*self.dns, *others])

    def _rules(self, everything: Sequence[Object]) -> str:
        def of_kind(kind: Kind, name: str) -> list[Any]:
            return [objects.convert(kind, each) for each in everything if each["kind"] == name]

        store = Store("node-1")
        store.replace_services(of_kind(Kind.SERVICE, "Service"))
        store.replace_slices(of_kind(Kind.SLICE, "EndpointSlice"))
        before, table, rest = saved(rules_for(store)).partition("*filter")
        if self.firewall:
            rest = rest.replace("-A ", f"-A FORWARD {self.firewall}\n-A ", 1)
        return before + table + rest

    def _agent(self, node: str) -> RunCommand:
        """Return a handler for the ``onenth explain`` calls that ``kubectl onenth`` makes.

        The handler stands in for ``node``. It runs the real command on the generated iptables dump,
        then edits the JSON output to include what the test simulates, such as missing routes and
        failed connections.
        """

        def run(arguments: Sequence[str]) -> CommandOutput:
            self.before_command(node, arguments)
            options = [word for word in arguments if word.startswith(("--connect", "--resolve"))]
            output = with_rules(self._dump)([word for word in arguments if word not in options])
            explanations = json.loads(output.stdout)
            for explanation in explanations:
                explanation.update(self.trace_fields.get(node, {}))
                self._add_missing_route(node, explanation)
                if options:
                    self._add_connection(node, explanation, is_query=options != ["--connect"])
            return CommandOutput(0, json.dumps(explanations).encode())

        return run

    def _add_missing_route(self, node: str, explanation: Object) -> None:
        ip = self.without_route.get(node)
        if ip and re.search(rf"{ip}\b", json.dumps(explanation)):
            fault = {"kind": "route-missing", "family": "IPv4", "text": f"no route to {ip}"}
            explanation |= {"result": "kernel", "faults": [fault | {"endpoints": [ip]}]}

    def _add_connection(self, node: str, explanation: Object, *, is_query: bool) -> None:
        endpoint = "{address}:{port}".format(**explanation["destination"])
        fields = self.query if is_query else self.connect(node, endpoint)
        protocol = explanation["destination"]["protocol"]
        explanation["connections"] = [{"endpoint": endpoint, "protocol": protocol, **fields}]
