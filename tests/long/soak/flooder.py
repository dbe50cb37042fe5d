"""Flood an HTTP server on 127.0.0.1 until killed.

Usage: python -m tests.long.soak.flooder KIND PORT PATH CONNECTIONS ADDRESSES

KIND is a key of ``KINDS``. CONNECTIONS is the number of connections to keep open, and ADDRESSES is
the number of source IPs to use, taken from 127.1.0.0/16. Every second, the script prints how many
connections ended in that second.
"""

import contextlib
import ipaddress
import itertools
import os
import selectors
import socket
import sys
import time
from typing import NamedTuple

_SELECT_TIMEOUT_SECONDS = 0.002
#: Delay between sends of ``Kind.repeated``. It is short enough that the server always has more to
#: read, and long enough that the flood doesn't compete with the agent for kernel CPU time.
_REPEAT_SECONDS = 0.02
_FIRST_ADDRESS = ipaddress.ip_address("127.1.0.1")
#: A socket option from ip(7) that defers choosing the source port until ``connect``. Without it,
#: ``bind`` searches for a free port, which takes longer than the connection itself.
_IP_BIND_ADDRESS_NO_PORT = 24
_REQUEST = "GET {path} HTTP/1.1\r\nHost: flood\r\n"


class Kind(NamedTuple):
    """A flood's payload: each connection sends ``first`` once, then ``repeated`` until closed."""

    first: str = ""
    repeated: str = ""


KINDS = {
    "idle": Kind(),
    "requests": Kind(f"{_REQUEST}\r\n"),
    "headers": Kind(_REQUEST + "a:b\r\n" * 3200 + "\r\n"),
    "punycode": Kind(_REQUEST.replace("{path}", f"http://xn--{'a' * 230}/") + "\r\n"),
    "slow": Kind(f"{_REQUEST}Endless: ", "x"),
    "body": Kind(f"{_REQUEST}Transfer-Encoding: chunked\r\n\r\n", "1\r\nx\r\n" * 10_000),
    "pipelined": Kind(f"{_REQUEST}\r\n", f"{_REQUEST}\r\n" * 1000),
}


class Flooder:
    """Keeps a fixed number of connections to one port open, and replaces closed connections."""

    def __init__(self, kind: Kind, port: int, path: str, connections: int, addresses: int) -> None:
        self._first = kind.first.format(path=path).encode()
        self._repeated = kind.repeated.format(path=path).encode()
        self._port = port
        self._sources = itertools.cycle(str(_FIRST_ADDRESS + n) for n in range(addresses))
        self._selector = selectors.DefaultSelector()
        self._wanted = connections
        self.ended = 0

    def run(self) -> None:
        """Flood until the process is killed."""
        last_report = time.monotonic()
        while True:
            while len(self._selector.get_map()) < self._wanted:
                self._open()
            for key, events in self._selector.select(_SELECT_TIMEOUT_SECONDS):
                assert isinstance(key.fileobj, socket.socket)
                if not self._exchange(key.fileobj, events, key.data):
                    self._selector.unregister(key.fileobj)
                    key.fileobj.close()
                    self.ended += 1
            if self._repeated:
                time.sleep(_REPEAT_SECONDS)
            if time.monotonic() - last_report >= 1:
                last_report += 1
                sys.stdout.write(f"{self.ended}\n")
                sys.stdout.flush()
                self.ended = 0

    def _open(self) -> None:
        sock = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
        sock.settimeout(0)
        sock.setsockopt(socket.IPPROTO_IP, _IP_BIND_ADDRESS_NO_PORT, 1)
        sock.bind((next(self._sources), 0))
        sock.connect_ex(("127.0.0.1", self._port))
        self._selector.register(sock, _events(self._first), self._first)

    def _exchange(self, sock: socket.socket, events: int, output: bytes) -> bool:
        """Receive or send once. Return whether the connection is still open."""
        with contextlib.suppress(OSError):
            if events & selectors.EVENT_READ:
                return bool(sock.recv(1 << 16))
            sock.send(output)
            self._selector.modify(sock, _events(self._repeated), self._repeated)
            return True
        return False


def _events(output: bytes) -> int:
    return selectors.EVENT_READ | (selectors.EVENT_WRITE if output else 0)


def command(kind: str, port: int, path: str, connections: int, addresses: int = 1) -> list[str]:
    """Return the command line for this script. It must be run from the repository root."""
    arguments = map(str, (kind, port, path, connections, addresses))
    return [sys.executable, "-m", "tests.long.soak.flooder", *arguments]


if __name__ == "__main__":
    os.nice(19)  # a real flood comes from other machines and does not compete for the CPU
    kind, port, path, connections, addresses = sys.argv[1:]
    Flooder(KINDS[kind], int(port), path, int(connections), int(addresses)).run()
