"""Scenarios for ``kubectl onenth explain``: broken Services, and healthy but unusual ones.

Each decorated function modifies a ``Scene``, which describes a healthy cluster with nodes n1 to n3.
Initially, Service shop/web forwards port 80 to port 8080 of pods web-a (on n2) and web-b (on n3),
and the pod ``client`` runs on n1. The function's docstring says what is really going on, and its
decorator says what the client and ``explain`` should report. The cluster has no NetworkPolicy
engine, so scenarios simulate enforcement with nftables rules.

With ``--connect``, ``explain`` also sends probes, and makes test connections from the nodes. Probes
can't see rules inside the client pod, so for those, the expected answer is only a note.

The scenarios are collected in two lists, which
tests/extended/kernel/kubectl_onenth/test_common_faults.py runs:

- ``BLIND``: written without looking at how ``explain`` works, from public bug reports and the
  kubernetes.io pages "Debug Services", "Debugging DNS Resolution" and "Network Policies". Don't
  adapt these scenarios to what ``explain`` can do.
- ``FURTHER``: written with knowledge of the implementation.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

from tests.support import objects
from tests.support.kubectl_onenth.dns_server import EXTERNAL_NAME
from tests.support.kubectl_onenth.exec_cluster import warning
from tests.support.kubectl_onenth.scene import (
    ANY,
    DNS_IP,
    EXTERNAL,
    NODES,
    WEB_IP,
    WEB_IPV6,
    Scene,
    ScenePod,
    node_ip,
    web_pod,
)
from tests.support.objects import Object

SetUp = Callable[[Scene], None]


class Case(NamedTuple):
    """A scenario and its expected results.

    Attributes:
        set_up: Turns the healthy scene into this scenario.
        gets: The outcomes that a real client sees, separated by spaces. For example, ``works
            refused`` means that some connections succeed and others are refused.
        command: The arguments to ``explain``.
        cause: Text that must appear in the first line of the output.
        client: Who connects to what, as ``<pod name> <destination>``. The name ``ext`` stands for
            a host outside the cluster.
        shows: Text that must appear after the first line of the output.
        remedy: The one fix that the output must suggest, or empty if it must suggest none.
        status: The expected exit status.
    """

    set_up: SetUp
    gets: str
    command: str
    cause: str
    client: str = "client web:80"
    shows: str = ""
    remedy: str = ""
    status: int = 1


BLIND: list[Case] = []
FURTHER: list[Case] = []
#: Common arguments to ``explain``. Only the ``FROM`` variants tell it who the client is.
WEB, CONNECT, FROM = "svc/web", "svc/web --connect", "svc/web --from pod/client"
FROM_CONNECT = f"{FROM} --connect"
FROM_FRONT = "svc/web --from pod/front/client --connect"
CLIENT_IP = "10.244.1.11"
APP_WEB, APP_CLIENT = ({"podSelector": {"matchLabels": {"app": app}}} for app in ("web", "client"))
NAME_LABEL = "kubernetes.io/metadata.name"
TO_DNS = {
    "to": [{"namespaceSelector": {"matchLabels": {NAME_LABEL: "kube-system"}}}],
    "ports": [{"port": 53, "protocol": "UDP"}, {"port": 53}],
}
CRASHING = {
    "containerStatuses": [
        {
            "name": "main",
            "state": {"waiting": {"reason": "CrashLoopBackOff"}},
            "lastState": {"terminated": {"exitCode": 1, "reason": "Error"}},
        }
    ]
}


def fault(table: list[Case], *fields: str, **more: Any) -> Callable[[SetUp], None]:
    """Return a decorator that adds a setup function to ``table`` as a ``Case``.

    ``fields`` are the case's ``gets``, ``command`` and ``cause``. Keywords set its other fields.
    """
    gets, command, cause = fields
    return lambda set_up: table.append(Case(set_up, gets, command, cause, **more))


def healthy(table: list[Case], verdict: str, **more: Any) -> Callable[[SetUp], None]:
    """Like ``fault``, for a case in which the client connects and ``explain`` exits with 0.

    ``verdict`` must appear in the first line of the output. The command defaults to ``CONNECT``.
    """
    command = more.pop("command", CONNECT)
    return fault(table, "works", command, verdict, status=0, **more)


def set_service_spec(scene: Scene, **fields: Any) -> None:
    scene.service["spec"] |= fields


def set_service_port(scene: Scene, **fields: Any) -> None:
    scene.service["spec"]["ports"][0] |= fields


def node_port(scene: Scene, **fields: Any) -> None:
    set_service_spec(scene, **{"type": "NodePort", **fields})
    set_service_port(scene, nodePort=30080)


def load_balancer(scene: Scene, ingress: Object, **fields: Any) -> None:
    """Make web a LoadBalancer Service. ``ingress`` goes in ``status.loadBalancer.ingress``.

    The external host gets a route to 192.0.2.80 via n2, for scenarios that use that address as the
    load balancer IP.
    """
    node_port(scene, type="LoadBalancer", **fields)
    scene.service["status"] = {"loadBalancer": {"ingress": [ingress]}}
    route = f"192.0.2.80 via {node_ip(2)}"
    scene.commands.append((0, f"ip route add {route}", f"ip route delete {route}"))
    if (port := fields.get("healthCheckNodePort")) and not scene.proxy:
        scene.host_sockets |= {node: [(ANY, port, "tcp")] for node in NODES}


def headless(scene: Scene, number: int) -> None:
    set_service_spec(scene, clusterIP="None", clusterIPs=["None"])
    set_service_port(scene, port=number)


def add_external_name(scene: Scene, name: str) -> None:
    """Add the ExternalName Service db, pointing to ``name``, and an external server on 5432."""
    database = objects.service("db", WEB_IP, namespace="shop")
    database["spec"] = {"type": "ExternalName", "externalName": name}
    scene.services.append(database)
    external_server(scene, 5432)


def external_server(scene: Scene, number: int) -> None:
    """Serve TCP port ``number`` on the external host, and masquerade so that pods can reach it."""
    scene.host_sockets[0] = [(EXTERNAL, number, "tcp")]
    rule = "ip saddr 10.244.0.0/16 oifname eth0 masquerade"
    for node in NODES:
        firewall(scene, node, "postrouting priority srcnat", rule, kind="nat")


def manual_slice(scene: Scene, name: str, number: int) -> None:
    """Add the selectorless Service db, with an EndpointSlice that points to the external host.

    ``name`` and ``number`` describe the slice's port. The Service's port is 5432, named ``pg``.
    """
    ports = [objects.port(5432, name="pg", target=5432)]
    scene.services.append(objects.service("db", "10.96.5.6", namespace="shop", ports=ports))
    endpoint, ports = {"addresses": [EXTERNAL]}, [{"name": name, "port": number}]
    scene.others.append(objects.endpoint_slice("db", endpoint, namespace="shop", ports=ports))
    external_server(scene, number)


def api_server(scene: Scene, node: int) -> None:
    """Add the Service default/kubernetes at 10.96.0.1:443, served from a node's own network."""
    ports = [objects.port(443, name="https", target=6443)]
    scene.services.append(objects.service("kubernetes", "10.96.0.1", ports=ports))
    endpoint, ports = {"addresses": [node_ip(node)]}, [{"name": "https", "port": 6443}]
    scene.others.append(objects.endpoint_slice("kubernetes", endpoint, ports=ports))
    scene.host_sockets[node] = [(ANY, 6443, "tcp")]


