"""Run the fake API server in a separate process, filled with generated Services.

Usage: ``python -m bench.harness.server SERVICES ENDPOINTS KUBECONFIG``

The server holds SERVICES Services with ENDPOINTS endpoints each. Once it is ready, it writes a
kubeconfig to the path KUBECONFIG and prints its URL.
"""

import sys
from pathlib import Path

from bench.harness import objects
from tests.support.fakes.apiserver import FakeAPIServer, write_kubeconfig


def main() -> None:
    """Serve until standard input is closed."""
    services, endpoints, kubeconfig = sys.argv[1:]
    with FakeAPIServer() as server:
        server.put(objects.node(), *objects.cluster(int(services), int(endpoints)))
        write_kubeconfig(Path(kubeconfig), server)
        sys.stdout.write(f"{server.url}\n")
        sys.stdout.flush()
        sys.stdin.read()


if __name__ == "__main__":
    main()
