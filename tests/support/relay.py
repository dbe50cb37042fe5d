"""A TCP relay in front of a server. It stands for the network, and for a load balancer."""

from __future__ import annotations

import contextlib
import socket
import threading
from typing import TYPE_CHECKING, Self

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


class Relay:
    """A context manager that forwards each connection to ``address`` to a socket of ``connect``."""

    def __init__(self, connect: Callable[[], socket.socket]) -> None:
        self._connect = connect
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._clients: set[socket.socket] = set()
        self._is_open = threading.Event()
        self._is_open.set()
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"

    def __enter__(self) -> Self:
        threading.Thread(target=self._accept, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._cut()

    @contextlib.contextmanager
    def interrupted(self) -> Iterator[None]:
        """Cut all connections, and let new ones wait for the end of the block.

        So a client's next request succeeds, whatever happens to the server in the block.
        """
        self._is_open.clear()
        self._cut()
        try:
            yield
        finally:
            self._is_open.set()

    def _cut(self) -> None:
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
            responses = threading.Thread(target=_copy, args=(server, client), daemon=True)
            responses.start()
            _copy(client, server)
            responses.join()
        self._clients.remove(client)


def _copy(source: socket.socket, destination: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while data := source.recv(65536):
            destination.sendall(data)
    _shut_down(destination)


def _shut_down(connection: socket.socket) -> None:
    with contextlib.suppress(OSError):  # it is closed already
        connection.shutdown(socket.SHUT_RDWR)
