"""A fake HTTPS API server for the kubectl plugin, supporting list, exec and port-forward requests.

The plugin runs ``onenth`` in each node's agent pod through the exec API. This server handles an
exec by calling ``FakeNode.run``, which can return canned output or run the real command. No
kubelets are involved, so one server can simulate hundreds of nodes.
"""

import asyncio
import contextlib
import dataclasses
import json
import socket
import ssl
import threading
from collections.abc import Callable, Coroutine, Sequence
from pathlib import Path
from typing import Any, Self

import msgspec
import yaml
from aiohttp import web

from agent import __version__
from agent.build import build_version
from agent.diagnostics.plugin_format import Identity, format_digest
from kubectl_onenth.reports.responses import CommandOutput
from tests.support import objects
from tests.support.fakes import certificates
from tests.support.kubeconfig import single_context
from tests.support.objects import Object

RunCommand = Callable[[Sequence[str]], CommandOutput]
TOKEN = "token-of-the-user"  # noqa: S105
#: The kubelet splits exec output into WebSocket messages of up to this many bytes.
_MAX_MESSAGE_BYTES = 32 * 1024
_KINDS = {
    "nodes": "Node",
    "namespaces": "Namespace",
    "pods": "Pod",
    "events": "Event",
    "services": "Service",
    "endpointslices": "EndpointSlice",
    "networkpolicies": "NetworkPolicy",
}


@dataclasses.dataclass
class FakeNode:
    """A simulated node and the onenth agent pod on it.

    Attributes:
        run: Returns the output for an ``onenth`` command's arguments. The server answers
            ``identify`` itself. Set ``run`` to None for a node without an agent pod.
        format: The digest of the agent's format. Defaults to the plugin's for builds of the same
            release, and to another one otherwise.
        identify: Answers ``identify`` and ``--version`` instead of ``version`` and ``format``.
        image: The agent's container image. Defaults to ``onenth:<version>``.
        state: ``running``, or the container's waiting reason, such as ``CrashLoopBackOff``.
        delay: How long each command takes, in seconds. Capped at one second for ``identify``.
        fault: How an exec fails, if at all. ``handshake`` hangs before the WebSocket handshake,
            ``output`` hangs after it, ``cut`` omits the exit status, and ``frame`` sends the
            header of a 1 TiB WebSocket frame.
        refusal: An HTTP status and body to send instead of upgrading an exec to a WebSocket.
        in_thread: Whether to call ``run`` in a worker thread. Set this if it waits for a
            subprocess, which would block the server's event loop.
        kubelet: The kubelet configuration served at ``configz``, or None to respond with 403.
    """

    name: str
    run: RunCommand | None
    ip: str = "192.0.2.10"
    external_ip: str = ""
    labels: dict[str, str] = dataclasses.field(default_factory=dict)
    version: str = dataclasses.field(default_factory=build_version)
    format: str = ""
    identify: RunCommand | None = None
    image: str = ""
    args: Sequence[str] = ("run",)
    state: str = "running"
    is_ready: bool = True
    delay: float = 0.0
    fault: str = ""
    refusal: tuple[int, str] | None = None
    is_node_ready: bool = True
    in_thread: bool = False
    kubelet: Object | None = None
    pod_cidrs: Sequence[str] = ()

    def objects(self) -> list[Object]:
        """Return the Node object and, if the node has an agent, the agent's Pod."""
        node = objects.node(self.ip, name=self.name, labels=self.labels, podCIDRs=self.pod_cidrs)
        node["status"]["conditions"] = [{"type": "Ready", "status": str(self.is_node_ready)}]
        if self.external_ip:
            node["status"]["addresses"].append({"type": "ExternalIP", "address": self.external_ip})
        if self.run is None:
            return [node]
        agent = pod(f"onenth-{self.name}", self.name, self.ip, namespace="kube-system")
        agent["metadata"]["labels"] = {"app.kubernetes.io/name": "onenth"}
        container = {"name": "onenth", "image": self.image or f"onenth:{self.version}"}
        agent["spec"]["hostNetwork"] = True
        agent["spec"]["containers"] = [container | {"args": list(self.args)}]
        agent["spec"]["hostNetwork"] = True
        state = {"running": {}} if self.state == "running" else {"waiting": {"reason": self.state}}
        agent["status"]["containerStatuses"] = [
            container | {"ready": self.is_ready, "state": state}
        ]
        return [node, agent]