def firewall(scene: Scene, node: int, hook: str, rule: str, kind: str = "filter") -> None:
    """Add an nftables rule to a node, in a base chain of type ``kind`` in the table ``ip host``."""
    table = f"table ip host {{ chain {kind} {{ type {kind} hook {hook}; {rule}; }}; }}"
    scene.commands.append((node, f"nft '{table}'", ":"))


def between_nodes(scene: Scene, match: str) -> None:
    """Drop packets on the switch, as a cloud's firewall would."""
    chain = f"chain cloud {{ type filter hook forward priority 0; {match} drop; }}"
    add, delete = f"nft 'table bridge cloud {{ {chain}; }}'", "nft delete table bridge cloud"
    scene.commands.append((0, add, delete))


def dns_cache(scene: Scene, server: str) -> None:
    """Simulate NodeLocal DNSCache on n1. ``server`` is the IP that n1's pods send DNS queries to.

    The cache listens on both 169.254.20.10 and the cluster IP of kube-dns.
    """
    addresses = ("169.254.20.10", DNS_IP)
    scene.dns_servers[1] = server
    scene.host_sockets[1] = [(ip, 53, "dns") for ip in addresses]
    for ip in addresses:
        scene.commands.append((1, f"ip address add {ip} dev lo", f"ip address del {ip}/32 dev lo"))
        for match in (f"PREROUTING -d {ip}", f"OUTPUT -d {ip}", f"OUTPUT -s {ip}"):
            scene.commands.append((1, f"iptables-nft -t raw -A {match} -p udp -j NOTRACK", ":"))


def policy(scene: Scene, name: str, selects: Object, **fields: Any) -> None:
    """Add a NetworkPolicy without enforcing it. ``name`` has the form ``namespace/name``."""
    namespace, _, name = name.partition("/")
    metadata = {"namespace": namespace, "name": name}
    scene.others.append({"kind": "NetworkPolicy", "metadata": metadata, "spec": selects | fields})


def ingress_policy(scene: Scene, peer: Object, number: int | str = 8080) -> None:
    """Add a NetworkPolicy that allows ``peer`` to reach the web pods on port ``number``."""
    policy(scene, "shop/web", APP_WEB, ingress=[{"from": [peer], "ports": [{"port": number}]}])


def enforce_ingress(scene: Scene, *sources: str) -> None:
    """Make each web pod drop IPv4 packets, except from localhost, its node and ``sources``."""
    for name, pod in scene.pods.items():
        if name.startswith("web"):
            allowed = ", ".join(["127.0.0.1", f"10.244.{pod.node}.1", *sources])
            pod.filters = {"input": f"ip saddr != {{ {allowed} }} drop"}


# Service and pod problems ---------------------------------------------------------------------


@fault(BLIND, "NXDOMAIN", WEB, "there is no Service web in the namespace shop")
def service_missing(scene: Scene) -> None:
    """The Service was never created."""
    scene.services.remove(scene.service)


@fault(
    BLIND,
    "refused",
    WEB,
    "no pod matches the selector app=web,tier=frontend",
    shows="2 pods have app=web,tier=front-end",
)
def selector_typo(scene: Scene) -> None:
    """The selector says ``frontend``, but the pods are labeled ``front-end``."""
    set_service_spec(scene, selector={"app": "web", "tier": "frontend"})
    scene.change_pods(labels={"app": "web", "tier": "front-end"})


@fault(
    BLIND,
    "works refused",
    CONNECT,
    "the selector also matches pods worker-a, worker-b",
    remedy="add component=server to the selector",
)
def selector_matches_other_pods(scene: Scene) -> None:
    """The selector also matches worker pods, which don't listen on the target port."""
    scene.change_pods(labels={"app": "web", "component": "server"})
    for name, node in (("worker-a", 2), ("worker-b", 3)):
        scene.pods[name] = ScenePod(node, 12, {"app": "web", "component": "worker"})


@fault(BLIND, "refused", CONNECT, "nothing listens on 80/TCP in pods", shows="on localhost in pod")
def target_port_wrong(scene: Scene) -> None:
    """The targetPort defaults to 80. The pods declare that port, but actually listen on 8080."""
    del scene.service["spec"]["ports"][0]["targetPort"]
    scene.change_pods(ports=[{"containerPort": 80}])


@fault(BLIND, "refused", WEB, "targetPort is http, but no pod has a TCP port", shows="8080 (web)")
def named_target_port_missing(scene: Scene) -> None:
    """The targetPort is ``http``, but the pods name their port ``web``."""
    set_service_port(scene, targetPort="http")
    scene.change_pods(ports=[{"containerPort": 8080, "name": "web"}])


