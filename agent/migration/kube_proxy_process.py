"""Detect whether kube-proxy is running on this node, and ask it for its proxy mode."""

import enum
from http import HTTPStatus
from typing import NamedTuple

from agent.addresses import bracketed
from agent.linux.listeners import list_listeners
from agent.report.http.local_http import LocalHttpError, fetch, is_trusted, local_url
from agent.report.status.agent_socket import agent_is_running

DEFAULT_METRICS_PORT = 10249
_DEFAULT_HEALTH_PORT = 10256
_TIMEOUT_SECONDS = 10.0
#: ``detect_kube_proxy`` can do without the mode, so it doesn't wait as long.
_DETECTION_TIMEOUT_SECONDS = 1.0


class KubeProxyMode(enum.StrEnum):
    """kube-proxy's modes on Linux, as reported by ``/proxyMode``."""

    IPTABLES = enum.auto()
    NFTABLES = enum.auto()
    IPVS = enum.auto()


class KubeProxy(NamedTuple):
    """Whether kube-proxy is running, and its mode if that is known."""

    is_running: bool
    mode: KubeProxyMode | None = None


def kube_proxy_is_running(*custom_ports: int) -> bool:
    """Return whether a root process listens on a kube-proxy port while no agent is running.

    This checks kube-proxy's default ports and ``custom_ports``. The agent uses the same ports by
    default, so a listener alone doesn't imply kube-proxy.
    """
    root_ports = {listener.port for listener in list_listeners("tcp") if listener.uid == 0}
    ports = {DEFAULT_METRICS_PORT, _DEFAULT_HEALTH_PORT, *custom_ports}
    return not root_ports.isdisjoint(ports) and not agent_is_running()


def detect_kube_proxy() -> KubeProxy:
    """Look for kube-proxy, and ask for its mode on its default metrics port."""
    if not kube_proxy_is_running():
        return KubeProxy(is_running=False)
    try:
        mode = MetricsServer(DEFAULT_METRICS_PORT, _DETECTION_TIMEOUT_SECONDS).proxy_mode()
    except LocalHttpError:
        return KubeProxy(is_running=True)
    return KubeProxy(is_running=True, mode=mode)


class MetricsServer:
    """A client for kube-proxy's metrics server, on whichever local IP that is bound to.

    The constructor raises LocalHttpError if no trusted process is listening on ``port``, and the
    methods raise it if a request fails. ``timeout`` is in seconds.
    """

    def __init__(self, port: int, timeout: float = _TIMEOUT_SECONDS) -> None:
        self.url = _server_url(port)
        self._timeout = timeout

    def proxy_mode(self) -> KubeProxyMode:
        """Ask ``/proxyMode``, which the agent serves too."""
        mode = self.get("/proxyMode").strip()
        if mode not in set(KubeProxyMode):
            raise LocalHttpError(f"the server at {self.url} is not kube-proxy")
        return KubeProxyMode(mode)

    def get(self, path: str) -> str:
        """Return the body of a successful response."""
        try:
            status, body = fetch(self.url, path, self._timeout)
        except LocalHttpError as error:
            raise LocalHttpError(f"GET {self.url}{path} failed: {error.__cause__}") from error
        if status != HTTPStatus.OK:
            raise LocalHttpError(f"GET {self.url}{path} returned status {status}")
        return body.decode(errors="replace")


def _server_url(metrics_port: int) -> str:
    listeners = [sock for sock in list_listeners("tcp") if sock.port == metrics_port]
    if not listeners:
        raise LocalHttpError(f"nothing is listening on kube-proxy's metrics port {metrics_port}")

    # A metrics proxy such as kube-rbac-proxy may use the same port on another IP, so prefer a
    # trusted listener, and then one on loopback.
    ip = max(listeners, key=lambda sock: (is_trusted(sock.uid), sock.ip.is_loopback)).ip
    # Use 127.0.0.1 even for a listener on ``::``. Go binds 0.0.0.0 as a dual-stack socket, which
    # shows up as ``::``. Such a socket accepts IPv4, whereas ::1 may not exist on this node.
    host = "127.0.0.1" if ip.is_unspecified else bracketed(str(ip))
    return local_url(f"{host}:{metrics_port}")
