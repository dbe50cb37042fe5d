"""A simulated node whose iptables rules come from ``onenth render``, with no agent running."""

import json
import re
import subprocess
from pathlib import Path
from typing import Any

from agent.diagnostics.testbed.namespaces import Namespace
from agent.diagnostics.testbed.testbed import Testbed
from tests.support import objects
from tests.support.netns.forked import run_onenth

FLAGS = ("--node-name", "node-1", "--cluster-cidr", "10.64.0.0/16,fd00:10:64::/48")


VIPS = ("10.96.0.1", "fd00:96::1")


class Node:
    """Loads the rules for ``web``, a dual-stack NodePort Service, into the testbed's node.

    The Service starts with three endpoints. ``backend`` is ``nft`` or ``legacy``.
    """

    def __init__(self, testbed: Testbed, backend: str, directory: Path) -> None:
        self.testbed = testbed
        self.backend = backend
        self.manifests = directory / "manifests"
        self.manifests.mkdir()
        self.write(3)
        for family in objects.FAMILIES:
            self.hold(family)

    @property
    def namespace(self) -> Namespace:
        """The node's network namespace, which holds the rules."""
        return self.testbed.node

    def write(self, endpoints: int) -> None:
        """Write manifests that give ``web`` this many endpoints, without updating the rules."""
        items: list[Any] = [
            objects.service(
                "web",
                *VIPS,
                ports=[objects.port(80, node_port=30080, name="http")],
                type="NodePort",
            ),
            objects.node("192.168.0.2"),
        ]
        for index, family in enumerate(objects.FAMILIES):
            pods = self.testbed.pods[:endpoints]
            items.append(
                objects.endpoint_slice(
                    "web",
                    *(objects.endpoint(pod.ips[index]) for pod in pods),
                    ports=[{"name": "http", "port": 8080, "protocol": "TCP"}],
                    suffix=family.lower(),
                )
            )
        text = json.dumps({"kind": "List", "items": items})
        (self.manifests / "all.json").write_text(text, "utf-8")

    def tool(self, family: str, what: str) -> str:
        """Return a binary's name, such as ``ip6tables-nft-save`` for ``("IPv6", "-save")``."""
        name = "iptables" if family == "IPv4" else "ip6tables"
        return f"{name}-{self.backend}{what}"

    def hold(self, family: str) -> None:
        """Render one IP family's rules from the manifests, and load them into the kernel."""
        flags = ["--manifests", str(self.manifests), "--family", family, *FLAGS]
        text = self.onenth("render", *flags).stdout
        self.namespace.run([self.tool(family, "-restore")], stdin=text)

    def onenth(self, *argv: str, status: int = 0) -> subprocess.CompletedProcess[str]:
        """Run ``onenth`` in the node's namespace, and assert that it exits with ``status``."""
        result = run_onenth(self.namespace, *argv)
        assert result.returncode == status, result.stderr + result.stdout
        return result

    def state(self) -> str:
        """Dump the iptables rules of both backends and IP families, for before/after comparisons.

        Counters and timestamps are omitted. The dump ends with the kernel's list of legacy IPv4
        tables, so that creating even an empty table counts as a change.
        """
        texts = []
        for backend in ("nft", "legacy"):
            for tool in ("iptables", "ip6tables"):
                saved = self.namespace.run([f"{tool}-{backend}-save"], check=False).stdout
                saved = re.sub(r"\[\d+:\d+\]", "", saved)
                texts += [line for line in saved.splitlines() if line[:1] in "-*:"]
        tables = Path("/proc/net/ip_tables_names")
        names = self.namespace.run(["cat", str(tables)], check=False).stdout
        return "\n".join([*texts, names])
