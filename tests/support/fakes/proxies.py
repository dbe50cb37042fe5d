"""A fake HTTP CONNECT and SOCKS5 proxy that tunnels every request to one local server."""

import contextlib
import select
import socket
import socketserver
import ssl
import threading
from typing import Self
from urllib.parse import urlsplit


class _Tunnel(socketserver.StreamRequestHandler):
    server: FakeProxy

    def handle(self) -> None:
        if self.rfile.peek(1).startswith(b"\5"):  # type: ignore[attr-defined]  # BufferedReader
            self._accept_socks()
        else:
            self._accept_http()
        with contextlib.suppress(OSError), socket.create_connection(self.server.target) as upstream:
            other = {self.connection: upstream, upstream: self.connection}
            while ready := select.select(list(other), [], [], 30)[0]:
                for connection in ready:
                    if not (data := connection.recv(65536)):
                        return
                    other[connection].sendall(data)

    def _accept_http(self) -> None:
        self.server.asked.append(self.rfile.readline().split()[1].decode())
        while header := self.rfile.readline().strip():
            name, _, value = header.partition(b": ")
            if name.lower() == b"proxy-authorization":
                self.server.logins.append(value)
        self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")

    def _accept_socks(self) -> None:
        """Handle SOCKS5 password authentication (RFC 1929) and a CONNECT by name (RFC 1928)."""
        self.rfile.read(1)
        assert b"\2" in self._read_field()
        self.wfile.write(b"\5\2")
        self.rfile.read(1)
        self.server.logins.append(self._read_field() + b":" + self._read_field())
        self.wfile.write(b"\1\0")
        assert self.rfile.read(4) == b"\5\1\0\3"
        host = self._read_field().decode()
        self.server.asked.append(f"{host}:{int.from_bytes(self.rfile.read(2))}")
        self.wfile.write(b"\5\0\0\1" + bytes(6))

    def _read_field(self) -> bytes:
        """Read a SOCKS field that is prefixed with a one-byte length."""
        return self.rfile.read(self.rfile.read(1)[0])


class FakeProxy(socketserver.ThreadingTCPServer):
    """A context manager that serves HTTP CONNECT and SOCKS5 on one port, in a background thread.

    Whichever host a client requests, it is connected to the port of ``server_url`` on 127.0.0.1.

    Attributes:
        asked: The ``host:port`` that each client requested.
        logins: The credentials received: the ``Proxy-Authorization`` value for HTTP, or
            ``user:password`` for SOCKS.
    """

    daemon_threads = True

    def __init__(self, server_url: str, tls: ssl.SSLContext | None = None) -> None:
        super().__init__(("127.0.0.1", 0), _Tunnel)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.port = self.server_address[1]
        self.target = ("127.0.0.1", urlsplit(server_url).port or 0)
        self.asked: list[str] = []
        self.logins: list[bytes] = []

    def __enter__(self) -> Self:
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()