@fault(
    BLIND,
    "timeout",
    "web:8080 --from pod/client",
    "the Service has no port 8080, only 80/TCP",
    client="client web:8080",
    remedy="Connect to port 80",
)
def client_uses_pod_port(_: Scene) -> None:
    """The client connects to the Service on the targetPort, 8080, instead of port 80."""


@fault(
    BLIND,
    "timeout",
    CONNECT,
    "the server listens on 8125/UDP, but the Service has TCP",
    client="client web:8125/udp",
    remedy="Set the protocol of the Service's port to UDP",
)
def udp_server_tcp_service(scene: Scene) -> None:
    """The Service forwards TCP, and the server speaks UDP."""
    set_service_port(scene, port=8125, targetPort=8125)
    scene.change_pods(ports=[{"containerPort": 8125}], listens=[(ANY, 8125, "udp")])


@fault(BLIND, "refused", CONNECT, "only on localhost", remedy="Make the server listen on 0.0.0.0")
def server_bound_to_loopback(scene: Scene) -> None:
    """The servers listen only on 127.0.0.1, so connections to the pod IPs are refused."""
    scene.change_pods(listens=[("127.0.0.1", 8080, "tcp")])


@fault(
    BLIND,
    "refused",
    CONNECT,
    "listens on 8080/TCP only with IPv4, but the Service has IPv6 endpoints",
    remedy="Make the server also listen on IPv6",
)
def ipv6_service_ipv4_server(scene: Scene) -> None:
    """The endpoints have IPv6 addresses, but the servers listen only on IPv4."""
    set_service_spec(scene, clusterIP=WEB_IPV6, clusterIPs=[WEB_IPV6], ipFamilies=["IPv6"])


@fault(
    BLIND,
    "refused",
    WEB,
    "no pod is ready: Readiness probe failed: dial tcp 10.244.2.11:8081: connect: connection",
)
def readiness_probe_failing(scene: Scene) -> None:
    """The readiness probe checks the wrong port, so the pods never become ready."""
    scene.change_pods(is_ready=False, container={"readinessProbe": {"tcpSocket": {"port": 8081}}})
    message = "Readiness probe failed: dial tcp 10.244.2.11:8081: connect: connection refused"
    scene.others.append(warning("web-a", "Unhealthy", message))


@fault(
    BLIND, "refused", WEB, "exited with code 1, Error (CrashLoopBackOff)", shows="main --previous"
)
def pods_crash_looping(scene: Scene) -> None:
    """The containers exit before they listen."""
    scene.change_pods(is_ready=False, listens=[], status=CRASHING)


@fault(
    BLIND,
    "refused",
    CONNECT,
    "a headless Service does not translate port 80 to its targetPort 8080",
    remedy="Connect to port 8080",
)
def headless_port_not_mapped(scene: Scene) -> None:
    """A headless Service has no DNAT rules, so the client reaches the pods on port 80, not 8080."""
    headless(scene, 80)


@fault(BLIND, "refused", "svc/db", "no EndpointSlice has the port pg/tcp", client="client db:5432")
def manual_slice_port_name_mismatch(scene: Scene) -> None:
    """The Service's port is named ``pg``, but the EndpointSlice's port is unnamed."""
    manual_slice(scene, "", 5432)


# DNS problems ---------------------------------------------------------------------------------


@fault(
    BLIND,
    "NXDOMAIN",
    "web -n front --from pod/client",
    "there is no Service web in the namespace front, only in shop",
    shows="web.shop",
)
def short_name_from_other_namespace(scene: Scene) -> None:
    """The name ``web`` resolves in the client's namespace, front, but the Service is in shop."""
    scene.change_pods("client", namespace="front")


@fault(
    BLIND,
    "NXDOMAIN",
    "web.shop.svc.cluster.local --from pod/client",
    "the cluster's domain is corp.internal, not cluster.local",
    client="client web.shop.svc.cluster.local:80",
    remedy="Use the name web.shop.svc.corp.internal",
)
def hardcoded_cluster_domain(scene: Scene) -> None:
    """The client looks up a name under cluster.local, but the cluster uses another domain."""
    scene.domain = "corp.internal"


@fault(
    BLIND,
    "NXDOMAIN",
    FROM,
    "it has hostNetwork and dnsPolicy ClusterFirst",
    client="client web.shop.svc.cluster.local:80",
    remedy="Set dnsPolicy to ClusterFirstWithHostNet",
    status=0,
)
def hostnetwork_client_dns_policy(scene: Scene) -> None:
    """With ClusterFirst, a hostNetwork pod uses its node's DNS server instead of cluster DNS."""
    scene.change_pods("client", spec={"hostNetwork": True, "dnsPolicy": "ClusterFirst"})


@fault(
    BLIND,
    "no-DNS",
    FROM,
    "uses the DNS server 10.96.0.53 instead of the DNS Service",
    shows="clusterDNS of the kubelet on n1",
    status=0,
)
def kubelet_cluster_dns_wrong(scene: Scene) -> None:
    """The kubelet on n1 points its pods at a DNS server that doesn't exist."""
    scene.dns_servers[1] = "10.96.0.53"


@fault(
    BLIND,
    "no-DNS",
    FROM,
    "DNS lookups fail: no pod is ready: container main exited with code 1",
    shows="-n kube-system logs coredns-a",
)
def coredns_down_forward_loop(scene: Scene) -> None:
    """CoreDNS crashes on a forwarding loop. ``explain`` must suggest reading CoreDNS's log."""
    scene.change_pods("coredns", is_ready=False, listens=[], status=CRASHING)


@fault(BLIND, "SERVFAIL", f"{FROM} --connect", "DNS returns SERVFAIL for web.shop")
def coredns_lacks_permissions(scene: Scene) -> None:
    """CoreDNS isn't allowed to list EndpointSlices. ``explain`` sees only the SERVFAIL."""
    scene.dns_failure = "SERVFAIL"


