"""``onenth verify``: have the running agent audit its rules, and list the node's problems.

The agent repairs any drift that it finds, and also checks sysctls and routes. This module turns its
reply into findings, which make the command fail, and looks for leftovers.
"""

from collections.abc import Iterable, Iterator

import msgspec

from agent.addresses import Family
from agent.diagnostics.readers.iptables import other_backend_with_rules
from agent.diagnostics.verify_report import FamilySummary, Verification
from agent.errors import PRIVILEGE_REMEDY, InspectionError, KernelError
from agent.linux.subprocess_runner import SubprocessRunner
from agent.linux.sysctl import routes_localnet
from agent.migration.leftovers import list_leftovers
from agent.modes import installed_rules
from agent.proxy.config.click_options import default_config
from agent.proxy.sync.drift import Drift
from agent.report.checks.findings import Finding, FindingKind
from agent.report.conditions import FailoverCondition, ProxyCondition
from agent.report.status.agent_socket import ask_agent
from agent.report.status.audit_report import AgentReport, FamilyAudit, TableAudit
from agent.report.status.document import ActiveCondition, FamilyStatus, Status
from agent.report.status.statements import not_ejected
from agent.text import pluralize

#: Describes each value of ``Drift.what``.
_DRIFT_TEXTS = {
    "missing": "it was missing",
    "changed": "its content was changed",
    "stray": "no Service needs it",
    "dormant": "the table was dormant, so its rules had no effect",
    "no jump": "a jump to onenth's chains was missing",
}
#: The conditions that have a finding of their own, by reason. All others are warnings.
_FINDINGS = {
    ProxyCondition.WATCH_FAILING.value.reason: FindingKind.WATCH_FAILING,
    ProxyCondition.FAMILY_UNSUPPORTED.value.reason: FindingKind.NOT_AUDITED,
    ProxyCondition.SYNC_FAILING.value.reason: FindingKind.NOT_AUDITED,
    ProxyCondition.SERVICES_QUARANTINED.value.reason: FindingKind.QUARANTINED,
}
_CHECK_LOG = "check the agent's log and 'onenth status'"


def verify_node(timeout: float) -> Verification:
    """Run all checks, waiting up to ``timeout`` seconds for the agent.

    Raises:
        InspectionError: No agent answered, or this process isn't allowed to ask.
    """
    report = _ask_agent(timeout)
    status = report.status
    result = Verification(
        node=status.facts["node"],
        mode=status.mode,
        backend=report.backend,
        watches={kind: round(seconds) for kind, seconds in sorted(report.contacts.items())},
        findings=list(_agent_findings(report)),
        unserved=list(status.unserved),
        ejected_nodes=list(status.other_nodes.ejected),
        failing_services=not_ejected(status),
    )

    states = {state.family: state for state in status.families}
    for audit in report.families:
        _add_family(result, audit, states[audit.family.value], status)

    try:
        # Until its first sync, the agent deliberately leaves the previous proxy's rules in place.
        for state in status.families:
            if state.last_sync:
                result.findings += _leftovers(Family(state.family), status.mode, report.backend)
        result.findings += _open_loopback()
    except KernelError as error:
        result.not_checked.append(f"other proxies' rules and the guard for 127.0.0.1: {error}")

    result.conditions = [each for each in status.conditions if not _is_reported(each, result)]
    result.warnings += condition_warnings(status.conditions, result)
    return result


def condition_warnings(conditions: Iterable[ActiveCondition], result: Verification) -> list[str]:
    """Describe the agent's conditions, apart from those that ``result`` already reports."""
    warnings = []
    for condition in conditions:
        if _is_reported(condition, result):
            continue
        text = "; ".join(condition.brief_details)
        if condition.degrades:
            text = "; ".join([condition.summary, *condition.brief_details, "see 'onenth status'"])
        warnings.append(text if condition.family in text else f"{condition.family}: {text}")
    return warnings


def _is_reported(condition: ActiveCondition, result: Verification) -> bool:
    if kind := _FINDINGS.get(condition.reason):
        families = {Family(condition.family)} if condition.family else {None, *Family}
        return any(each.kind is kind and each.family in families for each in result.findings)
    texts = {*result.warnings, *(each.message for each in result.findings)}
    return texts.issuperset(condition.details)


def _ask_agent(timeout: float) -> AgentReport:
    try:
        return msgspec.json.decode(ask_agent(timeout), type=AgentReport)
    except ConnectionRefusedError as error:
        raise InspectionError(
            "no onenth agent is running in this network namespace. Run this command on the node or"
            " in the agent's container. With another proxy, use 'onenth explain --connect'"
        ) from error
    except PermissionError as error:
        raise InspectionError(
            f"asking the agent for an audit requires the NET_ADMIN capability; {PRIVILEGE_REMEDY}"
        ) from error
    except TimeoutError as error:
        raise InspectionError(
            f"the agent did not answer within {timeout:g} s; {_CHECK_LOG}. With thousands of"
            " Services, raise --timeout"
        ) from error
    except OSError as error:
        raise InspectionError(f"cannot reach the agent: {error}; {_CHECK_LOG}") from error
    except msgspec.DecodeError as error:
        raise InspectionError(
            f"cannot read the agent's answer: {error}. Use the same version of onenth as the agent"
        ) from error


