"""Test that ``arp_ignore`` is reported exactly if a real pod can't reach its gateway."""

import contextlib
import socket
from collections.abc import Iterator

import pytest

from agent.addresses import Family
from agent.diagnostics.testbed.namespaces import Namespace, owned_name
from agent.linux.routes import egress_interfaces
from agent.report.checks.findings import Finding
from agent.report.checks.kernel_settings import check_kernel_settings

POD, NODE = "10.64.0.5", "192.168.0.1"
#: How each CNI plugin sets up the node's end of the veth, and the pod's gateway.
NETWORKS = {
    "ptp": (["address add 10.64.0.1/32 dev veth0", f"route add {POD} dev veth0"], "10.64.0.1"),
    "calico": ([f"route add {POD} dev veth0"], "169.254.1.1"),
    "bridge": (
        [
            "link add cni0 up type bridge",
            "link set veth0 master cni0",
            "address add 10.64.0.1/24 dev cni0",
        ],
        "10.64.0.1",
    ),
}


@contextlib.contextmanager
def node_with_pod(network: str, arp_ignore: int) -> Iterator[tuple[Namespace, Namespace]]:
    commands, gateway = NETWORKS[network]
    with (
        contextlib.closing(Namespace.create(owned_name("node"))) as node,
        contextlib.closing(Namespace.create(owned_name("pod"))) as pod,
    ):
        node.write_sysctl("net/ipv4/ip_forward", 1)
        node.write_sysctl("net/ipv4/conf/all/arp_ignore", arp_ignore)
        node.ip(
            "link set lo up",
            "link add eth0 up type veth peer name uplink",
            "link set uplink up",
            f"address add {NODE}/24 dev eth0",
            "route add default via 192.168.0.254",
            f"link add veth0 up type veth peer name eth0 netns {pod.name}",
            *commands,
        )
        node.write_sysctl("net/ipv4/conf/veth0/proxy_arp", int(network == "calico"))
        node.write_sysctl("net/ipv4/neigh/veth0/proxy_delay", 0)
        pod.ip(
            "link set eth0 up",
            f"address add {POD}/32 dev eth0",
            f"route add default via {gateway} dev eth0 onlink",
        )
        yield node, pod


def reaches_node(timeout: float) -> bool:
    """Return whether the node refuses a connection to a closed port, and so has received it."""
    try:
        socket.create_connection((NODE, 9), timeout).close()
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    return True


def findings() -> list[Finding]:
    return check_kernel_settings(Family.V4, egress_interfaces([POD]), "203.0.113.7")


@pytest.mark.parametrize(
    ("network", "value"),
    [("ptp", 0), ("ptp", 1), ("bridge", 1), ("bridge", 2), ("calico", 2), ("calico", 8)],
)
def test_a_harmless_value_is_not_reported(network: str, value: int) -> None:
    with node_with_pod(network, value) as (node, pod):
        assert pod.call(reaches_node, 30)
        assert node.call(findings) == []


@pytest.mark.parametrize(("network", "value"), [("ptp", 2), ("ptp", 8), ("bridge", 8)])
def test_a_harmful_value_is_reported_with_a_fix_that_works(network: str, value: int) -> None:
    with node_with_pod(network, value) as (node, pod):
        assert not pod.call(reaches_node, 0.25)

        (finding,) = node.call(findings)
        node.run(finding.expected.split("'")[-2].split())

        assert finding.text.endswith(f"their gateway: net/ipv4/conf/all/arp_ignore is {value}")
        assert pod.call(reaches_node, 30)
