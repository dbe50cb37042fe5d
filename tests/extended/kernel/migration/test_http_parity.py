"""Compare the HTTP responses of onenth's health and metrics servers with a real kube-proxy's.

docs/differences.md summarizes the differences.
"""

import contextlib
import http.client
import json
import re
import socket
from collections.abc import Iterator
from typing import NamedTuple

import pytest

from agent.diagnostics.testbed.namespaces import Namespace, owned_name
from tests.support import objects
from tests.support.netns.kubeproxy import KubeProxy
from tests.support.netns.running import HOST_IPS, Host
from tests.support.wait import DEADLINE, until

HEALTH = 10256
METRICS = 10249
#: The healthCheckNodePorts of a Service with a local endpoint, and of one without.
LOCAL = 31500
REMOTE = 31501
METHODS = ("GET", "HEAD", "OPTIONS", "POST", "PUT", "PATCH", "DELETE", "TRACE", "PROPFIND")
#: Headers that depend on the time of the request or on keep-alive. Content-Length is among them
#: because the timestamps in a body vary in length. Server is a documented difference.
UNCOMPARED_HEADERS = {"Date", "Content-Length", "Connection", "Server"}
TIMESTAMP = re.compile(rb"\d{4}-\d\d-\d\dT[\d:.]+(Z|[-+]\d\d:\d\d)")


class Response(NamedTuple):
    """An HTTP response. A JSON body is decoded, with its timestamps masked."""

    status: int
    headers: dict[str, str]
    body: object


def request(line: str, *headers: str, body: str = "") -> str:
    return "\r\n".join([f"{line} HTTP/1.1", "Host: node", *headers, "", body])


def send(node: Namespace, port: int, raw_request: str, address: str = "127.0.0.1") -> Response:
    """Send a raw HTTP request from the node's namespace, and return the normalized response."""
    with node.call(socket.create_connection, (address, port), DEADLINE) as client:
        client.sendall(raw_request.encode())
        with http.client.HTTPResponse(client, method=raw_request.partition(" ")[0]) as response:
            response.begin()
            body = TIMESTAMP.sub(b"TIME", response.read())
    headers = {
        name: value for name, value in response.getheaders() if name not in UNCOMPARED_HEADERS
    }
    return Response(response.status, headers, json.loads(body) if body.startswith(b"{") else body)


def load_balancer(name: str, ip: str, health_port: int, node: str) -> list[objects.Object]:
    """Build a Service with a health check node port, and a slice with one endpoint on ``node``."""
    service = objects.service(
        name,
        ip,
        type="LoadBalancer",
        ports=[objects.port(node_port=health_port - 1000)],
        externalTrafficPolicy="Local",
        healthCheckNodePort=health_port,
    )
    return [service, objects.endpoint_slice(name, objects.endpoint("10.64.0.11", node))]


@pytest.fixture(scope="module", name="nodes")
def _nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Namespace]]:
    """Yield two namespaces, running kube-proxy and onenth with the same config and Services."""
    with contextlib.ExitStack() as stack:

        def make_host() -> Host:
            namespace = Namespace.create(owned_name("test"))
            stack.callback(namespace.close, grace=0.2)
            namespace.run(["ip", "link", "set", "lo", "up"])
            host = stack.enter_context(Host(namespace, tmp_path_factory.mktemp("node")))
            host.api.put(*load_balancer("local", "10.97.0.1", LOCAL, objects.NODE))
            host.api.put(*load_balancer("remote", "10.97.0.2", REMOTE, objects.OTHER_NODE))
            return host

        first, second = make_host(), make_host()
        kube_proxy = KubeProxy(first.namespace, first.directory, first.api)
        stack.callback(kube_proxy.launch().close)
        onenth = second.agent("--config", str(kube_proxy.config)).start()
        kube_proxy.wait_ready()
        until(
            lambda: all(
                proxy.get("/", LOCAL).status == 200 and proxy.get("/", REMOTE).status == 503
                for proxy in (kube_proxy, onenth)
            )
        )
        yield [first.namespace, second.namespace]


