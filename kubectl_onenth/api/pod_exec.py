"""Exec into onenth's agent pods, and test other pods' ports by port-forwarding, over WebSockets.

We avoid the official Python client's exec, which has its own TLS and proxy settings and no size or
time limits. Our API client (``ClusterClient``) opens the socket, and the websocket-client library
only speaks the protocol over it.

We use version 4 of the Kubernetes streaming protocol so that we can tell a dead node from a slow
command. With v4, the API server proxies the WebSocket to the node, so replies to the handshake and
to pings prove that the node is alive. With v5, the API server would send those replies itself, even
while waiting 30 s for a dead node's kubelet.
"""

import contextlib
import socket
import time
from collections.abc import Mapping, Sequence
from http import HTTPStatus
from urllib.parse import quote, urlencode

import msgspec
import websocket

from agent.diagnostics.probe.model import CLOSED_PORT
from agent.errors import InspectionError
from agent.text import truncate
from kubectl_onenth.api.cluster_client import LOGIN_REMEDY, PERMISSIONS_REMEDY, ClusterClient
from kubectl_onenth.objects.nodes import AGENT_CONTAINER
from kubectl_onenth.reports.responses import CommandOutput, NoResponse, NoResponseCause

#: Maximum bytes received per connection. ``onenth top`` prints about 15 MB for 5,000 Services.
MAX_OUTPUT = 32 * 2**20
_PROTOCOL = "v4.channel.k8s.io"
_STDOUT, _STDERR, _STATUS = _CHANNELS = (1, 2, 3)
#: A node is considered unresponsive after this many consecutive read timeouts. Until then, each
#: timeout triggers a ping, so a live node sends something even if the command prints nothing.
_MAX_READ_TIMEOUTS = 4
#: The error channels of the two ports that ``listens_at_localhost`` forwards. Each port gets a data
#: channel and an error channel: 0 and 1 for the port under test, and 2 and 3 for the *control
#: port*, which should always be closed.
_TESTED_ERRORS, _CONTROL_ERRORS = 1, 3
#: How long to wait for a port-forward to report a result.
_FORWARD_SECONDS = 5.0
#: Once the control port has been refused, how long to wait for the tested port to be refused too.
_REFUSAL_SECONDS = 1.0
_KUBELET_REMEDY = "The API server must be able to reach the kubelet, as for 'kubectl exec'."


class UnresponsiveNodeError(TimeoutError):
    """A node didn't respond to the WebSocket handshake, or stopped responding to pings."""


class _TooLargeError(Exception):
    """A node sent more than ``MAX_OUTPUT`` bytes."""


class _StatusCause(msgspec.Struct, frozen=True):
    reason: str = ""
    message: str = ""


class _StatusDetails(msgspec.Struct, frozen=True):
    causes: tuple[_StatusCause, ...] = ()


class _ApiStatus(msgspec.Struct, frozen=True):
    """A Kubernetes ``Status``, sent as an HTTP error body or as the final message of an exec."""

    status: str = ""
    message: str = ""
    details: _StatusDetails = _StatusDetails()


class _LimitedSocket:
    """A socket wrapper that raises _TooLargeError once it has received over ``MAX_OUTPUT`` bytes.

    On its own, websocket-client would buffer a header or frame of any size.
    """

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self.received = 0
        self.close = connection.close
        self.gettimeout = connection.gettimeout
        self.settimeout = connection.settimeout

    def send(self, data: bytes) -> int:
        """Send data, ignoring errors.

        The server may already have responded and closed the connection, and a failed write must not
        keep us from reading that response. A real failure shows up in ``recv``.
        """
        try:
            return self._connection.send(data)
        except OSError:
            return len(data)

    def recv(self, size: int) -> bytes:
        data = self._connection.recv(size)
        self.received += len(data)
        if self.received > MAX_OUTPUT:
            raise _TooLargeError
        return data


