"""Check which server certificates the agent's TLS client accepts.

``python handshakes.py DIRECTORY`` attempts a handshake with the certificates in each subdirectory.
It prints a JSON object that maps subdirectory names to error messages, with "" for success.

The script needs no third-party packages, so tests can run it under other Python interpreters.
"""

import contextlib
import json
import socket
import ssl
import sys
import threading
from pathlib import Path

from agent.proxy.cluster.tls import client_context, describe_failure


def connect(certificates: Path, host: str = "127.0.0.1") -> str:
    """Attempt a TLS handshake with a local server, and return the error message, or "" on success.

    Args:
        certificates: A directory with the server's ``leaf.pem`` and ``leaf.key``, and the
            ``ca.pem`` that the client trusts.
        host: The name or IP that the client expects in the certificate.
    """
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(certificates / "leaf.pem", certificates / "leaf.key")
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def accept() -> None:
            with contextlib.suppress(OSError), listener.accept()[0] as connection:
                server.wrap_socket(connection, server_side=True).close()

        thread = threading.Thread(target=accept)
        thread.start()
        client = client_context(str(certificates / "ca.pem"))
        try:
            with (
                socket.create_connection(listener.getsockname()) as connection,
                client.wrap_socket(connection, server_hostname=host),
            ):
                return ""
        except ssl.SSLError as error:
            return describe_failure(error) or repr(error)
        finally:
            thread.join()


if __name__ == "__main__":
    json.dump(
        {directory.name: connect(directory) for directory in Path(sys.argv[1]).iterdir()},
        sys.stdout,
    )