# NetworkPolicy problems -----------------------------------------------------------------------


@fault(BLIND, "timeout", FROM_CONNECT, "due to a NetworkPolicy; check shop/default-deny")
def netpol_ingress_deny(scene: Scene) -> None:
    """A default-deny policy isolates the pods, and no other policy allows any client."""
    policy(scene, "shop/default-deny", {"podSelector": {}}, policyTypes=["Ingress"])
    enforce_ingress(scene)


@fault(
    BLIND,
    "timeout",
    FROM_FRONT,
    "NetworkPolicy front/egress selects the pod, and may deny its traffic",
    client="client web.shop:80",
    status=2,
)
def netpol_egress_deny(scene: Scene) -> None:
    """An egress policy in the client's namespace allows only DNS."""
    scene.change_pods("client", namespace="front", filters={"output": "tcp dport != 53 drop"})
    policy(scene, "front/egress", {"podSelector": {}}, policyTypes=["Egress"], egress=[TO_DNS])


@fault(
    BLIND,
    "timeout",
    FROM_CONNECT,
    "due to a NetworkPolicy; check shop/web",
    shows="Policies see the pod's port 8080/TCP, not the Service's 80",
)
def netpol_allows_service_port(scene: Scene) -> None:
    """The policy allows the Service's port, 80, but is evaluated after DNAT to port 8080."""
    ingress_policy(scene, APP_CLIENT, 80)
    enforce_ingress(scene)


@fault(BLIND, "no-DNS", FROM_CONNECT, "shop/client selects pod client, and may deny", status=0)
def netpol_egress_blocks_dns(scene: Scene) -> None:
    """The egress policy has no rule for DNS."""
    rule = {"to": [APP_WEB], "ports": [{"port": 8080}]}
    policy(scene, "shop/client", APP_CLIENT, policyTypes=["Egress"], egress=[rule])
    scene.change_pods("client", filters={"output": f"ip daddr != {WEB_IP} drop"})


@fault(
    BLIND,
    "timeout",
    FROM_CONNECT,
    "due to a NetworkPolicy; check shop/web",
    shows="NetworkPolicy shop/web selects pod web-",
)
def netpol_selectors_and_instead_of_or(scene: Scene) -> None:
    """The policy is meant to allow the client pod or any pod in the monitoring namespace.

    It puts both selectors in one ``from`` entry, so a pod has to match both, and none does.
    """
    scene.pods["prom"] = ScenePod(1, 12, {"app": "prom"}, "monitoring")
    ingress_policy(
        scene, APP_CLIENT | {"namespaceSelector": {"matchLabels": {NAME_LABEL: "monitoring"}}}
    )
    enforce_ingress(scene)


@fault(
    BLIND,
    "timeout",
    FROM_FRONT,
    "due to a NetworkPolicy; check shop/web",
    client="client web.shop:80",
)
def netpol_namespace_label_missing(scene: Scene) -> None:
    """The policy's namespaceSelector requires a label that no namespace has."""
    scene.change_pods("client", namespace="front")
    ingress_policy(scene, {"namespaceSelector": {"matchLabels": {"name": "front"}}})
    enforce_ingress(scene)


@fault(
    BLIND,
    "timeout",
    f"{node_ip(1)}:30080 --from {EXTERNAL} --connect",
    "due to a NetworkPolicy; check shop/web",
    client=f"ext {node_ip(1)}:30080",
    shows="They see the source 10.244.1.0, because a node masquerades the client",
)
def netpol_ipblock_source_masqueraded(scene: Scene) -> None:
    """A policy allows the external client's IP, but masquerading at n1's node port hides it."""
    node_port(scene)
    del scene.pods["web-b"]
    ingress_policy(scene, {"ipBlock": {"cidr": f"{EXTERNAL}/32"}})
    enforce_ingress(scene, EXTERNAL)


# External access and node problems ------------------------------------------------------------


@fault(
    BLIND,
    "timeout",
    f"{CONNECT} --from {EXTERNAL}",
    "connections to node port 30080/tcp fail on all 3 nodes: dropped by ip host filter rule 1",
    client=f"ext {node_ip(2)}:30080",
)
def node_firewall_drops_nodeport(scene: Scene) -> None:
    """A firewall on every node drops packets to the node port range before DNAT."""
    node_port(scene)
    for node in NODES:
        firewall(scene, node, "prerouting priority -150", "iif eth0 tcp dport 30000-32767 drop")


@fault(
    BLIND,
    "timeout",
    f"{node_ip(1)}:30080 --from outside",
    "fail on n1: no local endpoints, and externalTrafficPolicy is Local",
    client=f"ext {node_ip(1)}:30080",
)
def external_policy_local_no_pod_on_node(scene: Scene) -> None:
    """With ``externalTrafficPolicy: Local``, n1 drops external traffic, as it has no endpoint."""
    node_port(scene, externalTrafficPolicy="Local")


@fault(
    BLIND,
    "unreachable",
    f"{WEB} --from outside",
    "its addresses are internal to the cluster",
    client=f"ext {WEB_IP}:80",
    remedy="External clients need a node port or a load balancer",
)
def cluster_ip_from_outside(_: Scene) -> None:
    """An external host can't reach a cluster IP, which exists only in the nodes' rules."""


@fault(
    BLIND,
    "refused",
    WEB,
    "the Service's load balancer has no address yet",
    client=f"ext {node_ip(2)}:80",
    shows="node port 30080",
    status=0,
)
def load_balancer_pending(scene: Scene) -> None:
    """The cluster has no load balancer controller, so the Service never gets an external IP."""
    node_port(scene, type="LoadBalancer")


@fault(BLIND, "timeout", FROM, "on n1, the agent is not running: CrashLoopBackOff", status=2)
def proxy_down_on_one_node(scene: Scene) -> None:
    """The onenth agent on the client's node crashed before it could program the Service.

    Without a running agent, ``explain`` can't read that node's rules.
    """
    scene.stopped = 1


