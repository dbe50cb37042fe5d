"""Hold HTTP/2 connections open with curl, and send a request on each one every second.

The script runs with ``python -c`` in the image that http2/Dockerfile builds. It prints ``started``
once every client has had a response. After data or EOF on standard input, it waits until each has
had another, and exits. curl has neither a request timeout nor TCP keep-alive here, so it only
reconnects if its connection is closed or reset.

Its only argument is a JSON object with these keys:
    urls: The URLs to request.
    per_url: The number of curl processes, or *clients*, for each URL. Each holds one connection.

On exit, it prints a JSON object that maps each URL to one list per client, which has the fields of
``e2e.framework.http2.Response`` for each response.
"""

import json
import subprocess
import sys
import threading
import time

OPTIONS = json.loads(sys.argv[1])
CURL = (
    "curl", "--http2-prior-knowledge", "--no-keepalive", "--rate", "1/s", "--no-buffer", "--silent",
)  # fmt: skip


class Client:
    """One curl process, and the responses that it has received."""

    def __init__(self, url: str) -> None:
        self.responses: list[tuple[float, str, int]] = []
        self.has_responded = threading.Event()
        # curl expands the range into that many requests.
        self.process = subprocess.Popen(
            [*CURL, f"{url}?[1-100000]"], stdout=subprocess.PIPE, text=True
        )
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self) -> None:
        for line in self.process.stdout or ():
            server, connection = line.split()
            self.responses.append((time.time(), server, int(connection)))
            self.has_responded.set()


def wait_for_responses(clients: list[Client]) -> None:
    for client in clients:
        client.has_responded.clear()
    for client in clients:
        client.has_responded.wait()


def main() -> None:
    by_url = {url: [Client(url) for _ in range(OPTIONS["per_url"])] for url in OPTIONS["urls"]}
    clients = [client for group in by_url.values() for client in group]
    wait_for_responses(clients)
    print("started", flush=True)

    sys.stdin.readline()
    wait_for_responses(clients)
    for client in clients:
        client.process.kill()
    print(json.dumps({url: [c.responses for c in group] for url, group in by_url.items()}))


main()