def _agent_findings(report: AgentReport) -> Iterator[Finding]:
    """Report what an audit can't see: rules that are intact, but out of date or never written."""
    for error in report.status.details(ProxyCondition.WATCH_FAILING):
        yield Finding(
            kind=FindingKind.WATCH_FAILING,
            text=f"the agent gets no updates from the API server: {error}",
            expected="working watches, or the rules go out of date; check the agent's log",
        )
    if not report.families:
        yield Finding(
            kind=FindingKind.NOT_AUDITED,
            text="the agent is still waiting for its first list of Services, slices and Nodes",
            expected=f"a completed first sync; {_CHECK_LOG}",
        )
    if report.unserved:
        yield Finding(
            kind=FindingKind.NOT_AUDITED,
            family=Family(report.unserved),
            text="the agent can't write rules for the Node's primary IP family",
            expected=f"supported by the kernel and its tools; {_CHECK_LOG}",
        )


def _add_family(
    result: Verification, audit: FamilyAudit, state: FamilyStatus, status: Status
) -> None:
    family = audit.family
    rules = sum(state.rules.values())
    result.families.append(
        FamilySummary(state.family, rules, state.services, state.failover, state.ejected)
    )
    if status.details(ProxyCondition.UNUSED_FAMILY_FAILING, state.family):
        return

    result.findings += _drift_findings(family, audit.rules)
    result.findings += _drift_findings(family, audit.failover)
    result.findings += _sync_findings(audit, state, status)

    if audit.failover.error and not status.details(FailoverCondition.UNAVAILABLE, state.family):
        result.not_checked.append(f"the {state.family} failover rules: {audit.failover.error}")

    if audit.kernel_error:
        result.not_checked.append(f"{state.family} sysctls and routes: {audit.kernel_error}")
    for finding in audit.kernel:
        # Only a connection can tell whether the default route leads to a pod. And a Service's full
        # affinity list may hold mostly expired entries.
        if finding.example_route or finding.service:
            result.warnings.append(finding.message)
        else:
            result.findings.append(finding)


def _drift_findings(family: Family, audit: TableAudit) -> Iterator[Finding]:
    def describe(drift: Drift, kind: FindingKind, outcome: str, expected: str = "") -> Finding:
        return Finding(
            kind=kind,
            family=family,
            table=drift.table,
            chain=drift.chain or "",
            service=str(drift.service or ""),
            text=f"{_DRIFT_TEXTS.get(drift.what, drift.what)}; {outcome}",
            expected=expected,
        )

    remedy = f"restored by the agent; stop the program that changes the rules, and {_CHECK_LOG}"
    for drift in audit.remaining:
        yield describe(drift, FindingKind.DRIFT, "not repaired yet", remedy)
    for drift in audit.repaired:
        yield describe(drift, FindingKind.DRIFT_REPAIRED, "the agent has repaired this")
    if audit.omitted:
        yield Finding(
            kind=FindingKind.DRIFT if audit.remaining else FindingKind.DRIFT_REPAIRED,
            family=family,
            text=f"the agent found {pluralize(audit.omitted, 'more difference')}",
        )


def _sync_findings(audit: FamilyAudit, state: FamilyStatus, status: Status) -> Iterator[Finding]:
    if audit.rules.error:
        sync_errors = status.details(ProxyCondition.SYNC_FAILING, state.family)
        reason = ": ".join([audit.rules.error, *sync_errors])
        yield Finding(
            kind=FindingKind.NOT_AUDITED,
            family=audit.family,
            text=f"the rules could not be audited: {reason}",
            expected=f"readable and up to date; {_CHECK_LOG}",
        )
    for item in state.quarantined:
        yield Finding(
            kind=FindingKind.QUARANTINED,
            family=audit.family,
            service=item.service,
            text=f"the Service is not served, because the kernel rejected its rules: {item.reason}",
            expected=f"accepted by the kernel; the agent retries at {item.retry_at}",
        )


def _leftovers(family: Family, mode: str, backend: str) -> Iterator[Finding]:
    config = default_config().with_mode(mode)
    runner = SubprocessRunner()
    for name in sorted(list_leftovers(config, family, runner).find()):
        yield Finding(
            kind=FindingKind.LEFTOVER,
            family=family,
            text=f"{name} was left by a proxy in another mode and can intercept connections",
            expected="removed by restarting the agent, after stopping any other proxy",
        )

    if mode == "iptables" and (other := other_backend_with_rules(backend, family, runner)):
        yield Finding(
            kind=FindingKind.BOTH_BACKENDS,
            family=family,
            table="nat",
            text=f"iptables-{other} also has Service proxy chains, and packets traverse both"
            " backends",
            expected=f"no such chains; run 'onenth cleanup --force --backend {other}'",
        )


def _open_loopback() -> Iterator[Finding]:
    modes = installed_rules(SubprocessRunner())
    if routes_localnet() and not any(rules.has_loopback_guard() for rules in modes):
        yield Finding(
            kind=FindingKind.LOOPBACK_OPEN,
            family=Family.V4,
            text="adjacent hosts can reach servers bound to 127.0.0.1: route_localnet is on, and"
            " the rule that drops their packets is missing (CVE-2020-8558)",
            expected="the drop rule that the agent adds if it serves IPv4, or route_localnet=0 on"
            " all interfaces",
        )
