"""What ``explain`` asks of a node, and the node's answer.

The kubectl plugin sends a request to ``onenth inspect`` as JSON, compressed with zlib and encoded
in URL-safe base64. ``onenth explain`` handles its own requests in the same way.
"""

import base64
import zlib

import msgspec

from agent.addresses import Family
from agent.diagnostics.probe.model import Batch, Connection, ProbeReport, Source
from agent.diagnostics.programmed import Absence, ProgrammedDestination
from agent.diagnostics.target import ConnectTarget, Destination
from agent.proxy.state.external_addresses import IgnoredAddress
from agent.proxy.state.model import FailoverLevel
from agent.report.checks.findings import Finding
from agent.report.status.document import FailingService


class NodeRequest(msgspec.Struct, frozen=True, omit_defaults=True):
    """The work for one node. It waits for ``delay`` seconds, sends everything, and reads its rules.

    Attributes:
        destinations: The destinations whose rules to report, and whose routes and sysctls to
            check. A port of 0 or an empty protocol matches any.
        clients: Who connects to them, with one entry per IP. Empty means any client.
        node_ips: The node's addresses according to its Node object, for probing node ports.
        delay: None in the first round.
        batch: The probes to send and to listen for.
        connections: The endpoints to connect to.
        dns_servers: The servers to query for ``dns_name``.
    """

    destinations: tuple[Destination, ...] = ()
    clients: tuple[Source, ...] = ()
    node_ips: tuple[str, ...] = ()
    delay: float | None = None
    batch: Batch = Batch()
    connections: tuple[ConnectTarget, ...] = ()
    dns_servers: tuple[ConnectTarget, ...] = ()
    dns_name: str = ""


def encode_request(request: NodeRequest) -> str:
    """Return the argument of ``onenth inspect``."""
    # The command travels in a URL, which proxies in front of the API server limit to 8 KiB.
    return base64.urlsafe_b64encode(zlib.compress(msgspec.json.encode(request))).decode()


class NodeReport(msgspec.Struct, frozen=True, omit_defaults=True):
    """A node's answer to a ``NodeRequest``.

    Attributes:
        absence: Why there are no rules of onenth's to read, or None if there are.
        rules: The requested destinations that the rules have, by IP family.
        ejected: Maps cluster IPs to the endpoint IPs that failover avoids, because their node is
            unreachable.
        ignored: Why the agent ignores those requested external addresses that have no rules.
        closed_loopback: Why a requested node port isn't served on a loopback IP, if it isn't.
        failures: The real connections to those destinations that failed in the last hour.
        findings: The routes and sysctls that would break connections to those destinations.
        answers: The results of the DNS queries.
        has_cilium: Whether Cilium runs here. It selects endpoints for pods before the rules can.
        has_ovs: Whether Open vSwitch runs here. It can carry pods' packets past netfilter.
        min_sync_period: The agent's ``minSyncPeriod`` in seconds, or 0 for ``auto``.
        failover: The agent's ``failover`` setting.
    """

    absence: Absence | None = None
    rules: dict[Family, list[ProgrammedDestination]] = {}
    ejected: dict[str, list[str]] = {}
    ignored: tuple[IgnoredAddress, ...] = ()
    closed_loopback: str = ""
    failures: tuple[FailingService, ...] = ()
    findings: tuple[Finding, ...] = ()
    probes: ProbeReport = ProbeReport()
    connections: tuple[Connection, ...] = ()
    answers: tuple[Connection, ...] = ()
    has_cilium: bool = False
    has_ovs: bool = False
    min_sync_period: float = 0.0
    failover: FailoverLevel = FailoverLevel.EJECT
