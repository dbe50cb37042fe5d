"""Test the agent and the CLI with a configuration written for kube-proxy's ipvs mode.

onenth has no ipvs mode. It uses nftables mode instead, or falls back to iptables mode, and maps the
IPVS scheduler to one of its own load balancing algorithms.
"""

import json
import socket
import sys
from pathlib import Path

import pytest

from agent.diagnostics.testbed.namespaces import Namespace
from agent.linux.sysctl import ROUTE_LOCALNET, read_int
from agent.proxy.config.config_file import KUBE_PROXY
from tests.support.netns.running import HOST_IPS, Host
from tests.support.netns.shim import without_programs
from tests.support.objects import endpoint, endpoint_slice, port, service
from tests.support.wait import DEADLINE

LIMITATIONS_EVENT = "ipvs mode replacement has limitations"
#: An IP that is assigned to the node but isn't listed in its Node object.
SECOND_IP = "198.51.100.10"
NODE_PORT = 30080
TARGET_PORT = 8080


def write_config(host: Host, scheduler: str) -> Path:
    file = host.directory / "config.conf"
    content = {"apiVersion": KUBE_PROXY[0], "kind": KUBE_PROXY[1], "mode": "ipvs"}
    file.write_text(json.dumps({**content, "ipvs": {"scheduler": scheduler}}), "utf-8")
    return file


def add_node_port(host: Host) -> None:
    """Add a Service whose endpoint is the node itself."""
    host.api.put(
        service("web", "10.96.0.10", type="NodePort", ports=[port(node_port=NODE_PORT)]),
        endpoint_slice("web", endpoint(HOST_IPS[0])),
    )


def reachable_addresses(*addresses: str) -> list[str]:
    """Start the endpoint's server, and return the addresses on which the node port reaches it."""
    results = []
    with socket.create_server((HOST_IPS[0], TARGET_PORT)):
        for address in addresses:
            with socket.socket() as client:
                client.settimeout(DEADLINE)
                if client.connect_ex((address, NODE_PORT)) == 0:
                    results.append(address)
    return results


def test_nftables_mode_serves_node_ports_at_all_addresses_except_loopback(host: Host) -> None:
    host.namespace.run(["ip", "address", "add", SECOND_IP, "dev", "lo"])
    add_node_port(host)
    agent = host.agent("--config", str(write_config(host, "rr")), backend="").start()

    addresses = host.namespace.call(reachable_addresses, HOST_IPS[0], SECOND_IP, "127.0.0.1")

    assert agent.get("/proxyMode", 10249).body == "nftables"
    assert addresses == [HOST_IPS[0], SECOND_IP]
    assert agent.logged(LIMITATIONS_EVENT) == []


def test_iptables_fallback_restarts_only_if_the_effective_settings_change(host: Host) -> None:
    """In iptables mode, the IPVS schedulers ``sh`` and ``mh`` both map to the ``random`` algorithm.

    Switching between them therefore needs no restart, but switching to ``rr`` does.
    """
    config = f"--config={write_config(host, 'sh')}"
    agent = host.agent(config, prefix=without_programs(host.directory, ["nft"])).start()
    mode = agent.get("/proxyMode", 10249).body
    write_config(host, "mh")
    agent.wait_logged("configuration file changed, settings are the same")
    write_config(host, "rr")
    restart = agent.wait_logged("configuration changed, exiting for restart")

    about_mode, about_scheduler = (line["reason"] for line in agent.logged(LIMITATIONS_EVENT))
    assert mode == "iptables"
    assert about_mode.startswith(
        "replacing ipvs mode with iptables instead of nftables: nft was not found"
    )
    assert about_scheduler.startswith("IPVS scheduler sh needs mode nftables")
    assert host.namespace.call(read_int, ROUTE_LOCALNET) == 0
    assert restart["keys"] == ["algorithm"]


@pytest.mark.parametrize(
    ("lacks", "settings", "warning"),
    [
        ("nft", ("iptables", "random"), "replacing ipvs mode with iptables"),
        ("NET_ADMIN", ("nftables", "source-hash"), "cannot check without the NET_ADMIN capability"),
    ],
)
def test_config_shows_the_mode_for_this_node(
    namespace: Namespace, tmp_path: Path, lacks: str, settings: tuple[str, str], warning: str
) -> None:
    """``onenth config`` falls back to iptables mode if the nft binary is missing.

    Without NET_ADMIN, it can't check for nftables support, so it warns and assumes nftables mode.
    """
    prefixes = {
        "nft": without_programs(tmp_path, ["nft"]),
        "NET_ADMIN": ["setpriv", "--bounding-set=-net_admin", "--inh-caps=-net_admin"],
    }
    command = ["config", "--proxy-mode=ipvs", "--ipvs-scheduler=sh", "--output=json"]

    done = namespace.run([*prefixes[lacks], sys.executable, "-m", "agent", *command])

    shown = json.loads(done.stdout)
    assert (shown["mode"], shown["algorithm"]) == settings
    assert done.stderr.startswith(f"warning: {warning}")
