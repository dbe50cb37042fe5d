"""Test that a running agent has loaded all the code that it needs, including its libraries'."""

import signal
import socket
import sys
from pathlib import Path

import pytest

from tests.support.fakes.apiserver import Fault
from tests.support.netns.running import BACKENDS, NFTABLES, Host, RunningAgent, iptables
from tests.support.objects import endpoint, endpoint_slice, port, service
from tests.support.wait import until

PAGES = ("/metrics", "/statusz", "/proxyMode", "/healthz", "/missing")
ODD_REQUESTS = (
    b"\xff\x00 nonsense\r\n\r\n",
    b"GET http://xn--bcher-kva.example/statusz?about=%ff HTTP/1.1\r\nHost: localhost\r\n\r\n",
    b"GET /statusz HTTP/1.1\r\nHost: localhost\r\nAccept: text/html\r\nCookie: a=b\r\n\r\n",
    b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nAccept-Encoding: gzip\r\n\r\n",
    b"GET / HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n",
    (
        b"POST / HTTP/1.1\r\nHost: localhost\r\nContent-Type: multipart/form-data; boundary=x\r\n"
        b"Content-Encoding: gzip\r\nExpect: 100-continue\r\nContent-Length: 1\r\n\r\nx"
    ),
)


def send(request: bytes) -> None:
    with socket.create_connection(("127.0.0.1", 10249)) as connection:
        connection.sendall(request)
        connection.recv(1)


def change_services(host: Host, agent: RunningAgent, pod: str) -> None:
    """Sync a UDP Service, whose changes also clear conntrack entries."""
    ports = [port(53, protocol="UDP")]
    host.api.put(
        service("dns", "10.96.0.1", ports=ports), endpoint_slice("dns", endpoint(pod), ports=ports)
    )
    until(lambda: pod in str(agent.tables()), what=agent.recent_log)


def break_the_api_server(host: Host, agent: RunningAgent) -> None:
    host.api.put(service("invalid", "not an address\x1b"))
    host.api.inject_bytes("services", b"{nonsense\n", then_cut=True)
    host.api.fail(Fault(status=401), times=2)
    host.api.compact()
    host.api.cut(reset=True)
    change_services(host, agent, "10.0.0.2")


def damage_the_rules(host: Host, agent: RunningAgent) -> None:
    host.namespace.run(["nft", "flush ruleset; add table ip kube-proxy"])
    if agent.backend != NFTABLES:
        iptables(host.namespace, agent.backend, "-t", "nat", "-F")
    until(lambda: "10.0.0.2" in str(agent.tables()), what=agent.recent_log)


@pytest.mark.parametrize("backend", [*BACKENDS, NFTABLES])
def test_agent_imports_nothing_once_it_is_ready(host: Host, backend: str) -> None:
    agent = host.agent(backend=backend, module="tests.support.netns.uninstalled").start()
    agent.send(signal.SIGUSR2)
    until(agent.stderr)

    change_services(host, agent, "10.0.0.1")
    break_the_api_server(host, agent)
    damage_the_rules(host, agent)
    for page in PAGES:
        agent.get(page, 10249)
    for request in ODD_REQUESTS:
        host.namespace.call(send, request)
    agent.send(signal.SIGUSR1)
    agent.wait_logged("status")

    assert (agent.stop(), agent.stderr()) == (0, "uninstalled\n")


def test_agent_does_not_load_unused_libraries_since_python_3_15(host: Host) -> None:
    agent = host.agent().start()

    assert agent.process is not None
    mapped = Path(f"/proc/{agent.process.pid}/maps").read_text("utf-8")
    assert ("pydantic" in mapped) is (sys.version_info < (3, 15))
