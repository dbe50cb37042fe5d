"""Test the loopback guard on WSL2 with mirrored networking.

There, TCP for 127.0.0.1 leaves through the interface loopback0. Windows sends it back, along with
its own connections to localhost. A second namespace stands in for Windows.
"""

import socket
import sys

import pytest

from tests.support.history import RELEASE, check_out
from tests.support.netns.forked import run_onenth
from tests.support.netns.running import BACKENDS, NFTABLES, Host
from tests.support.wait import DEADLINE

MODES = [*BACKENDS, NFTABLES]
WSL_MAC, WINDOWS_MAC = "02:00:00:00:7f:01", "02:00:00:00:7f:02"
GATEWAY = "169.254.73.152"
MIRROR = f"""
table netdev mirror {{
    chain back {{
        type filter hook ingress device loopback0 priority 0
        tcp dport != 20000-20999 ether daddr set {WSL_MAC} ether saddr set {WINDOWS_MAC} \\
            fwd to loopback0
    }}
}}
"""


class Laptop:
    """A node with a server on 127.0.0.1, and its Windows host."""

    def __init__(self, host, windows, server):
        self.host = host
        self._clients = host.namespace, windows
        self._address = server.getsockname()

    def reaches_localhost(self, timeout=DEADLINE):
        """Return whether the node, and whether Windows, can connect to the server."""

        def connects():
            with socket.socket() as client:
                client.settimeout(timeout)
                return client.connect_ex(self._address) == 0

        return [namespace.call(connects) for namespace in self._clients]


def route_localhost_to_peer(namespace, peer_mac):
    for name, value in (("route_localnet", 1), ("accept_local", 1), ("rp_filter", 0)):
        namespace.write_sysctl(f"net/ipv4/conf/loopback0/{name}", value)
    namespace.write_sysctl("net/ipv4/conf/all/rp_filter", 0)
    namespace.ip(f"""
        link set loopback0 up
        rule add pref 2 lookup local
        rule delete pref 0 lookup local
        rule add pref 0 iif loopback0 ipproto tcp lookup local
        rule add pref 1 ipproto tcp lookup 127
        neigh add {GATEWAY} lladdr {peer_mac} dev loopback0
        route add 127.0.0.1 via {GATEWAY} dev loopback0 onlink src 127.0.0.1 table 127
    """)


@pytest.fixture(name="laptop")
def _laptop(make_namespace, tmp_path):
    node, windows = make_namespace(), make_namespace()
    node.ip(
        f"link add loopback0 address {WSL_MAC} type veth"
        f" peer name loopback0 address {WINDOWS_MAC} netns {windows.name}"
    )
    route_localhost_to_peer(node, WINDOWS_MAC)
    route_localhost_to_peer(windows, WSL_MAC)
    windows.run(["sysctl", "net.ipv4.ip_local_port_range=20000 20999"])
    windows.run(["nft", "-f", "-"], stdin=MIRROR)

    with Host(node, tmp_path) as host, node.call(socket.create_server, ("127.0.0.1", 0)) as server:
        yield Laptop(host, windows, server)


@pytest.mark.parametrize("backend", MODES)
def test_localhost_works_with_the_agent_and_after_cleanup(laptop, backend):
    agent = laptop.host.agent(backend=backend).start()
    with_agent = laptop.reaches_localhost()
    agent.stop()
    run_onenth(laptop.host.namespace, "cleanup", check=True)

    assert with_agent == laptop.reaches_localhost() == [True, True]


def block_with_the_released_version(laptop, backend):
    """Let 0.3.0 write its rules, reading no API server, as it couldn't reach one on 127.0.0.1."""
    tree = check_out(RELEASE, laptop.host.directory)
    (tree / "objects").mkdir()
    environment = {"PYTHONPATH": str(tree)}
    agent = laptop.host.agent(
        backend=backend, source=tree / "objects", environment=environment, new_interpreter=True
    )
    agent.launch().wait_logged("synced", family="IPv4")
    agent.stop()
    assert laptop.reaches_localhost(timeout=0.3) == [False, False]
    return ["env", f"--chdir={tree}", sys.executable, "-m", "agent"]


@pytest.mark.parametrize(
    ("before", "after"),
    [("nft", "nft"), (NFTABLES, NFTABLES), ("legacy", NFTABLES), (NFTABLES, "nft")],
)
def test_an_upgrade_reopens_localhost_before_it_needs_the_api_server_there(laptop, before, after):
    block_with_the_released_version(laptop, before)

    laptop.host.agent(backend=after).start()

    assert laptop.reaches_localhost() == [True, True]


@pytest.mark.parametrize("backend", MODES)
def test_cleanup_reopens_localhost_after_the_released_versions_cleanup(laptop, backend):
    released = block_with_the_released_version(laptop, backend)
    laptop.host.namespace.run([*released, "cleanup", "--force"])

    run_onenth(laptop.host.namespace, "cleanup", check=True)

    assert laptop.reaches_localhost() == [True, True]
