"""A common interface for running commands in pods, on nodes, and on the test machine."""

import contextlib
import dataclasses
import http.client
from collections.abc import Iterable, Mapping
from typing import Literal

from e2e.framework.shell import run

Family = Literal["IPv4", "IPv6"]


@dataclasses.dataclass(frozen=True)
class Host:
    """A pod, a node, or the machine that runs the tests.

    Attributes:
        name: The name of the pod or node.
        ips: The host's IP in each IP family, with the cluster's primary family first.
        prefix: The argv prefix that runs a command on this host and forwards standard input, such
            as ``kubectl exec -i POD --``. Empty for the test machine.
        node: For a pod, its node's name. For a node, its own name. Empty for the test machine.
        python: A Python interpreter on this host that can import onenth's ``agent`` package.
    """

    name: str
    ips: Mapping[Family, str]
    prefix: tuple[str, ...] = ()
    node: str = ""
    python: str = "python"

    @property
    def ip(self) -> str:
        """The host's IP in the cluster's primary IP family."""
        return next(iter(self.ips.values()))

    def run(self, *argv: str, stdin: str = "") -> str:
        """Run a command on this host and return its standard output.

        Raises:
            CommandError: The command failed.
        """
        return run(*self.prefix, *argv, stdin=stdin).stdout

    def kill_container(self, container: str) -> None:
        """Send SIGKILL to any processes in the container with this ID. The host must be a node."""
        processes = f"grep --files-with-matches {container} /proc/[0-9]*/cgroup | cut -d / -f 3"
        # Ignore errors, because a child process may exit between grep and kill.
        self.run("sh", "-c", f"kill -KILL $({processes}) || true")

    def get(self, port: int, path: str) -> tuple[int, str]:
        """Send an HTTP GET from the test machine to this host, and return ``(status, body)``."""
        connection = http.client.HTTPConnection(self.ip, port, timeout=20)
        with contextlib.closing(connection):
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read().decode()


def by_family(addresses: Iterable[str]) -> dict[Family, str]:
    """Key IPs or CIDRs by their IP family. If a family has several, the last one wins."""
    return {"IPv6" if ":" in address else "IPv4": address for address in addresses}


def host_port(ip: str, port: int) -> str:
    """Join an IP and a port, as in ``10.0.0.1:80`` or ``[fd00::1]:80``."""
    return f"[{ip}]:{port}" if ":" in ip else f"{ip}:{port}"