@fault(
    BLIND,
    "works timeout",
    FROM_CONNECT,
    "fail on n3: VXLAN packets are dropped by ip host filter rule 1",
    shows="The rule: udp dport 8472 drop",
)
def pod_network_blocked_to_one_node(scene: Scene) -> None:
    """A firewall on n3 drops VXLAN packets, cutting its pods off from those on other nodes."""
    scene.pods["coredns-b"].node, scene.pods["coredns-b"].slot = 2, 13
    firewall(scene, 3, "input priority 0", "udp dport 8472 drop")


@fault(
    BLIND,
    "works timeout",
    FROM,
    "net/bridge/bridge-nf-call-iptables is 0",
    remedy="should be: 1, set with 'sysctl -w net/bridge/bridge-nf-call-iptables=1'",
)
def bridge_netfilter_off(scene: Scene) -> None:
    """Replies from an endpoint on the client's bridge bypass conntrack, so DNAT isn't reversed."""
    scene.pods["web-a"] = web_pod(1, 12)
    setting = "/proc/sys/net/bridge/bridge-nf-call-iptables"
    scene.commands.append((1, f"echo 0 > {setting}", f"echo 1 > {setting}"))


@fault(
    BLIND,
    "timeout",
    "svc/web --from pod/web-a",
    "hairpin mode is off on port veth11 of cni0",
    client="web-a web:80",
    remedy="should be: on, with hairpinMode",
)
def hairpin_off(scene: Scene) -> None:
    """A pod connects to itself through the Service, but hairpin mode is off.

    The bridge therefore won't send the packet back out of the port that it arrived on.
    """
    del scene.pods["web-b"]
    hairpin = "bridge link set dev veth11 hairpin"
    scene.commands.append((2, f"{hairpin} off", f"{hairpin} on"))


# Healthy Services -----------------------------------------------------------------------------

ALL_WORK = "connections pass on all 3 nodes"
LOCAL_NODES_WORK = "connections pass on 2 of 3 nodes, but a Local traffic policy drops some on n1"
CLIENT_WORKS = "connections pass on n1"


@healthy(BLIND, "depends on the client: NetworkPolicy shop/web selects the pods")
def ok_netpol_admits_pods_not_nodes(scene: Scene) -> None:
    """The policy allows only the client pod, so the web pods drop connections from remote nodes.

    That includes the test connections of ``--connect``, which must not be reported as a fault.
    """
    ingress_policy(scene, APP_CLIENT)
    enforce_ingress(scene, CLIENT_IP)


@healthy(BLIND, "connections pass", command=FROM_CONNECT)
def ok_default_deny_plus_allows(scene: Scene) -> None:
    """A default-deny policy has exceptions for DNS, the client's egress and web's ingress."""
    scene.change_pods(ports=[{"containerPort": 8080, "name": "api"}])
    policy(scene, "shop/deny", {"podSelector": {}}, policyTypes=["Ingress", "Egress"])
    policy(scene, "shop/dns", {"podSelector": {}}, policyTypes=["Egress"], egress=[TO_DNS])
    rule = {"to": [APP_WEB], "ports": [{"port": 8080}]}
    policy(scene, "shop/client", APP_CLIENT, policyTypes=["Egress"], egress=[rule])
    ingress_policy(scene, APP_CLIENT, "api")
    enforce_ingress(scene, CLIENT_IP)


@healthy(
    BLIND,
    f"{ALL_WORK}; headless, so clients connect directly to 10.244.2.11 and 10.244.3.11",
    client="client web:8080",
)
def ok_headless(scene: Scene) -> None:
    """A headless Service needs no rules."""
    headless(scene, 8080)


@healthy(
    BLIND,
    f"{ALL_WORK}; an alias for {EXTERNAL_NAME} ({EXTERNAL})",
    command="db:5432 --connect",
    client="client db:5432",
)
def ok_external_name(scene: Scene) -> None:
    """An ExternalName Service is only a DNS alias, so it needs no endpoints."""
    add_external_name(scene, EXTERNAL_NAME)


@healthy(BLIND, ALL_WORK)
def ok_port_not_declared(scene: Scene) -> None:
    """A numeric targetPort works even if the pods don't declare it as a containerPort."""
    scene.change_pods(ports=[], listens=[(ANY, 8080, "tcp"), (ANY, 9090, "tcp")])
    scene.pods["web-b"].ports = [{"containerPort": 9090}]


@healthy(BLIND, CLIENT_WORKS, command=FROM_CONNECT)
def ok_nodelocal_dnscache(scene: Scene) -> None:
    """The client's DNS server isn't kube-dns, but a working cache on a link-local address."""
    dns_cache(scene, "169.254.20.10")


@healthy(BLIND, CLIENT_WORKS, command=FROM_CONNECT, client="client web.shop:80")
def ok_custom_cluster_domain(scene: Scene) -> None:
    """The cluster domain isn't cluster.local, which is fine as the client uses a relative name."""
    scene.domain = "corp.internal"


@healthy(BLIND, ALL_WORK, command="svc/db --connect", client="client db:5432")
def ok_selectorless_manual_slice(scene: Scene) -> None:
    """A manual EndpointSlice may omit conditions and use a port other than the targetPort."""
    manual_slice(scene, "pg", 15432)


@healthy(BLIND, ALL_WORK)
def ok_named_port_differs_per_pod(scene: Scene) -> None:
    """The named targetPort resolves to a different number in each pod."""
    set_service_port(scene, targetPort="http")
    for name, number in (("web-a", 8080), ("web-b", 9090)):
        ports = [{"name": "http", "containerPort": number}]
        scene.change_pods(name, ports=ports, listens=[(ANY, number, "tcp")])


@healthy(BLIND, "datagrams arrive on all 3 nodes", client="client web:8125/udp")
def ok_udp_server_never_replies(scene: Scene) -> None:
    """The server uses a one-way UDP protocol such as StatsD, so getting no reply is normal."""
    set_service_port(scene, port=8125, targetPort=8125, protocol="UDP")
    scene.change_pods(listens=[(ANY, 8125, "udp")])