class PodExec:
    """Opens exec and port-forward streams. Thread-safe.

    ``namespace`` is the namespace of the agent pods, in which ``run`` executes commands.
    """

    def __init__(self, client: ClusterClient, namespace: str) -> None:
        self._client = client
        self._namespace = namespace

    def run(
        self, pod: str, argv: Sequence[str], *, timeout: float, max_silence: float
    ) -> CommandOutput | NoResponse:
        """Run a command in an agent pod, without a shell.

        ``timeout`` is in seconds, and isn't enforced while the connection is being opened.

        Returns:
            The output and exit code, or a ``NoResponse`` that says why the exec failed.

        Raises:
            UnresponsiveNodeError: The node sent nothing for ``max_silence`` seconds.
            TimeoutError: The command didn't exit within ``timeout``.
        """
        deadline = time.monotonic() + timeout
        try:
            with contextlib.closing(_LimitedSocket(self._client.connect())) as connection:
                connection.settimeout(max_silence)
                query = {"container": AGENT_CONTAINER, "command": argv}
                query |= {"stdout": "true", "stderr": "true"}
                stream = self._handshake(connection, (self._namespace, pod, "exec"), query)
                connection.settimeout(max_silence / _MAX_READ_TIMEOUTS)
                return _receive(stream, connection, deadline)
        except websocket.WebSocketTimeoutException as error:
            raise UnresponsiveNodeError from error
        except TimeoutError:
            raise
        except websocket.WebSocketBadStatusException as response:
            return self._handshake_failure(response.status_code, response.resp_body or b"")
        except _TooLargeError:
            return NoResponse(
                NoResponseCause.ERROR, f"the response is larger than {MAX_OUTPUT >> 20} MiB"
            )
        except (InspectionError, websocket.WebSocketException, OSError, ValueError) as error:
            return NoResponse(NoResponseCause.ERROR, truncate(f"exec failed: {error}"))

    def listens_at_localhost(self, namespace: str, pod: str, port: int) -> bool | None:
        """Return whether a pod accepts TCP connections on ``localhost:port``, or None if unknown.

        A port-forward reports only failures, so silence can mean either that the port is open or
        that the node hasn't tried to connect yet. To tell which, we also forward a port
        that should always be closed. Its refusal shows that the node has started connecting, so if
        ``port`` isn't refused shortly afterward, we consider it open.
        """
        try:
            with contextlib.closing(_LimitedSocket(self._client.connect())) as connection:
                connection.settimeout(_FORWARD_SECONDS)
                query = {"ports": f"{port},{CLOSED_PORT}"}
                stream = self._handshake(connection, (namespace, pod, "portforward"), query)
                errors = _read_forward_errors(stream, connection)
        except InspectionError, websocket.WebSocketException, OSError, ValueError, _TooLargeError:
            return None

        if b"refused" in errors[_TESTED_ERRORS]:
            return False
        return True if b"refused" in errors[_CONTROL_ERRORS] else None

    def _handshake(
        self,
        connection: _LimitedSocket,
        subresource: tuple[str, str, str],
        query: Mapping[str, str | Sequence[str]],
    ) -> websocket.WebSocket:
        """Open a WebSocket to a pod subresource, given as ``(namespace, pod, subresource)``."""
        path = "/api/v1/namespaces/{}/pods/{}/{}".format(*(quote(s, safe="") for s in subresource))
        server = self._client.url.replace("http", "ws", 1)
        return websocket.create_connection(
            f"{server}{path}?{urlencode(query, doseq=True)}",
            socket=connection,
            header=[f"{name}: {value}" for name, value in self._client.headers()],
            subprotocols=[_PROTOCOL],
            redirect_limit=0,  # a malicious node could use a redirect to steal the user's token
        )

    def _handshake_failure(self, code: int, body: bytes) -> NoResponse:
        """Explain an HTTP error response to the exec handshake.

        The body is a JSON ``Status`` if the error came from the API server, and plain text if it
        came from the kubelet.
        """
        message = _parse_status(body).message
        if code == HTTPStatus.NOT_FOUND:
            remedy = "It may have been replaced a moment ago. Try again."
            return NoResponse(
                NoResponseCause.NOT_RUNNING, "the agent's pod no longer exists", remedy
            )
        if message and code == HTTPStatus.UNAUTHORIZED:
            reason = "the API server rejected your credentials for exec"
            return NoResponse(NoResponseCause.FORBIDDEN, reason, LOGIN_REMEDY)
        if message and code == HTTPStatus.FORBIDDEN:
            return NoResponse(
                NoResponseCause.FORBIDDEN,
                f"the API server denied exec into pods in {self._namespace}",
                f"The plugin needs the get and create verbs on pods/exec. {PERMISSIONS_REMEDY}",
            )
        reason = f"exec failed with status {code}: {message or body.decode(errors='replace')}"
        return NoResponse(NoResponseCause.ERROR, truncate(reason), _KUBELET_REMEDY)


