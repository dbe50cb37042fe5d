"""A static web server that stands in for a pod in ``hack/try.sh``.

Usage: ``python hack/pages.py ADDRESS PORT DIRECTORY``

Unlike ``python -m http.server``, it doesn't do a reverse DNS lookup of its address at startup. That
lookup takes many seconds if the DNS server is unreachable, as in an isolated network namespace.
"""

import functools
import sys
from http.server import SimpleHTTPRequestHandler
from socketserver import ThreadingTCPServer


class Server(ThreadingTCPServer):
    """A threaded server that sets SO_REUSEADDR, so it can rebind its port right after a restart."""

    allow_reuse_address = True
    daemon_threads = True


def main() -> None:
    """Serve the directory until the process is interrupted or killed."""
    address, port, directory = sys.argv[1:]
    handler = functools.partial(SimpleHTTPRequestHandler, directory=directory)
    with Server((address, int(port)), handler) as server:
        server.serve_forever()


if __name__ == "__main__":
    main()
