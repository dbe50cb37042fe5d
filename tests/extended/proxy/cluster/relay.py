"""A TCP relay that stands in for the network or a load balancer between a client and a server."""

import contextlib
import socket
import threading
from collections.abc import Callable, Iterator
from typing import Self


class Relay:
    """A context manager that listens on localhost and relays each connection to a server.

    Args:
        connect: Opens a new connection to the server. Called once per client connection.

    Attributes:
        address: The ``ip:port`` that clients should connect to.
    """

    def __init__(self, connect: Callable[[], socket.socket]) -> None:
        self._connect = connect
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._clients: set[socket.socket] = set()
        self._frozen: set[socket.socket] = set()
        self._is_open = threading.Event()
        self._is_open.set()
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"

    def __enter__(self) -> Self:
        threading.Thread(target=self._accept, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._disconnect_clients()

    @contextlib.contextmanager
    def interrupted(self) -> Iterator[None]:
        """Close all relayed connections, and hold new ones until the ``with`` block ends.

        A test can restart or replace the server inside the block, and a client that reconnects in
        the meantime just waits instead of getting an error.
        """
        self._is_open.clear()
        self._disconnect_clients()
        try:
            yield
        finally:
            self._is_open.set()

    def freeze(self) -> None:
        """Stop relaying data on the open connections, without closing them. New ones still work."""
        self._frozen = self._clients.copy()

    def _disconnect_clients(self) -> None:
        for client in self._clients.copy():
            _shut_down(client)

    def _accept(self) -> None:
        with self._listener, contextlib.suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                threading.Thread(target=self._serve, args=(client,), daemon=True).start()

    def _serve(self, client: socket.socket) -> None:
        self._is_open.wait()
        self._clients.add(client)
        with client, contextlib.suppress(OSError), self._connect() as server:
            responses = threading.Thread(target=self._copy, args=(server, client), daemon=True)
            responses.start()
            self._copy(client, server)
            responses.join()
        self._clients.remove(client)

    def _copy(self, source: socket.socket, destination: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                if self._frozen.isdisjoint({source, destination}):
                    destination.sendall(data)
        _shut_down(destination)


def _shut_down(connection: socket.socket) -> None:
    with contextlib.suppress(OSError):  # the socket may already be closed
        connection.shutdown(socket.SHUT_RDWR)
