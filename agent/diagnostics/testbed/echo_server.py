"""A stand-in for a Service endpoint that replies to each line or datagram with its own name.

Run it as ``python -m agent.diagnostics.testbed.echo_server --name pod-1 --port 8080``. Each reply
is a line of the form ``NAME PEER-IP PEER-PORT``, which tells the client which endpoint it reached
and whether it was masqueraded. Connections stay open until the client closes them.

The server prints ``ready`` once it is listening, and exits when stdin is closed. It imports only
the standard library, so that it starts quickly.
"""

import argparse
import asyncio
import functools
import ipaddress
import itertools
import socket
import sys
from typing import Any

#: IP protocol numbers, hardcoded because some Python builds have no ``socket.IPPROTO_SCTP``.
PROTOCOLS = {"tcp": 6, "udp": 17, "sctp": 132}
_BACKLOG = 4096
_WILDCARD_IPS = ("0.0.0.0", "::")  # noqa: S104  runs in an isolated network namespace


def open_socket(protocol: str, address: str) -> socket.socket:
    """Return an unbound, non-blocking "tcp", "udp" or "sctp" socket in ``address``'s IP family."""
    family = socket.AF_INET if ipaddress.ip_address(address).version == 4 else socket.AF_INET6
    kind = socket.SOCK_DGRAM if protocol == "udp" else socket.SOCK_STREAM
    sock = socket.socket(family, kind, PROTOCOLS[protocol])
    sock.setblocking(False)  # noqa: FBT003  positional-only argument
    return sock


def _listen(protocol: str, address: str, port: int) -> socket.socket:
    listener = open_socket(protocol, address)
    if listener.family == socket.AF_INET6:
        listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    if protocol == "udp":
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 << 20)
    listener.bind((address, port))
    return listener


class _Protocol(asyncio.Protocol, asyncio.DatagramProtocol):
    """Replies to the requests on one TCP or SCTP connection, or on one UDP socket."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._transport: Any = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        peer = self._transport.get_extra_info("peername")
        self._transport.write(self._reply(peer) * data.count(b"\n"))

    def datagram_received(self, data: bytes, addr: tuple[Any, ...]) -> None:
        if data:
            self._transport.sendto(self._reply(addr), addr)

    def _reply(self, peer: tuple[Any, ...]) -> bytes:
        return f"{self._name} {peer[0]} {peer[1]}\n".encode()


async def _serve(options: argparse.Namespace) -> None:
    loop = asyncio.get_running_loop()
    protocol_factory = functools.partial(_Protocol, options.name)
    for protocol, address, port in itertools.product(
        options.protocol.split(","), _WILDCARD_IPS, options.port
    ):
        listener = _listen(protocol, address, port)
        if protocol == "udp":
            await loop.create_datagram_endpoint(protocol_factory, sock=listener)
        else:
            await loop.create_server(protocol_factory, sock=listener, backlog=_BACKLOG)
    print("ready", flush=True)
    await asyncio.to_thread(sys.stdin.read)


def main() -> None:
    """Serve until stdin is closed, or exit with status 1 if a port can't be opened."""
    parser = argparse.ArgumentParser(description="Reply to each line with the server's name.")
    parser.add_argument("--name", required=True)
    parser.add_argument("--port", type=int, action="append", required=True)
    parser.add_argument("--protocol", default="tcp", help="comma-separated list of tcp, udp, sctp")
    options = parser.parse_args()
    try:
        asyncio.run(_serve(options))
    except OSError as error:
        sys.exit(f"{options.name} cannot listen on ports {options.port}: {error}")


if __name__ == "__main__":
    main()