def pod(name: str, node: str, *ips: str, namespace: str = "shop") -> Object:
    """Build a Pod, which is Running if it has IPs and Pending otherwise."""
    return {
        "kind": "Pod",
        "metadata": {"namespace": namespace, "name": name},
        "spec": {"nodeName": node},
        "status": {"phase": "Running" if ips else "Pending", "podIPs": [{"ip": ip} for ip in ips]},
    }


def warning(pod_name: str, reason: str, message: str, minute: int = 0, uid: str = "") -> Object:
    """Build a Warning Event about a pod in the namespace shop, last seen at 12:``minute``."""
    return {
        "kind": "Event",
        "metadata": {"namespace": "shop", "name": f"{pod_name}.{minute}"},
        "involvedObject": {"kind": "Pod", "name": pod_name, "uid": uid},
        "type": "Warning",
        "reason": reason,
        "message": message,
        "lastTimestamp": f"2026-01-31T12:{minute:02}:00Z",
    }


def namespace_object(name: str) -> Object:
    return {"kind": "Namespace", "metadata": {"name": name}}


class ExecCluster:
    """A context manager that runs the fake API server in a background thread.

    Attributes:
        kubeconfig: The path of a kubeconfig for this server, with the default namespace ``shop``.
        intermediate: The CA that signed the serving certificate. The kubeconfig trusts only the
            root CA above it.
        token: The bearer token that list and exec requests must present.
        impersonations: The sorted ``Impersonate-*`` headers of each list or exec request, as
            ``(lowercase name, value)`` pairs.
        forbidden: The resources for which requests get a 403, such as ``exec`` or ``nodes``. An
            entry such as ``shop/pods`` applies to only one namespace.
        accepts: Given a pod name and a port, returns whether the pod accepts connections to that
            port on localhost. If None, port-forward requests get a 403.
        listed: The resources that have been listed so far, such as ``pods``.
        unfiltered: The resource of each list request that had no field selector.
        commands: The node name and ``onenth`` arguments of each exec so far.
        peak_concurrency: The maximum number of commands that were in flight at the same time.
    """

    def __init__(self, directory: Path) -> None:
        self.kubeconfig = directory / "kubeconfig"
        self._directory = directory
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._sockets: set[socket.socket] = set()
        root = certificates.make_ca()
        self.intermediate = certificates.make_ca("intermediate", root)
        server = certificates.make_server(self.intermediate)
        certificates.write(directory / "tls", root, server, self.intermediate)
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.tls.load_cert_chain(directory / "tls/leaf.pem", directory / "tls/leaf.key")
        self.reset([])

    def reset(self, nodes: Sequence[FakeNode], *others: Object) -> None:
        """Replace all nodes and objects, and forget the recorded requests.

        ``token``, ``forbidden`` and ``accepts`` also return to their defaults.
        """
        self._nodes = {f"onenth-{node.name}": node for node in nodes}
        self.set_objects(*others)
        self.token = TOKEN
        self.impersonations: list[tuple[tuple[str, str], ...]] = []
        self.forbidden: set[str] = set()
        self.listed: set[str] = set()
        self.unfiltered: list[str] = []
        self.commands: list[tuple[str, list[str]]] = []
        self.accepts: Callable[[str, int], bool] | None = None
        self.peak_concurrency = 0
        self._running: set[int] = set()

    def set_objects(self, *others: Object) -> None:
        """Replace all objects except the Nodes and agent Pods. Safe while a command is running."""
        items = [*(obj for node in self._nodes.values() for obj in node.objects()), *others]
        if not any(obj["kind"] == "Namespace" for obj in others):
            items.append(namespace_object("shop"))
        self._objects = items

    def __enter__(self) -> Self:
        self._thread.start()
        self._wait(self._start())
        return self

    def __exit__(self, *_: object) -> None:
        self._wait(self._stop())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def _wait(self, coroutine: Coroutine[Any, Any, None]) -> None:
        asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()

    async def _start(self) -> None:
        app = web.Application()
        app.router.add_get("/api/v1/namespaces/kube-system/pods/{pod}/{resource:exec}", self._exec)
        app.router.add_get("/api/v1/namespaces/{namespace}/pods/{pod}/portforward", self._forward)
        app.router.add_get("/api/v1/nodes/{node}/proxy/configz", self._kubelet)
        for group in ("api/v1", "apis/discovery.k8s.io/v1", "apis/networking.k8s.io/v1"):
            app.router.add_get(f"/{group}/{{resource}}", self._list)
            app.router.add_get(f"/{group}/namespaces/{{namespace}}/{{resource}}", self._list)
        self._runner = web.AppRunner(
            app, shutdown_timeout=0.01, handler_cancellation=True, access_log=None
        )
        await self._runner.setup()
        await web.TCPSite(self._runner, "127.0.0.1", 0, ssl_context=self.tls).start()
        self.url = f"https://127.0.0.1:{self._runner.addresses[0][1]}"
        cluster = {"server": self.url, "certificate-authority": str(self._directory / "tls/ca.pem")}
        config = single_context(cluster=cluster, user={"token": TOKEN})
        config["contexts"][0]["context"]["namespace"] = "shop"
        self.kubeconfig.write_text(yaml.safe_dump(config), "utf-8")

    async def _stop(self) -> None:
        # Drop the connections before cleanup(), whose graceful TLS shutdown waits for idle clients.
        for connection in self._sockets:
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
        await self._runner.cleanup()

    def _check_access(self, request: web.Request) -> web.Response | None:
        """Record the request's socket and impersonation headers. Return a 401 or 403 if denied."""
        self._sockets.update(filter(None, [request.get_extra_info("socket")]))
        resource = request.match_info["resource"]
        headers = sorted((name.lower(), value) for name, value in request.headers.items())
        self.impersonations.append(tuple(h for h in headers if h[0].startswith("impersonate-")))
        if request.headers.get("Authorization") != f"Bearer {self.token}":
            return web.json_response({"message": "Unauthorized"}, status=401)
        if self.forbidden & {resource, f"{request.match_info.get('namespace')}/{resource}"}:
            return web.json_response({"message": f"{resource} is forbidden"}, status=403)
        return None

    async def _list(self, request: web.Request) -> web.Response:
        if (refusal := self._check_access(request)) is not None:
            return refusal
        self.listed.add(request.match_info["resource"])
        if not request.query.get("fieldSelector"):
            self.unfiltered.append(request.match_info["resource"])
        items = [obj for obj in self._objects if _is_selected(obj, request)]
        return web.json_response({"items": items})

    async def _kubelet(self, request: web.Request) -> web.Response:
        config = self._nodes[f"onenth-{request.match_info['node']}"].kubelet
        return web.json_response({"kubeletconfig": config}, status=200 if config else 403)

    async def _forward(self, request: web.Request) -> web.StreamResponse:
        """Respond to a port-forward request as containerd does.

        Each port gets a data channel and an error channel. The first message on each is the port
        number. A refused connection is reported on the error channel. Nothing is sent to confirm
        success.
        """
        if self.accepts is None:
            return web.json_response({"message": "forbidden"}, status=403)
        connection = web.WebSocketResponse(protocols=["v4.channel.k8s.io"])
        await connection.prepare(request)
        for number, port in enumerate(map(int, request.query["ports"].split(","))):
            for channel in (2 * number, 2 * number + 1):
                await connection.send_bytes(bytes([channel]) + port.to_bytes(2, "little"))
            if not self.accepts(request.match_info["pod"], port):
                error = f"error forwarding port {port}: connect: connection refused"
                await connection.send_bytes(bytes([2 * number + 1]) + error.encode())
        await connection.receive()
        return connection

    async def _exec(self, request: web.Request) -> web.StreamResponse:
        if (refusal := self._check_access(request)) is not None:
            return refusal
        node = self._nodes[request.match_info["pod"]]
        program, *arguments = request.query.getall("command")
        assert (program, request.query["container"]) == ("onenth", "onenth")
        self.commands.append((node.name, arguments))
        if node.refusal:
            status, body = node.refusal
            return web.Response(status=status, text=body, headers={"Location": str(request.url)})
        if node.fault == "handshake":
            await asyncio.Event().wait()
        connection = web.WebSocketResponse(protocols=["v4.channel.k8s.io"])
        await connection.prepare(request)
        if node.fault == "output":
            await asyncio.Event().wait()
        if node.fault == "frame" and request.transport:
            request.transport.write(b"\x82\x7f" + (2**40).to_bytes(8))
        pongs = asyncio.create_task(connection.receive())
        try:
            output = await self._run(request, node, arguments)
        finally:
            pongs.cancel()
        for message in _messages(output, with_status=node.fault != "cut"):
            await connection.send_bytes(message)
        await connection.close()
        return connection

    async def _run(self, request: web.Request, node: FakeNode, argv: list[str]) -> CommandOutput:
        self._running.add(id(request))
        self.peak_concurrency = max(self.peak_concurrency, len(self._running))
        await asyncio.sleep(min(node.delay, 1) if argv == ["identify"] else node.delay)
        self._running.discard(id(request))
        if node.identify and argv in (["identify"], ["--version"]):
            return await asyncio.to_thread(node.identify, argv)
        if argv == ["identify"]:
            default = format_digest() if node.version.startswith(__version__) else "other"
            identity = Identity(node.version, node.format or default)
            return CommandOutput(0, msgspec.json.encode(identity))
        assert node.run is not None
        return await asyncio.to_thread(node.run, argv) if node.in_thread else node.run(argv)


