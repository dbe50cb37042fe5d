"""The data model for findings: the problems on a node that ``onenth verify`` reports."""

import enum
from collections.abc import Iterable, Sequence

import msgspec

from agent.addresses import Family
from agent.text import pluralize


class FindingKind(enum.Enum):
    """The category of a finding. The values appear in JSON output and must remain stable."""

    # Another program changed the agent's rules.
    DRIFT_REPAIRED = "drift-repaired"
    DRIFT = "drift"
    # The agent can't bring its rules up to date, or can't tell whether they are.
    NOT_AUDITED = "not-audited"
    QUARANTINED = "quarantined"
    WATCH_FAILING = "watch-failing"
    # Another program's rules block Service traffic, or are those of a second proxy.
    FIREWALL = "firewall"
    BOTH_BACKENDS = "both-backends"
    LEFTOVER = "leftover"
    # The problem lies in the node's kernel settings or routes.
    LOOPBACK_OPEN = "loopback-open"
    KERNEL_SETTING = "kernel-setting"
    ROUTE_MISSING = "route-missing"
    CLUSTER_IP_UNROUTABLE = "cluster-ip-unroutable"
    # The Node object has no address to serve node ports on.
    NODE_PORTS_CLOSED = "node-ports-closed"


class Finding(msgspec.Struct, frozen=True, kw_only=True):
    """A problem with a node's rules, kernel settings or routes.

    Attributes:
        family: The affected IP family, or None if the problem isn't specific to one.
        table: The affected table, or "" if the problem isn't specific to one.
        chain: The affected chain, set or map, or "" if the problem isn't specific to one.
        text: A short description of the problem.
        service: ``namespace/name[:port]``, or "" if the problem isn't specific to one Service.
        rule: The text of the offending rule, or "" if there is none, as when a rule is missing.
        expected: A suggested fix, worded to follow "should be:", or "" if there is none.
        endpoints: For a missing route, the affected endpoint IPs.
        example_route: If ``endpoints`` match only the default route, a route to other pods that
            shows what is missing, as ``CIDR via GATEWAY``.
    """

    kind: FindingKind
    family: Family | None = None
    table: str = ""
    chain: str = ""
    text: str
    service: str = ""
    rule: str = ""
    expected: str = ""
    endpoints: tuple[str, ...] = ()
    example_route: str = ""

    @property
    def heading(self) -> str:
        """The problem's location and kind, such as ``IPv4 nat KUBE-SERVICES [drift]``."""
        family = self.family.value if self.family else ""
        parts = family, self.table, self.chain, f"[{self.kind.value}]"
        return " ".join(filter(None, parts))

    @property
    def message(self) -> str:
        """The Service if there is one, the problem and the fix, on one line."""
        text = f"{self.service}: {self.text}" if self.service else self.text
        return f"{text} (should be: {self.expected})"


def repeated_findings(
    first: Iterable[Finding], second: Iterable[Finding], *, is_resampled: bool = False
) -> tuple[Finding, ...]:
    """Return the findings of a second check that the first one had too.

    A deleted pod's route disappears before its endpoint does, so a missing route only counts as
    repeated if it is missing for the same endpoint. With ``is_resampled``, the checks looked at
    small samples that may have no endpoint in common, so any missing route counts.
    """

    def subjects(finding: Finding) -> list[object]:
        names: Sequence[str] = (finding.text,)
        if finding.endpoints and not is_resampled:
            names = finding.endpoints
        elif finding.kind in {FindingKind.ROUTE_MISSING, FindingKind.CLUSTER_IP_UNROUTABLE}:
            names = ("",)  # the text quotes a sampled IP
        return [(finding.kind, finding.family, finding.service, name) for name in names]

    earlier = {subject for finding in first for subject in subjects(finding)}
    return tuple(finding for finding in second if not earlier.isdisjoint(subjects(finding)))


def missing_route(family: Family, endpoints: Sequence[str], example_route: str = "") -> Finding:
    """Report endpoint IPs with no route or, given ``example_route``, only the default route.

    A node can't tell whether the route is missing or the endpoint is stale, since a pod's route is
    deleted along with the pod. The suggested fix covers both.
    """
    text = f"no route to {endpoints_text(endpoints)}"
    if example_route:
        text += " except the default route"
        route = f"a route like {example_route} (check the CNI plugin)"
    else:
        route = f"a route (check the CNI plugin and 'ip route get {endpoints[0]}')"
    fix = f"{route}, or no such endpoint (check the EndpointSlices for deleted pods)"
    return Finding(
        kind=FindingKind.ROUTE_MISSING,
        family=family,
        text=text,
        expected=fix,
        endpoints=tuple(endpoints),
        example_route=example_route,
    )


def endpoints_text(addresses: Sequence[str], others: str = "other endpoint") -> str:
    """Summarize a non-empty list of IPs, as in ``10.244.1.5 and 2 other endpoints``."""
    if len(addresses) == 1:
        return addresses[0]
    return f"{addresses[0]} and {pluralize(len(addresses) - 1, others)}"