@pytest.mark.parametrize(
    ("port", "path", "status"),
    [
        (HEALTH, "/healthz", 200),
        (HEALTH, "/livez?verbose", 200),
        (LOCAL, "/healthz", 200),
        (LOCAL, "/any/path", 200),
        (REMOTE, "/", 503),
        (METRICS, "/healthz", 200),
        (METRICS, "/proxyMode", 200),
    ],
)
def test_every_method_gets_the_same_response(
    nodes: list[Namespace], port: int, path: str, status: int
) -> None:
    for method in METHODS:
        kube_proxy, onenth = (send(node, port, request(f"{method} {path}")) for node in nodes)
        assert onenth == kube_proxy, method
        assert onenth.status == status, method


REQUEST_FORMS = {
    "HAProxy": "OPTIONS /healthz HTTP/1.0\r\n\r\n",
    "empty Host": "GET /healthz HTTP/1.1\r\nHost: \r\nConnection: Close\r\n\r\n",
    "absolute URL": request("GET http://node/healthz"),
    "escaped path": request("GET /%68ealthz"),
    "gzip": request("GET /healthz", "Accept-Encoding: gzip"),
    "long header": request("GET /healthz", "Authorization: Bearer " + "x" * 4000),
    "body": request("POST /healthz", "Content-Length: 4000", body="x" * 4000),
    "chunked": request("POST /healthz", "Transfer-Encoding: chunked", body="1\r\nx\r\n0\r\n\r\n"),
    "upgrade": request("GET /healthz", "Connection: Upgrade", "Upgrade: h2c"),
    "trailing CRLF": request("GET /healthz", "Connection: close", body="\r\n"),
}


@pytest.mark.parametrize("form", REQUEST_FORMS)
def test_every_request_form_gets_the_same_response(nodes: list[Namespace], form: str) -> None:
    for port, status in {HEALTH: 200, LOCAL: 200, REMOTE: 503}.items():
        kube_proxy, onenth = (send(node, port, REQUEST_FORMS[form], HOST_IPS[0]) for node in nodes)
        assert onenth == kube_proxy, port
        assert onenth.status == status, port


@pytest.mark.parametrize(
    ("port", "line", "status"),
    [
        (HEALTH, "OPTIONS /", 404),
        (HEALTH, "GET /healthz/", 404),
        (HEALTH, "GET /metrics", 404),
        (METRICS, "GET /metrics", 200),
        (METRICS, "POST /metrics", 200),
        (METRICS, "GET /debug/pprof/", 404),
    ],
)
def test_other_paths_get_the_same_status(
    nodes: list[Namespace], port: int, line: str, status: int
) -> None:
    assert [send(node, port, request(line)).status for node in nodes] == [status, status]


#: Known differences, as ``(port, request, kube-proxy's status, onenth's status)``.
DIFFERENCES = {
    "asterisk": (HEALTH, request("OPTIONS *"), 200, 404),
    "ping": (METRICS, request("GET /healthz/ping"), 200, 404),
    "configz": (METRICS, request("GET /configz"), 200, 404),
    "slis": (METRICS, request("GET /metrics/slis"), 200, 404),
    "readyz": (HEALTH, request("GET /readyz"), 404, 200),
    "made-up method": (HEALTH, request("CHECK /healthz"), 200, 400),
    "bare LF": (HEALTH, "GET /healthz HTTP/1.0\n\n", 200, 400),
    "trailing bytes": (HEALTH, "GET /healthz HTTP/1.0\r\n\r\nextra", 200, 400),
    "two agents": (HEALTH, request("GET /healthz", "User-Agent: a", "User-Agent: b"), 200, 400),
    "long URL": (HEALTH, request("GET /healthz?" + "x" * 300), 200, 400),
    "connect": (HEALTH, request("CONNECT /healthz"), 200, 404),
}


@pytest.mark.parametrize("name", DIFFERENCES)
def test_statuses_differ_as_documented(nodes: list[Namespace], name: str) -> None:
    port, raw_request, *statuses = DIFFERENCES[name]
    assert [send(node, port, raw_request).status for node in nodes] == statuses


def test_only_kube_proxy_redirects_an_unclean_path(nodes: list[Namespace]) -> None:
    """Its status depends on the version of Go that it was built with."""
    kube_proxy, onenth = (send(node, HEALTH, request("GET //healthz")).status for node in nodes)

    assert kube_proxy in {301, 307}
    assert onenth == 404
