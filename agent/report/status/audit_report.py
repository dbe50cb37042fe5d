"""The agent's reply to ``onenth verify``."""

from collections.abc import Sequence

import msgspec

from agent.addresses import Family
from agent.proxy.sync.drift import Drift
from agent.report.checks.findings import Finding
from agent.report.status.document import Status

#: The reply must fit in a datagram, but a flush can affect tens of thousands of chains.
_MAX_DRIFT = 200


class TableAudit(msgspec.Struct, frozen=True):
    """The result of auditing either the Service rules or the failover table.

    Attributes:
        repaired: Drift that a second audit no longer found.
        remaining: Drift that is still there, or whose repair couldn't be confirmed.
        omitted: How many more differences were found than are listed.
        error: Why the audit is incomplete, or an empty string.
    """

    repaired: list[Drift] = []
    remaining: list[Drift] = []
    omitted: int = 0
    error: str = ""

    @classmethod
    def of(cls, found: Sequence[Drift], *, remaining: Sequence[Drift], error: str) -> TableAudit:
        """Build a result in which all ``found`` drift counts as repaired unless it remains."""
        left = dict.fromkeys(remaining)
        repaired = [drift for drift in dict.fromkeys(found) if drift not in left]
        omitted = sum(max(len(items) - _MAX_DRIFT, 0) for items in (repaired, left))
        return cls(repaired[:_MAX_DRIFT], list(left)[:_MAX_DRIFT], omitted, error)


class FamilyAudit(msgspec.Struct):
    """The results for one IP family. ``kernel`` lists the problems with sysctls and routes."""

    family: Family
    rules: TableAudit = msgspec.field(default_factory=TableAudit)
    failover: TableAudit = msgspec.field(default_factory=TableAudit)
    kernel: list[Finding] = []
    kernel_error: str = ""  # why those could not be checked


class AgentReport(msgspec.Struct, frozen=True, kw_only=True):
    """The results of a full audit, and the agent's state after it.

    Attributes:
        families: Empty if the agent is still waiting for its first list of objects.
        backend: The iptables backend (``legacy`` or ``nft``), or ``nftables``.
        unserved: The Node's primary IP family if the agent can't serve it, otherwise empty.
        contacts: For each watched resource kind, the seconds since the API server was heard from.
    """

    families: list[FamilyAudit]
    status: Status
    backend: str
    unserved: str
    contacts: dict[str, float]
