"""A fake Kubernetes API server with real HTTP, real watches and fault injection.

It serves Services, EndpointSlices and Nodes (see ``tests.support.fakes.store``) and accepts Events.
Tests inject faults through the methods of ``FakeAPIServer``. When run as a script, it serves the
objects in manifest files and reloads them when they change:

    python -m tests.support.fakes.apiserver --port 8080 --manifests cluster.yaml
"""

import argparse
import contextlib
import difflib
import socket
import ssl
import struct
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Self

import yaml

from tests.support.fakes.handler import Fault, Handler, HTTPServer, PendingFault, Request, State
from tests.support.fakes.store import RESOURCES
from tests.support.kubeconfig import single_context
from tests.support.objects import generated_cluster, named_node

__all__ = ["FakeAPIServer", "Fault", "Request", "write_kubeconfig"]

_NO_LINGER = struct.pack("ii", 1, 0)


class FakeAPIServer(State):
    """A context manager that runs the server in a thread. All methods are thread-safe.

    Args:
        port: The port to listen on, or 0 to pick a free one.
        host: The IP to listen on.
        window: How many past changes to keep per resource, for watches to resume from.
        bookmark_seconds: The interval between bookmark events.
        token: The required bearer token. None disables the check.
        tls: The certificate chain and key files for HTTPS, or None for plain HTTP.
    """

    def __init__(
        self,
        *,
        port: int = 0,
        host: str = "127.0.0.1",
        window: int = 100_000,
        bookmark_seconds: float = 60.0,
        token: str | None = None,
        tls: tuple[Path, Path] | None = None,
    ) -> None:
        super().__init__(window, token, bookmark_seconds)
        self._tls: ssl.SSLContext | None = None
        if tls is not None:
            self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            self._tls.load_cert_chain(*tls)
        self._listen((host, port))
        self._address = (host, self._http.server_address[1])
        self.url = f"{'https' if tls else 'http'}://{host}:{self._address[1]}"

    def _listen(self, address: tuple[str, int]) -> None:
        self._http = HTTPServer(address, Handler)
        self._http.fake = self
        if self._tls is not None:
            # Do the handshake in the handler thread, so that a slow client can't block others.
            self._http.socket = self._tls.wrap_socket(
                self._http.socket, server_side=True, do_handshake_on_connect=False
            )
        self._thread = threading.Thread(
            target=self._http.serve_forever, kwargs={"poll_interval": 0.05}, daemon=True
        )

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def stop(self) -> None:
        """Stop listening and close every connection."""
        self.stopping = True
        self._http.shutdown()
        self._http.server_close()
        self.cut()
        self._thread.join()

    def revive(self) -> None:
        """Restart after ``stop``, on the same IP and port, in the caller's network namespace.

        The objects are preserved. As after a kube-apiserver restart, a watch can only resume from
        the latest resourceVersion.
        """
        self.compact()
        self.stopping = False
        self._listen(self._address)
        self._thread.start()

    def require_client_certificate(self, authority: Path, user: str) -> None:
        """Require a client certificate for ``user``, signed by a CA in the file ``authority``."""
        if self._tls is None:
            raise ValueError("this server was created without TLS")
        # Like kube-apiserver, let a client with no certificate finish the handshake and get a 401.
        self._tls.verify_mode = ssl.CERT_OPTIONAL
        self._tls.load_verify_locations(authority)
        self.user = user

    def change_certificate(self, chain: Path, key: Path) -> None:
        """Rotate the serving certificate. Existing connections are unaffected."""
        if self._tls is None:
            raise ValueError("this server was created without TLS")
        self._tls.load_cert_chain(chain, key)

    def stop_listening(self) -> None:
        """Close the listening socket that the constructor opened, so that connections are refused.

        Use this instead of ``stop`` if the server was never started with a ``with`` block.
        """
        self._http.server_close()

    def put(self, *objects: dict[str, Any]) -> None:
        """Create or replace objects."""
        for obj in objects:
            self.store.put(obj)

    def delete(self, kind: str, name: str, namespace: str = "default") -> None:
        self.store.delete(kind, name, namespace)

    def compact(self) -> None:
        """Simulate etcd compaction: expire old resourceVersions and all list continue tokens."""
        self.store.compact()

    def cut(self, *, reset: bool = False) -> None:
        """Abort all connections with a FIN, or with an RST if ``reset`` is set."""
        for connection in list(self.connections):
            self.connections.discard(connection)
            with contextlib.suppress(OSError):
                if reset:
                    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)
                    socket.socket.close(connection)
                else:
                    socket.socket.shutdown(connection, socket.SHUT_RDWR)
        self._wake()

    def stall(self) -> None:
        """Stop sending anything, but keep connections open and accept new ones."""
        self.silent = True

    def resume(self) -> None:
        """Resume sending after ``stall``."""
        self.silent = False
        self._wake()

    def inject_bytes(self, plural: str, raw: bytes, *, then_cut: bool = False) -> None:
        """Inject raw bytes into all open watches of a resource, after their pending events.

        With ``then_cut``, abort the watches afterward.
        """
        with self.store.condition:
            for watch in self.watches:
                if watch.resource.plural == plural:
                    watch.injected.append(raw)
                    if then_cut:
                        watch.injected.append(None)
        self._wake()

    def fail(
        self,
        fault: Fault,
        *,
        verb: str = "",
        plural: str = "",
        times: int | None = 1,
        when: Callable[[Request], bool] = lambda _: True,
    ) -> None:
        """Inject ``fault`` into the next ``times`` matching requests, or all of them if None.

        A request must match ``verb`` (such as ``list``), ``plural`` (such as ``services``) and the
        predicate ``when``. An empty string matches anything.
        """
        with self.store.condition:
            self.pending_faults.append(PendingFault(fault, verb, plural, times, when))

    def heal(self) -> None:
        """Cancel all faults that were scheduled with ``fail``."""
        with self.store.condition:
            self.pending_faults.clear()

    def seen(self, verb: str = "", plural: str = "") -> list[Request]:
        """Return the requests received so far, optionally filtered by verb and resource."""
        return [r for r in list(self.requests) if verb in {"", r.verb} and plural in {"", r.plural}]

    def watching(self, plural: str) -> int:
        """Return the number of open watches of a resource."""
        with self.store.condition:
            return sum(1 for watch in self.watches if watch.resource.plural == plural)

    def _wake(self) -> None:
        with self.store.condition:
            self.store.condition.notify_all()