@healthy(BLIND, ALL_WORK, client=f"client [{WEB_IPV6}]:80")
def ok_dual_stack_single_socket(scene: Scene) -> None:
    """One socket accepts both IP families."""
    set_service_spec(scene, clusterIPs=[WEB_IP, WEB_IPV6], ipFamilies=["IPv4", "IPv6"])
    scene.change_pods(listens=[("::", 8080, "tcp")])


@healthy(BLIND, LOCAL_NODES_WORK, client=f"ext {node_ip(2)}:30080")
def ok_external_local_behind_balancer(scene: Scene) -> None:
    """With ``externalTrafficPolicy: Local``, a load balancer avoids nodes that have no endpoint.

    It is therefore harmless that n1 has none. The external client plays the load balancer, and
    connects to n2.
    """
    status = {"ip": "192.168.50.200", "ipMode": "Proxy"}
    load_balancer(scene, status, externalTrafficPolicy="Local", healthCheckNodePort=32000)


@healthy(BLIND, ALL_WORK)
def ok_internal_local_daemonset(scene: Scene) -> None:
    """``internalTrafficPolicy: Local`` works, because every node has its own endpoint."""
    set_service_spec(scene, internalTrafficPolicy="Local")
    scene.pods["web-c"] = web_pod(1, 12)


@healthy(
    BLIND,
    "sends clients to the unready pods",
    command="web --from pod/web-a --connect",
    client="web-a web:7000",
)
def ok_publish_not_ready(scene: Scene) -> None:
    """No pod is ready, but publishNotReadyAddresses lets the pods discover each other anyway."""
    headless(scene, 7000)
    set_service_port(scene, targetPort=7000)
    set_service_spec(scene, publishNotReadyAddresses=True)
    scene.change_pods(is_ready=False, listens=[(ANY, 7000, "tcp")])


@healthy(
    BLIND,
    "in progress, and removes pod stopping; otherwise connections pass",
    shows="not currently serving these ports: pods starting, stopping.",
)
def ok_rollout_in_progress(scene: Scene) -> None:
    """Starting, terminating and completed pods are harmless while two ready pods get traffic."""
    labels, deleted = {"app": "web"}, {"deletionTimestamp": "2026-01-31T12:00:00Z"}
    scene.pods["starting"] = ScenePod(2, 12, labels, is_ready=False)
    scene.pods["stopping"] = ScenePod(3, 12, labels, is_ready=False, metadata=deleted)
    scene.pods["job"] = ScenePod(3, 13, labels, is_ready=False, status={"phase": "Succeeded"})


@healthy(BLIND, ALL_WORK)
def ok_host_network_backends(scene: Scene) -> None:
    """The endpoints are hostNetwork pods, so their IPs are outside the pod CIDR."""
    scene.change_pods(spec={"hostNetwork": True})


@healthy(BLIND, ALL_WORK)
def ok_loopback_app_behind_sidecar(scene: Scene) -> None:
    """The app's declared port is bound to localhost, but the Service targets a sidecar on 8080."""
    listens = [("127.0.0.1", 3000, "tcp"), (ANY, 8080, "tcp")]
    scene.change_pods(ports=[{"containerPort": 3000}], listens=listens)


# Cases written with knowledge of the implementation -------------------------------------------


@fault(
    FURTHER,
    "refused",
    CONNECT,
    "targetPort is 80, but the pods listen on 8080",
    remedy="set targetPort to 8080",
)
def target_port_undeclared(scene: Scene) -> None:
    """The targetPort is 80, but the pods declare and listen on 8080."""
    set_service_port(scene, targetPort=80)


@fault(
    FURTHER,
    "refused",
    CONNECT,
    "IPv6 fails: the server listens on 8080/TCP only with IPv4",
    client=f"client [{WEB_IPV6}]:80",
    remedy="Make the server also listen on IPv6",
)
def dual_stack_service_ipv4_server(scene: Scene) -> None:
    """The client uses the Service's IPv6 cluster IP, but the servers listen only on IPv4."""
    set_service_spec(scene, clusterIPs=[WEB_IP, WEB_IPV6], ipFamilies=["IPv4", "IPv6"])


@fault(
    FURTHER,
    "timeout",
    CONNECT,
    "the server listens on 8080/TCP, but the Service has UDP",
    remedy="Set the protocol of the Service's port to TCP",
)
def tcp_server_udp_service(scene: Scene) -> None:
    """The Service forwards UDP, and the server speaks TCP."""
    set_service_port(scene, protocol="UDP")


@fault(FURTHER, "works refused", CONNECT, "nothing listens on 8080/TCP in pod web-b")
def one_server_has_stopped(scene: Scene) -> None:
    """Pod web-b is ready, but listens only on 9090.

    ``explain`` must not suggest changing the targetPort, because web-a does serve 8080.
    """
    ports = [{"containerPort": 9090}]
    scene.change_pods("web-b", ports=ports, listens=[(ANY, 9090, "tcp")])


@fault(
    FURTHER,
    "refused",
    CONNECT,
    "or rules inside the pod refuse",
    shows="service mesh's redirect",
    remedy="Make the server listen on 0.0.0.0 if",
)
def mesh_redirect_without_sidecar(scene: Scene) -> None:
    """The servers listen on all addresses, but a leftover rule redirects to a missing sidecar."""
    scene.change_pods(filters={"prerouting": "meta l4proto tcp redirect to :15006"})


@fault(
    FURTHER,
    "refused",
    CONNECT,
    "nothing listens on 8080/TCP in pods web-a, web-b",
    shows="is not ready",
)
def starting_pods_are_published(scene: Scene) -> None:
    """The pods have only opened their metrics port so far, which isn't the right targetPort."""
    set_service_spec(scene, publishNotReadyAddresses=True)
    ports = [{"containerPort": 9090}]
    scene.change_pods(is_ready=False, ports=ports, listens=[(ANY, 9090, "tcp")])