def _is_selected(obj: Object, request: web.Request) -> bool:
    """Return whether ``obj`` matches a list request's resource, namespace and selectors.

    Only selectors of the form ``key=value`` are supported.
    """
    metadata = obj["metadata"]
    labels = {f"{key}={value}" for key, value in metadata.get("labels", {}).items()}
    terms = filter(None, request.query.get("fieldSelector", "").split(","))
    fields = dict(term.split("=") for term in terms)
    return (
        obj["kind"] == _KINDS[request.match_info["resource"]]
        and request.match_info.get("namespace") in {None, metadata.get("namespace")}
        and all(_field(obj, path) == value for path, value in fields.items())
        and set(request.query.get("labelSelector", "").split(",")) <= {"", *labels}
    )


def _field(value: Any, path: str) -> object:
    for key in path.split("."):
        value = value.get(key)
    return value


def _messages(output: CommandOutput, *, with_status: bool) -> list[bytes]:
    """Encode a command's output as exec WebSocket messages.

    The first byte of a message is its channel: 1 for stdout, 2 for stderr, 3 for the exit status.
    """
    status: Object = {"status": "Success"}
    if output.exit_code:
        cause = {"reason": "ExitCode", "message": str(output.exit_code)}
        status = {"status": "Failure", "reason": "NonZeroExitCode", "details": {"causes": [cause]}}
    streams = (output.stdout, output.stderr, json.dumps(status).encode() if with_status else b"")
    return [
        bytes([channel]) + data[start : start + _MAX_MESSAGE_BYTES]
        for channel, data in enumerate(streams, 1)
        for start in range(0, len(data), _MAX_MESSAGE_BYTES)
    ]