def _receive(
    stream: websocket.WebSocket, connection: _LimitedSocket, deadline: float
) -> CommandOutput | NoResponse:
    """Collect an exec's output until the server closes the stream, pinging it when idle.

    The first byte of each message is the channel number. ``deadline`` is in monotonic time.
    """
    channels: dict[int, bytearray] = {number: bytearray() for number in _CHANNELS}
    read_timeouts = received = 0
    while time.monotonic() < deadline:
        try:
            opcode, data = stream.recv_data(control_frame=True)
        except websocket.WebSocketTimeoutException:
            # Start counting again if anything has arrived since the previous timeout.
            read_timeouts = read_timeouts + 1 if connection.received == received else 1
            received = connection.received
            if read_timeouts == _MAX_READ_TIMEOUTS:
                raise
            stream.ping()
            continue
        if opcode == websocket.ABNF.OPCODE_CLOSE:
            return _command_output(channels)
        if opcode == websocket.ABNF.OPCODE_BINARY and data and data[0] in channels:
            channels[data[0]] += data[1:]
    raise TimeoutError


def _read_forward_errors(
    stream: websocket.WebSocket, connection: _LimitedSocket
) -> dict[int, bytes]:
    """Return the bytes received on a port-forward's two error channels, by channel number.

    A read timeout is normal here, because the node keeps the stream open if a port accepted.
    """
    errors = {_TESTED_ERRORS: b"", _CONTROL_ERRORS: b""}
    deadline = time.monotonic() + _FORWARD_SECONDS
    with contextlib.suppress(websocket.WebSocketTimeoutException):
        while time.monotonic() < deadline and b"refused" not in errors[_TESTED_ERRORS]:
            opcode, data = stream.recv_data(control_frame=True)
            if opcode == websocket.ABNF.OPCODE_CLOSE:
                break
            if opcode == websocket.ABNF.OPCODE_BINARY and data and data[0] in errors:
                errors[data[0]] += data[1:]
            if b"refused" in errors[_CONTROL_ERRORS]:
                connection.settimeout(_REFUSAL_SECONDS)
    return errors


def _command_output(channels: dict[int, bytearray]) -> CommandOutput | NoResponse:
    """Return a command's output and exit code, given the bytes received on each channel.

    If no exit code arrived, the output may be truncated, so return a ``NoResponse`` instead.
    """
    status = _parse_status(bytes(channels[_STATUS]))
    codes = (cause.message for cause in status.details.causes if cause.reason == "ExitCode")
    code = "0" if status.status == "Success" else next(codes, "")
    if not code.isdecimal() or len(code) > 3:
        reason = status.message or "the connection was closed before the command exited"
        return NoResponse(NoResponseCause.ERROR, truncate(f"exec failed: {reason}"))
    return CommandOutput(int(code), bytes(channels[_STDOUT]), bytes(channels[_STDERR]))


def _parse_status(body: bytes) -> _ApiStatus:
    """Parse a JSON ``Status``, or return an empty one if ``body`` is anything else."""
    try:
        return msgspec.json.decode(body, type=_ApiStatus)
    except msgspec.DecodeError, ValueError, RecursionError:
        return _ApiStatus()
