"""Helpers for tests in which onenth replaces kube-proxy on a node and cleans up after it."""

from pyroute2 import IPRoute, IPSet

from agent.diagnostics.testbed.testbed import NODE_IPS, REMOTE_NODE_IPS, Testbed
from tests.support import objects
from tests.support.fakes.apiserver import FakeAPIServer
from tests.support.objects import OTHER_NODE, endpoint, endpoint_slice, port, service

A, B, LOCAL, UDP = "10.97.0.1", "fd00:97::1", "10.97.0.2", "10.97.0.3"


NODE_PORT = 30001


def put_services(api: FakeAPIServer, testbed: Testbed) -> None:
    """Create two Nodes, and four Services that produce a wide variety of rules.

    They are a dual-stack NodePort Service, a LoadBalancer with ``externalTrafficPolicy: Local`` and
    session affinity, a UDP Service, and a Service without endpoints.
    """
    pods = testbed.pods
    api.put(
        objects.node(*NODE_IPS),
        objects.node(*REMOTE_NODE_IPS, name=OTHER_NODE),
        service("a", A, B, type="NodePort", ports=[port(node_port=NODE_PORT)]),
        endpoint_slice("a", *(endpoint(pod.ips[0]) for pod in pods), suffix="4"),
        endpoint_slice("a", *(endpoint(pod.ips[1]) for pod in pods), suffix="6"),
        service(
            "local", LOCAL, type="LoadBalancer", ports=[port(node_port=30002)],
            externalTrafficPolicy="Local", ingress=["203.0.113.1"], externalIPs=["198.51.100.1"],
            loadBalancerSourceRanges=["192.168.0.0/24"], sessionAffinity="ClientIP",
            sessionAffinityConfig={"clientIP": {"timeoutSeconds": 100}},
        ),
        endpoint_slice("local", endpoint(pods[0].ips[0]),
                       endpoint(testbed.remote_pods[0].ips[0], OTHER_NODE)),
        service("udp", UDP, ports=[port(53, protocol="UDP")]),
        endpoint_slice("udp", endpoint(pods[0].ips[0]),
                       ports=[{"name": "", "port": objects.TARGET, "protocol": "UDP"}]),
        service("empty", "10.97.0.4", type="NodePort", ports=[port(node_port=30004)]),
    )  # fmt: skip


def sets_and_interfaces() -> tuple[set[str], bool]:
    """Return the names of all IP sets, and whether the interface ``kube-ipvs0`` exists.

    kube-proxy's IPVS mode leaves both behind. Call this inside the node's network namespace.
    """
    with IPSet() as sets, IPRoute() as route:
        names = {ip_set.get_attr("IPSET_ATTR_SETNAME") for ip_set in sets.list()}
        return names, bool(route.link_lookup(ifname="kube-ipvs0"))