@fault(FURTHER, "works timeout", CONNECT, "(pod web-b) fail even from", shows="is not ready")
def unresponsive_pod_is_published(scene: Scene) -> None:
    """Pod web-b drops connections until it is ready, but is an endpoint anyway."""
    set_service_spec(scene, publishNotReadyAddresses=True)
    scene.change_pods("web-b", is_ready=False, filters={"input": "tcp dport 8080 drop"})


@fault(FURTHER, "works timeout", CONNECT, "fail on n3: dropped by ip host filter rule 1")
def firewall_drops_arriving_packets(scene: Scene) -> None:
    """Pod web-b is healthy, but a firewall on its node drops connections from other nodes."""
    firewall(scene, 3, "forward priority 0", "iif flannel.1 tcp dport 8080 ct state new drop")


@fault(
    FURTHER,
    "works timeout",
    CONNECT,
    "pod web-b is reachable from its own node, but not from n1, n2",
)
def hidden_filter_between_nodes(scene: Scene) -> None:
    """A firewall inside pod web-b, invisible to ``explain``, drops traffic from other nodes."""
    enforce_ingress(scene)
    scene.pods["web-a"].filters = {}


@fault(FURTHER, "timeout", FROM, "no local endpoints, and internalTrafficPolicy is Local")
def internal_local_no_pod_on_node(scene: Scene) -> None:
    """The Service has ``internalTrafficPolicy: Local``, but no endpoint on the client's node."""
    set_service_spec(scene, internalTrafficPolicy="Local")


@fault(
    FURTHER,
    "timeout",
    f"{WEB} --from {EXTERNAL}",
    f"loadBalancerSourceRanges allows only 198.51.100.0/24, not {EXTERNAL}",
    client="ext 192.0.2.80:80",
)
def source_ranges_exclude_client(scene: Scene) -> None:
    """The external client's IP is outside the Service's loadBalancerSourceRanges."""
    load_balancer(scene, {"ip": "192.0.2.80"}, loadBalancerSourceRanges=["198.51.100.0/24"])


@fault(
    FURTHER,
    "NXDOMAIN",
    "svc/db --connect",
    "DNS returns NXDOMAIN for bd.example.test",
    client="client db:5432",
)
def external_name_typo(scene: Scene) -> None:
    """The ExternalName Service points to a DNS name that doesn't exist."""
    add_external_name(scene, "bd.example.test")


@fault(
    FURTHER,
    "refused",
    "svc/db:80 --connect",
    "rejected by filter KUBE-SERVICES",
    shows="shop/web:main has no endpoints",
    client="client db:80",
)
def external_name_of_broken_service(scene: Scene) -> None:
    """The ExternalName Service points to another Service, whose selector matches no pods."""
    add_external_name(scene, "web.shop.svc.cluster.local")
    set_service_spec(scene, selector={"app": "wbe"})


@healthy(
    FURTHER,
    LOCAL_NODES_WORK,
    client="ext 192.0.2.80:80",
    shows="[intended: loadBalancerSourceRanges",
)
def ok_source_ranges(scene: Scene) -> None:
    """Drops due to loadBalancerSourceRanges or ``externalTrafficPolicy: Local`` aren't faults here.

    The client is in the allowed range, and is routed to a node that has an endpoint.
    """
    scene.mode = "nftables"
    fields = {"externalTrafficPolicy": "Local", "healthCheckNodePort": 32000}
    load_balancer(
        scene, {"ip": "192.0.2.80"}, loadBalancerSourceRanges=[f"{EXTERNAL}/32"], **fields
    )


@healthy(
    FURTHER,
    "from outside are inconclusive on n1",
    shows="address is made up",
    client=f"ext {node_ip(1)}:30080",
)
def ok_firewall_admits_some_clients(scene: Scene) -> None:
    """A firewall restricts the node port to one subnet, which includes the client."""
    node_port(scene)
    # Without the state, this would also drop the replies to a client masqueraded to that port.
    rule = "ip saddr != 192.168.50.0/24 tcp dport 30080 ct state new drop"
    firewall(scene, 1, "prerouting priority -150", rule)


@healthy(
    FURTHER,
    "connections pass",
    command="192.168.50.80:30080 --connect",
    client="ext 192.168.50.80:30080",
)
def ok_node_port_at_virtual_ip(scene: Scene) -> None:
    """The client uses an IP of n1 that the Node object doesn't list, as with keepalived."""
    node_port(scene)
    address = "192.168.50.80/32 dev eth0"
    scene.commands.append((1, f"ip address add {address}", f"ip address delete {address}"))


@healthy(
    FURTHER,
    "connections pass",
    command="192.168.50.81:30080 --connect",
    client="ext 192.168.50.81:30080",
)
def ok_node_port_at_cloud_ip(scene: Scene) -> None:
    """The network translates n1's ExternalIP, so the node itself never sees that address."""
    node_port(scene)
    scene.external_ips[1] = "192.168.50.81"
    rule = f"OUTPUT -t nat -d 192.168.50.81 -j DNAT --to {node_ip(1)}"
    scene.commands.append((0, f"iptables-nft -A {rule}", "nft flush ruleset"))


@healthy(FURTHER, CLIENT_WORKS, command=FROM_CONNECT)
def ok_dns_cache_at_cluster_ip(scene: Scene) -> None:
    """A node-local cache intercepts queries to the kube-dns cluster IP, bypassing its endpoints."""
    dns_cache(scene, DNS_IP)


@healthy(FURTHER, "; otherwise connections pass", shows="or policies aren't enforced")
def ok_policy_without_enforcement(scene: Scene) -> None:
    """A default-deny policy has no effect, because the CNI plugin doesn't enforce policies."""
    policy(scene, "shop/default-deny", {"podSelector": {}})


@healthy(FURTHER, ALL_WORK)
def ok_nfqueue_bypass(scene: Scene) -> None:
    """NFQUEUE could drop packets, but with no listener, ``--queue-bypass`` accepts them."""
    scene.commands.append((1, "iptables-nft -I FORWARD -j NFQUEUE --queue-bypass", ":"))


