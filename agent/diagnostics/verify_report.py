"""The result of ``onenth verify``, which the kubectl plugin reads too."""

import msgspec

from agent.diagnostics.probe.model import SuspectAddress
from agent.report.checks.findings import Finding
from agent.report.status.document import ActiveCondition, FailingService, UnservedPart


class FamilySummary(msgspec.Struct, frozen=True):
    """An overview of one IP family's rules.

    Attributes:
        rules: The number of Service rules. In nftables mode, set and map elements count too.
        failover: The agent's ``failover`` setting, such as ``retry``.
        ejected: Maps Services to the IPs of their ejected endpoints.
    """

    family: str
    rules: int
    services: int
    failover: str
    ejected: dict[str, tuple[str, ...]]


class Verification(msgspec.Struct, kw_only=True):
    """The report of ``onenth verify``.

    Attributes:
        backend: The iptables backend (``legacy`` or ``nft``), or ``nftables`` in nftables mode.
        watches: For each watched resource kind, the seconds since the agent last heard from the API
            server. Empty if the agent reads manifests.
        probed: With ``--connect``, the destinations that probes were sent to.
        inconclusive: The probes that failed without proving that this node is to blame.
        suspects: The addresses whose probes suggest an outage. They cause exit status 2.
        unserved: The addresses and ports that the node refuses to serve. They aren't findings.
        warnings: Possible problems that don't fail the check.
        not_checked: Descriptions of what the check couldn't cover.
        conditions: The agent's conditions that are warnings rather than findings.
        ejected_nodes: The nodes that the agent avoids as unreachable.
        failing_services: As in the status, without those that ejecting endpoints has saved. They
            aren't findings.
    """

    node: str
    mode: str
    backend: str
    families: list[FamilySummary] = []
    watches: dict[str, int] = {}
    probed: list[str] = []
    findings: list[Finding] = []
    inconclusive: list[str] = []
    suspects: list[SuspectAddress] = []
    unserved: list[UnservedPart] = []
    warnings: list[str] = []
    not_checked: list[str] = []
    conditions: list[ActiveCondition] = []
    ejected_nodes: list[str] = []
    failing_services: list[FailingService] = []
