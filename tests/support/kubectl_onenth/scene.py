"""A *scene* describes a three-node cluster: its API objects, listening sockets and faults.

A test case modifies a healthy scene, and ``tests.support.kubectl_onenth.overlay_cluster`` then
builds the result in network namespaces.

Initially, the Service shop/web forwards port 80 to port 8080 of the pods web-a (on node n2) and
web-b (on n3). The pod shop/client runs on n1, and the cluster DNS pods run on n2 and n3.
"""

import dataclasses
from collections.abc import Iterator
from typing import Any

from tests.support import objects
from tests.support.kubectl_onenth.exec_cluster import pod
from tests.support.netns.neighbors import Firewall
from tests.support.objects import Object

NODES = (1, 2, 3)
WEB_IP, WEB_IPV6, DNS_IP = "10.96.5.5", "fd00:96::55", "10.96.0.10"
#: A host outside the cluster, on the same subnet as the nodes.
EXTERNAL = "192.168.50.100"
ANY = "0.0.0.0"


def node_ip(number: int) -> str:
    """Return the IP of node ``n<number>``, such as 192.168.50.12 for n2."""
    return f"192.168.50.1{number}"


@dataclasses.dataclass
class ScenePod:
    """A pod's API fields, plus the sockets and firewall rules in its network namespace.

    Attributes:
        node, slot: The node's number and the pod's number on that node. Together they determine the
            pod's IPs, such as ``10.244.<node>.<slot>``.
        ports: The ports that the container declares in the Pod spec.
        listens: The ``(IP, port, protocol)`` of each socket that the pod really listens on. The
            protocol ``dns`` means a fake DNS server.
        container, spec, status, metadata: Fields to add or override in each part of the Pod.
        filters: nftables rules to install inside the pod, keyed by hook (such as ``input``). They
            simulate a service mesh or NetworkPolicy enforcement, which the node's rules don't show.
    """

    node: int
    slot: int
    labels: dict[str, str]
    namespace: str = "shop"
    ports: list[Object] = dataclasses.field(default_factory=list)
    listens: list[tuple[str, int, str]] = dataclasses.field(default_factory=list)
    is_ready: bool = True
    container: Object = dataclasses.field(default_factory=dict)
    spec: Object = dataclasses.field(default_factory=dict)
    status: Object = dataclasses.field(default_factory=dict)
    metadata: Object = dataclasses.field(default_factory=dict)
    filters: dict[str, str] = dataclasses.field(default_factory=dict)

    @property
    def ips(self) -> list[str]:
        """The pod's IPv4 and IPv6 addresses, or just the node's IP for a ``hostNetwork`` pod."""
        if self.spec.get("hostNetwork"):
            return [node_ip(self.node)]
        return [f"10.244.{self.node}.{self.slot}", f"fd00:244:{self.node}::{self.slot}"]

    def as_object(self, name: str) -> Object:
        """Return the Pod API object, with a single container named ``main``."""
        result = pod(name, f"n{self.node}", *self.ips, namespace=self.namespace)
        result["metadata"] |= {"labels": self.labels, **self.metadata}
        container = {"name": "main", "ports": self.ports, **self.container}
        result["spec"] |= {"containers": [container], **self.spec}
        status = {"name": "main", "ready": self.is_ready, "state": {"running": {}}}
        conditions = [{"type": "Ready", "status": str(self.is_ready)}]
        result["status"] |= {"containerStatuses": [status], "conditions": conditions, **self.status}
        return result


def web_pod(node: int, slot: int = 11, **labels: str) -> ScenePod:
    """Return a pod labeled ``app=web`` that declares and listens on TCP port 8080."""
    ports = [{"containerPort": 8080}]
    return ScenePod(node, slot, {"app": "web", **labels}, ports=ports, listens=[(ANY, 8080, "tcp")])


def _dns_pod(node: int) -> ScenePod:
    ports = [{"containerPort": 53, "protocol": "UDP"}]
    labels = {"k8s-app": "kube-dns"}
    return ScenePod(node, 53, labels, "kube-system", ports=ports, listens=[(ANY, 53, "dns")])


