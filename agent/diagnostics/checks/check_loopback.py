"""Check whether adjacent hosts can reach servers bound to the node's 127.0.0.1 (CVE-2020-8558)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.diagnostics.trace.packet import Packet
from agent.diagnostics.trace.result import PathEnd
from agent.diagnostics.trace.tracer import trace
from agent.node.findings import Finding, FindingKind
from agent.state.addresses import EXAMPLE_EXTERNAL_IPS
from agent.state.model import Family

if TYPE_CHECKING:
    from collections.abc import Iterable

    from agent.diagnostics.trace.packet import Host
    from agent.diagnostics.trace.path import BaseChain

#: The kubelet's healthz port, as an example of a port that is bound to 127.0.0.1 on every node.
_KUBELET_HEALTHZ_PORT = 10248


def check_loopback(chains: Iterable[BaseChain], host: Host) -> list[Finding]:
    """Report a problem if the rules always accept a packet from another host to 127.0.0.1.

    Call this only if the ``route_localnet`` sysctl is on. Otherwise, the kernel drops such packets
    regardless of the rules.

    Raises:
        ParseError: A rule contains an invalid value.
        TraceLimitError: The rules have too many paths to trace.
    """
    neighbor = EXAMPLE_EXTERNAL_IPS[Family.V4]
    packet = Packet(
        family=Family.V4,
        protocol="tcp",
        source=neighbor,
        destination="127.0.0.1",
        port=_KUBELET_HEALTHZ_PORT,
        interface=host.route(neighbor) or "eth0",
    )
    if any(outcome.end is not PathEnd.PASSED for outcome in trace(chains, packet, host).outcomes):
        return []

    finding = Finding(
        kind=FindingKind.LOOPBACK_OPEN,
        family=Family.V4,
        text="adjacent hosts can reach servers bound to 127.0.0.1: route_localnet is on, and no"
        " rule drops their packets (CVE-2020-8558)",
        expected="the drop rule that a running agent adds, or route_localnet=0 on all interfaces",
    )
    return [finding]
