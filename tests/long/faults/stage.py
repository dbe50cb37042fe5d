"""The environment shared by fault injection runs: namespaces, servers and a traffic generator."""

import contextlib
import dataclasses
import tempfile
from pathlib import Path
from typing import Self

import trustme

from agent.diagnostics.testbed import namespaces
from agent.diagnostics.testbed.namespaces import Namespace
from agent.diagnostics.testbed.testbed import Pod, Testbed
from tests.long.faults.clock import WallClockOffset
from tests.long.faults.oracle import Oracle
from tests.long.faults.tools import Tools
from tests.long.faults.traffic import Traffic


@dataclasses.dataclass(frozen=True)
class Certificates:
    """The CA certificate that the agent trusts, and ``(chain, key)`` files for the API server.

    ``first`` and ``renewed`` are signed by that CA, and ``untrusted`` by a different one.
    """

    authority: Path
    first: tuple[Path, Path]
    renewed: tuple[Path, Path]
    untrusted: tuple[Path, Path]


class Stage:
    """A context manager that creates and removes the test environment.

    Attributes:
        directory: A small, separate file system that a fault can fill.
        testbed: The network namespaces that simulate the nodes, pods and an external client.
        traffic: Generates connections from the client, the node and a pod.
        clock: Shifts the agent's wall clock.
        tools: Wrappers that can make the agent's iptables and nft commands misbehave.
        certificates: The API server's certificates.
        oracle: Computes the rules that the agent is expected to write.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._stack = contextlib.ExitStack()
        self.testbed: Testbed
        self.traffic: Traffic
        self.oracle: Oracle

    def __enter__(self) -> Self:
        with contextlib.ExitStack() as stack:
            temp_dir = Path(
                stack.enter_context(tempfile.TemporaryDirectory(prefix="onenth-faults-"))
            )
            self.tools = Tools(temp_dir)
            self.clock = WallClockOffset(temp_dir)
            self.certificates = _certificates(temp_dir)
            self.testbed = stack.enter_context(Testbed(pods=5, remote_pods=1))
            for namespace in (self.testbed.node, self.testbed.client):
                _disable_icmp_rate_limits(namespace)
            self.testbed.serve(protocols=("tcp", "udp"))
            scratch = Namespace.create(namespaces.owned_name("scratch"))
            stack.callback(scratch.close)
            self.oracle = Oracle(scratch, self.testbed.node)
            places = {
                "client": self.testbed.client,
                "node": self.testbed.node,
                "pod": self.testbed.pods[3].namespace,
            }
            self.traffic = stack.enter_context(Traffic(places))
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    @property
    def pods(self) -> tuple[Pod, ...]:
        """The endpoint pods, in order: three local, one remote, and a local one that faults break.

        ``testbed.pods[3]`` is left out because it acts as a client.
        """
        return (*self.testbed.pods[:3], *self.testbed.remote_pods, self.testbed.pods[4])


def _certificates(directory: Path) -> Certificates:
    def make(authority: trustme.CA, name: str) -> tuple[Path, Path]:
        issued = authority.issue_cert("127.0.0.1", "localhost")
        chain, key = directory / f"{name}.pem", directory / f"{name}.key"
        chain.write_bytes(b"".join(blob.bytes() for blob in issued.cert_chain_pems))
        issued.private_key_pem.write_to_path(str(key))
        return chain, key

    trusted, untrusted = trustme.CA(), trustme.CA()
    trusted.cert_pem.write_to_path(str(directory / "ca.pem"))
    return Certificates(
        directory / "ca.pem",
        make(trusted, "first"),
        make(trusted, "renewed"),
        make(untrusted, "untrusted"),
    )


def _disable_icmp_rate_limits(namespace: Namespace) -> None:
    """Disable ICMP rate limits, so that every rejected connection gets an error."""
    namespace.write_sysctl("net/ipv4/icmp_ratemask", 1 << 30)
    namespace.write_sysctl("net/ipv6/icmp/ratemask", 255)
