"""A simulated two-node cluster and object builders for testing ``kubectl onenth explain``.

The module is named after the ``shop`` namespace, which holds the client pod and the Service
``web``. Each fake node has rules generated from the test's objects. No packets are sent: the test
supplies the results of probes, connections and DNS queries.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any

from agent.addresses import Family
from agent.diagnostics.node_report import NodeRequest
from agent.diagnostics.probe.model import DnsResponse, Fate, Path
from agent.proxy.cluster.objects import Kind, is_proxied
from agent.proxy.state.store import Store
from agent.report.checks.findings import missing_route
from kubectl_onenth.reports.responses import CommandOutput
from tests.support import objects
from tests.support.fakes.dumps import rules_for, saved
from tests.support.kubectl_onenth.exec_cluster import ExecCluster, FakeNode, pod
from tests.support.kubectl_onenth.inspected_node import InspectedNode, parse_request
from tests.support.kubectl_onenth.plugin import kubectl_onenth
from tests.support.objects import Object

FROM_CLIENT = "--from=pod/client"
CONNECTING = f"svc/web --connect {FROM_CLIENT}"
KUBELET = {"clusterDomain": "cluster.local", "clusterDNS": ["10.96.0.10"]}
NODE_PORT: Object = {"type": "NodePort", "ports": [objects.port(name="http", node_port=30080)]}
BALANCER: Object = {**NODE_PORT, "type": "LoadBalancer", "ingress": ["10.200.0.5"]}
UP_TO_DATE = "the rules are up to date on all 2 nodes", 0
CONNECTIONS_PASS = "connections pass on all 2 nodes", 0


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


def answering(*addresses: str) -> DnsResponse:
    """Return a DNS response that contains ``addresses``. Assign it to ``Shop.answer``."""
    return DnsResponse("NOERROR", addresses)


def refusing(*prefixes: str) -> Callable[[str, str], str]:
    """Return a function for ``Shop.connect`` that refuses the ``ip:port`` with these prefixes."""
    return lambda _, endpoint: "refused" if endpoint.startswith(prefixes) else "accepted"


def accepts_only_from_own_node(node: str, endpoint: str) -> str:
    """Simulate a broken overlay network, in which connections between nodes get no reply.

    Assign this function to ``Shop.connect``.
    """
    is_local = (node == "node-1") == endpoint.startswith("10.64.0.")
    return "accepted" if is_local else "no answer"


class Shop:
    """A two-node cluster with a client pod and cluster DNS.

    Set attributes to simulate faults, then call ``explain``.

    Attributes:
        client: The client Pod, which runs on node-1.
        dns: The DNS Service, its EndpointSlice and its pod.
        before_request: Called with the node name and the request before a node answers the plugin.
            It can call ``change`` and ``sync`` to modify the cluster mid-run.
        without_route: Maps a node name to an IP that the node has no route to.
        connect: Takes a node name and an ``ip:port``, and returns ``accepted``, ``refused`` or
            ``no answer``.
        firewall: Takes a probe's path and ``ip:port``, and returns its fate if the nodes stop it.
        answer: The response to every DNS query (see ``answering``), or None for no response.
        report_fields: Maps a node name to the fields to override in its ``NodeReport``.
        kubelet: The kubelet configuration of both nodes, or None to make it unreadable.
        forbidden: What the API server denies access to, as ``resource`` or ``namespace/resource``.
        at_localhost: Whether a port-forward to 8080 is accepted, or None to forbid it.
        requests: The node name and request of each command in the last ``explain`` call.
        lines: The output lines of that call.
        output: The same output as a single line, with whitespace collapsed.
    """

    def __init__(self, cluster: ExecCluster) -> None:
        self.connect: Callable[[str, str], str] = lambda *_: "accepted"
        self.firewall: Callable[[Path, str], Fate | None] = lambda *_: None
        self.answer: DnsResponse | None = answering("10.96.0.1")
        self.kubelet: Object | None = None
        self.forbidden: set[str] = set()
        self.at_localhost: bool | None = None
        self.client = pod("client", "node-1", "10.64.0.77")
        self.client["metadata"]["labels"] = {"app": "client"}
        self.dns = dns_service()
        self.before_request: Callable[[str, NodeRequest], None] = lambda *_: None
        self.without_route: dict[str, str] = {}
        self.report_fields: dict[str, Object] = {}
        self.nodes = [
            FakeNode(name, functools.partial(self._inspect, name), ip=f"192.0.2.{number}")
            for number, name in enumerate(("node-1", "node-2"), 1)
        ]
        self.requests: list[tuple[str, NodeRequest]] = []
        self.lines: list[str] = []
        self.output = ""
        self._rules: dict[str, str] = {}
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
        if self.at_localhost is not None:
            self._cluster.accepts = lambda _, port: bool(self.at_localhost) and port == 8080
        self.requests = []
        result = kubectl_onenth(self._cluster, "explain", *arguments.split())
        self.lines = result.output.splitlines()
        self.output = " ".join(result.output.split())
        return result.output.splitlines()[0].partition(": ")[2], result.exit_code

    def change(self, *others: Object) -> None:
        """Replace the test's objects in the API server, without updating the nodes' rules."""
        self._cluster.set_objects(self.client, *self.dns, *others)

    def sync(self, *others: Object) -> None:
        """Regenerate the nodes' rules from the DNS Service and the API objects in ``others``."""

        def of_kind(kind: Kind, name: str) -> list[Any]:
            matching = (each for each in (*self.dns, *others) if each["kind"] == name)
            return list(filter(is_proxied, (objects.convert(kind, each) for each in matching)))

        for node in self.nodes:
            store = Store(node.name)
            store.replace_services(of_kind(Kind.SERVICE, "Service"))
            store.replace_slices(of_kind(Kind.SLICE, "EndpointSlice"))
            self._rules[node.name] = saved(rules_for(store))

    def _inspect(self, node: str, arguments: Sequence[str]) -> CommandOutput:
        request = parse_request(arguments)
        self.requests.append((node, request))
        self.before_request(node, request)
        fields = self.report_fields.get(node, {})
        ip = self.without_route.get(node)
        if ip and ip in f"{self._rules[node]} {request.destinations}":
            fields = fields | {"findings": [missing_route(Family.V4, [ip])]}
        connect = functools.partial(self.connect, node)
        inspect = InspectedNode(self._rules[node], connect, self.firewall, self.answer, fields)
        return inspect(arguments)
