"""Stands in for ``kubectl port-forward`` to a proxy's metrics, which needs a kubelet.

Each run takes the next line of the file ``counters`` as the number of packets to 127.0.0.1.
"""

import os
import socket
import sys
from pathlib import Path


def main() -> None:
    counters = Path("counters")
    value, _, rest = counters.read_text("utf-8").partition("\n")
    counters.write_text(rest, "utf-8")
    port = os.environ.get("METRICS_PORT", "10249")
    if value == "down" or sys.argv[-1] != f":{port}":
        sys.exit("error: lost connection to pod")

    name = "kubeproxy_iptables_localhost_nodeports_accepted_packets_total"
    body = f"# TYPE {name} counter\n{name} {value}\n" if value else ""
    with socket.create_server(("127.0.0.1", 0)) as server:
        sys.stdout.write(f"Forwarding from 127.0.0.1:{server.getsockname()[1]} -> {port}\n")
        sys.stdout.flush()
        while True:
            with server.accept()[0] as connection:
                connection.recv(4096)
                connection.sendall(f"HTTP/1.0 200 OK\r\n\r\n{body}".encode())


if __name__ == "__main__":
    main()