class UnreadableError(ValueError):
    """A manifest file can't be loaded. The message names the file and, if known, the line."""


def read_manifests(paths: list[Path]) -> list[dict[str, Any]]:
    """Read the supported objects from YAML or JSON files, including the items of lists.

    Raises:
        UnreadableError: A file is missing, is invalid YAML, or has an invalid kind or name.
    """
    return [obj for path in paths for obj in _read_manifest(path)]


def _read_manifest(path: Path) -> Iterator[dict[str, Any]]:
    loader = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
    try:
        documents = list(yaml.load_all(path.read_text("utf-8"), Loader=loader))
    except OSError as error:
        raise UnreadableError(f"{path}: {error.strerror}") from error
    except yaml.MarkedYAMLError as error:
        line = f":{error.problem_mark.line + 1}" if error.problem_mark else ""
        raise UnreadableError(f"{path}{line}: {error.problem or error.context}") from error
    except (yaml.YAMLError, ValueError) as error:
        raise UnreadableError(f"{path}: {error}") from error
    kinds = {resource.kind for resource in RESOURCES}
    for document in filter(None, documents):
        unfolded = document.get("items") if isinstance(document, dict) else None
        for obj in [document] if unfolded is None else unfolded:
            kind = obj.get("kind") if isinstance(obj, dict) else None
            if not isinstance(kind, str):
                raise UnreadableError(f"{path}: {str(obj)[:40]!r} has no kind")
            if kind in kinds:
                if not isinstance(obj.get("metadata"), dict) or not obj["metadata"].get("name"):
                    raise UnreadableError(f"{path}: a {kind} without metadata.name")
                yield obj
            elif meant := difflib.get_close_matches(kind, kinds, cutoff=0.8):
                raise UnreadableError(f"{path}: kind {kind}; did you mean {meant[0]}?")


def serve_manifests(server: FakeAPIServer, paths: list[Path], seconds: float = 0.5) -> None:
    """Reload the files whenever they change. An invalid file leaves the objects unchanged."""
    seen: list[int] | None = None
    keys: set[tuple[str, str, str]] = set()
    while True:
        stamps = [path.stat().st_mtime_ns if path.exists() else 0 for path in paths]
        if stamps != seen:
            seen = stamps
            try:
                keys = _serve(server, read_manifests(paths), keys)
            except UnreadableError as error:
                sys.stderr.write(
                    f"failed to load manifests, keeping the previous objects: {error}\n"
                )
                sys.stderr.flush()
        time.sleep(seconds)


def _serve(
    server: FakeAPIServer, objects: list[dict[str, Any]], keys: set[tuple[str, str, str]]
) -> set[tuple[str, str, str]]:
    """Store ``objects``, and delete those that have disappeared since the previous load.

    ``keys`` holds the ``(kind, namespace, name)`` of each previously loaded object. Returns the
    keys to pass to the next call.
    """
    stored = [(obj["kind"], server.store.put(obj)) for obj in objects]
    now = {(kind, item.namespace, item.name) for kind, item in stored}
    for kind, namespace, name in keys - now:
        server.delete(kind, name, namespace)
    return now


def write_kubeconfig(
    path: Path, server: FakeAPIServer, authority: Path | None = None, /, **user: str
) -> Path:
    """Write a kubeconfig for ``server`` that trusts the CA file ``authority``. Return ``path``.

    Keyword arguments become fields of the kubeconfig's user entry. Underscores turn into hyphens,
    so ``client_key`` sets ``client-key``.
    """
    entry = {key.replace("_", "-"): value for key, value in user.items()}
    trust = {"certificate-authority": str(authority)} if authority else {}
    config = single_context(cluster={"server": server.url, **trust}, user=entry)
    path.write_text(yaml.safe_dump(config), "utf-8")
    return path


def main() -> None:
    """Serve until interrupted."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.support.fakes.apiserver", description=__doc__
    )
    parser.add_argument("--host", default="127.0.0.1")
    parser.add_argument("--port", type=int, default=8080)
    parser.add_argument("--manifests", type=Path, action="append", default=[], metavar="FILE")
    parser.add_argument("--services", type=int, default=0, help="number of Services to generate")
    parser.add_argument("--endpoints", type=int, default=10, help="endpoints per generated Service")
    parser.add_argument("--node", default=socket.gethostname(), help="name of the Node to serve")
    parser.add_argument("--token", help="require this bearer token")
    parser.add_argument("--write-kubeconfig", type=Path, metavar="FILE")
    args = parser.parse_args()
    with FakeAPIServer(port=args.port, host=args.host, token=args.token) as server:
        server.put(named_node(args.node), *generated_cluster(args.services, args.endpoints))
        if args.write_kubeconfig:
            user = {"token": args.token} if args.token else {}
            write_kubeconfig(args.write_kubeconfig, server, **user)
        sys.stdout.write(f"serving on {server.url}\n")
        sys.stdout.flush()
        with contextlib.suppress(KeyboardInterrupt):
            serve_manifests(server, args.manifests)


if __name__ == "__main__":
    main()