@healthy(FURTHER, ALL_WORK, shows="Cilium bypasses these rules")
def ok_cilium(scene: Scene) -> None:
    """Cilium bypasses onenth's rules, which ``explain`` must mention without reporting a fault.

    A cilium_host interface on n1 is enough to make ``explain`` assume that Cilium is running.
    """
    add = "ip link add cilium_host type veth peer name cilium_net"
    scene.commands.append((1, add, "ip link delete cilium_host"))


@healthy(
    FURTHER,
    "connections pass on all 3 nodes",
    command="30080 --connect",
    client=f"ext {node_ip(1)}:30080",
)
def ok_firewall_trusts_only_the_pod_cidr(scene: Scene) -> None:
    """n1 masquerades external clients to its tunnel IP, which is in the pod CIDR."""
    node_port(scene)
    rules = "ct state established accept; ct status dnat accept; ip saddr != 10.244.0.0/16 reject"
    for node in NODES:
        firewall(scene, node, "forward priority 10", rules)


@healthy(FURTHER, "depends on the client: NetworkPolicy shop/web selects the pods")
def ok_policy_allows_pod_cidr(scene: Scene) -> None:
    """The policy allows the pod CIDR, and the client is a pod that uses the cluster IP.

    The Service also has a node port. External connections to it are masqueraded only after the
    policy has seen them on the endpoint's own node, where it blocks them. That isn't a fault,
    because the policy is only meant to admit pods.
    """
    node_port(scene)
    ingress_policy(scene, {"ipBlock": {"cidr": "10.244.0.0/16"}})
    enforce_ingress(scene, CLIENT_IP)


@healthy(
    FURTHER,
    "are dropped on n1: no local endpoints, and externalTrafficPolicy is Local",
    client=f"ext {node_ip(2)}:30080",
    shows="[intended: external",
)
def ok_external_local_node_port(scene: Scene) -> None:
    """With ``externalTrafficPolicy: Local``, the client uses a node that has an endpoint."""
    node_port(scene, externalTrafficPolicy="Local")


@fault(FURTHER, "no-DNS", CONNECT, "the cluster's DNS is down: no pod is ready")
def coredns_down_for_any_client(scene: Scene) -> None:
    """The web Service works, but ``explain`` must report the DNS outage even without ``--from``."""
    scene.change_pods("coredns", is_ready=False, listens=[], status=CRASHING)


def deny_dns_cache(scene: Scene, server: str) -> None:
    """Add a node-local DNS cache, and a policy that limits the client's egress to pods.

    The cache runs in the host network, so the policy doesn't allow DNS queries to it.
    """
    dns_cache(scene, server)
    policy(scene, "shop/client", APP_CLIENT, egress=[{"to": [{"namespaceSelector": {}}]}])


@fault(
    FURTHER,
    "no-DNS",
    FROM_CONNECT,
    "NetworkPolicy shop/client selects pod client, and may deny its traffic or its DNS",
    status=0,
)
def netpol_blocks_dns_cache(scene: Scene) -> None:
    """An egress policy blocks the client's queries to the node's DNS cache.

    The policy is enforced inside the pod, so ``explain`` can only warn.
    """
    deny_dns_cache(scene, DNS_IP)
    scene.change_pods("client", filters={"output": "udp dport 53 drop"})


@fault(
    FURTHER,
    "no-DNS",
    FROM_CONNECT,
    "fail at 169.254.20.10: connections fail on n1: dropped by ip host filter rule 1",
)
def netpol_rule_blocks_dns_cache(scene: Scene) -> None:
    """An egress policy blocks the client's queries to the node's DNS cache.

    An nftables rule on the node enforces the policy, so ``explain`` can see the drop.
    """
    deny_dns_cache(scene, "169.254.20.10")
    firewall(scene, 1, "input priority 0", "udp dport 53 drop")


@fault(
    FURTHER,
    "timeout",
    f"{node_ip(2)}:30080 --from pod/client --connect",
    "due to a NetworkPolicy; check shop/web",
    client=f"client {node_ip(2)}:30080",
    shows=f"They see the source {node_ip(1)}",
)
def netpol_pod_masqueraded_to_node_port(scene: Scene) -> None:
    """A policy allows the client pod, but masquerading hides the pod's IP.

    The pod connects to n2's node port, and n1 masquerades the connection on its way out.
    """
    node_port(scene, externalTrafficPolicy="Local")
    del scene.pods["web-b"]
    ingress_policy(scene, APP_CLIENT)
    enforce_ingress(scene, CLIENT_IP)
    firewall(scene, 1, "postrouting priority srcnat", 'oifname "eth0" masquerade', kind="nat")


@fault(
    FURTHER,
    "timeout",
    "svc/web --from pod/web-a --connect",
    "(pod web-a) fail even from its own node",
    client="web-a web:80",
)
def netpol_pod_calls_itself(scene: Scene) -> None:
    """Pod web-a connects to itself through the Service, but a policy allows only the client pod.

    This policy blocks the pod's own node too, so ``explain`` blames the pod rather than the policy.
    """
    del scene.pods["web-b"]
    ingress_policy(scene, APP_CLIENT)
    scene.change_pods(filters={"input": f"tcp dport 8080 ip saddr != {CLIENT_IP} drop"})


@healthy(
    FURTHER,
    "30080: connections pass",
    command=f"{node_ip(2)}:30080 --from pod/client --connect",
    client=f"client {node_ip(2)}:30080",
)
def ok_pod_masqueraded_twice(scene: Scene) -> None:
    """Both the client's node and the endpoint's node masquerade a node port connection.

    The ingress policy allows only the client pod. The connection still works, because it appears to
    come from the endpoint's own node, which is always allowed.
    """
    node_port(scene)
    del scene.pods["web-b"]
    ingress_policy(scene, APP_CLIENT)
    enforce_ingress(scene, CLIENT_IP)
    firewall(scene, 1, "postrouting priority srcnat", 'oifname "eth0" masquerade', kind="nat")