class Scene:
    """A cluster description that starts out healthy. Tests modify it to introduce faults.

    Nodes are identified by number (1 to 3). In ``commands`` and ``host_sockets``, 0 means the host
    outside the cluster.

    Attributes:
        service: The Service shop/web, which is also the first item of ``services``.
        others: Additional API objects, such as NetworkPolicies and handwritten EndpointSlices.
        commands: ``(node, shell command, undo command)`` tuples. Each shell command runs after the
            node's Service rules have been installed.
        host_sockets: Each node's own listening sockets, in the format of ``ScenePod.listens``.
        external_ips: The ExternalIP in the Node object of each node that has one.
        dns_servers: The kubelet's ``clusterDNS`` setting on each node.
        dns_failure: The DNS response code, such as ``SERVFAIL``, for every name in the cluster
            domain. Empty if DNS works.
        stopped: The node whose onenth agent crashed before shop/web was created, or 0 for none.
        backend: The iptables backend that rendered rules are loaded into.
        proxy: ``onenth`` or ``kube-proxy`` to run that proxy on each node. If empty, the output of
            ``onenth render`` is loaded instead, which is faster.
        firewall: A real firewall to run on each node, configured as the docs describe.
    """

    def __init__(self) -> None:
        ports = [objects.port(name="main")]
        self.service = objects.service("web", WEB_IP, namespace="shop", ports=ports)
        self.service["spec"]["selector"] = {"app": "web"}
        ports = [objects.port(53, name="dns", protocol="UDP", target=53)]
        dns = objects.service("kube-dns", DNS_IP, namespace="kube-system", ports=ports)
        dns["spec"]["selector"] = {"k8s-app": "kube-dns"}
        self.services = [self.service, dns]
        self.pods = {
            "web-a": web_pod(2),
            "web-b": web_pod(3),
            "client": ScenePod(1, 11, {"app": "client"}),
            "coredns-a": _dns_pod(2),
            "coredns-b": _dns_pod(3),
        }
        self.others: list[Object] = []
        self.commands: list[tuple[int, str, str]] = []
        self.host_sockets: dict[int, list[tuple[str, int, str]]] = {}
        self.external_ips: dict[int, str] = {}
        self.dns_servers = dict.fromkeys(NODES, DNS_IP)
        self.domain = "cluster.local"
        self.dns_failure = ""
        self.stopped = 0
        self.mode = "iptables"
        self.backend = "nft"
        self.proxy = ""
        self.firewall: Firewall | None = None

    def change_pods(self, prefix: str = "web", **fields: Any) -> None:
        """Set ``ScenePod`` attributes on every pod whose name starts with ``prefix``."""
        for name, each in self.pods.items():
            if name.startswith(prefix):
                self.pods[name] = dataclasses.replace(each, **fields)

    def objects(self) -> list[Object]:
        """Return all API objects except Nodes, generating the Namespaces and EndpointSlices."""
        names = sorted({each.namespace for each in self.pods.values()})
        namespaces = [
            {
                "kind": "Namespace",
                "metadata": {"name": n, "labels": {"kubernetes.io/metadata.name": n}},
            }
            for n in names
        ]
        pods = [each.as_object(name) for name, each in self.pods.items()]
        slices = [piece for service in self.services for piece in self._slices(service)]
        return [*self.services, *slices, *namespaces, *pods, *self.others]

    def _slices(self, service: Object) -> Iterator[Object]:
        """Yield one EndpointSlice for each selected pod and IP family."""
        spec, metadata = service["spec"], service["metadata"]
        for name, each in self.pods.items():
            is_selected = spec.get("selector", {"": ""}).items() <= each.labels.items()
            if not is_selected or each.namespace != metadata["namespace"] or "phase" in each.status:
                continue
            for ip in (ip for ip in each.ips if objects.family_of(ip) in spec["ipFamilies"]):
                endpoint = objects.endpoint(
                    ip,
                    f"n{each.node}",
                    ready=each.is_ready or spec.get("publishNotReadyAddresses", False),
                    serving=each.is_ready,
                    terminating="deletionTimestamp" in each.metadata,
                    targetRef={"name": name},
                )
                yield objects.endpoint_slice(
                    metadata["name"],
                    endpoint,
                    namespace=each.namespace,
                    suffix=f"{name}-{objects.family_of(ip).lower()}",
                    ports=[*_slice_ports(spec["ports"], each)],
                )


def _slice_ports(ports: list[Object], selected: ScenePod) -> Iterator[Object]:
    """Yield a pod's EndpointSlice ports, skipping named target ports that it doesn't declare."""
    numbers = {each.get("name"): each["containerPort"] for each in selected.ports}
    for port in ports:
        target = port.get("targetPort", port["port"])
        if number := numbers.get(target) if isinstance(target, str) else target:
            yield {"name": port["name"], "port": number, "protocol": port["protocol"]}
