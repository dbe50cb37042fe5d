"""The checks that ``onenth verify`` runs on a node's iptables rules.

If the cluster's Services are available, the actual rules are compared with the desired rules for
those Services. Otherwise, the actual rules are checked for internal consistency.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.diagnostics.checks.changes import ChangeType
from agent.diagnostics.iptables.check_foreign_rules import check_foreign_rules
from agent.diagnostics.iptables.desired_from_rules import infer_desired_rules
from agent.diagnostics.iptables.diff import diff, only_comments_differ
from agent.diagnostics.iptables.diff_findings import findings_of
from agent.diagnostics.iptables.rule_index import RuleIndex
from agent.diagnostics.iptables.services import index_services
from agent.modes.iptables.rules import chain_names
from agent.modes.iptables.rules.base_chains import BASE_CHAINS, masquerade_mark
from agent.node.findings import Finding, FindingKind

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from agent.diagnostics.checks.changes import Change
    from agent.diagnostics.iptables.rule_index import IndexedRule
    from agent.diagnostics.iptables.tables import Tables
    from agent.modes.iptables.rules.ruleset import RuleSet
    from agent.state.model import Family


def verify(
    index: RuleIndex,
    desired: RuleSet | None = None,
    *,
    tcp_be_liberal: bool | None = None,
) -> list[Finding]:
    """Return the problems in one IP family's rules.

    Differences from the desired rules come first, then address conflicts, then interference from
    other programs' rules.

    Args:
        index: The actual rules. They must include onenth's or kube-proxy's chains.
        desired: The rules for the cluster's Services, or None to infer them from the actual rules.
        tcp_be_liberal: The ``nf_conntrack_tcp_be_liberal`` sysctl, or None if unknown. When the
            desired rules are inferred, this decides whether they should drop INVALID packets.
    """
    rules = desired or infer_desired_rules(index, tcp_be_liberal=tcp_be_liberal)
    changes = [
        change
        for change in diff(index, rules)
        if not _is_deferred_cleanup(index, change, services_are_known=desired is not None)
    ]
    return [
        *findings_of(index, rules, changes),
        *address_conflicts(index.dispatch_rules, index.tables.family),
        *check_foreign_rules(index.tables, index_services(index), masquerade_mark(rules.node)),
    ]


def address_conflicts(rules: Iterable[IndexedRule], family: Family) -> Iterator[Finding]:
    """Report each rule that claims the same IP, port and protocol as an earlier Service's rule."""
    owners: dict[tuple[str, str, int], str] = {}
    for rule in rules:
        is_health_check = rule.table == "filter" and rule.root == chain_names.NODEPORTS
        is_external_filter = rule.root in {
            chain_names.PROXY_FIREWALL,
            chain_names.EXTERNAL_SERVICES,
        }
        if not rule.service or is_health_check or is_external_filter:
            continue
        owner = owners.setdefault((rule.protocol, rule.address, rule.port), rule.service)
        if owner != rule.service:
            yield Finding(
                kind=FindingKind.ADDRESS_CONFLICT,
                family=family,
                table=rule.table,
                chain=rule.chain,
                text=(
                    f"{owner} has the same address and port ({rule.destination}), and gets the"
                    " connections"
                ),
                service=rule.service,
                rule=rule.entry.text,
                number=rule.entry.number,
                expected="a different address or port",
            )


def _is_deferred_cleanup(index: RuleIndex, change: Change, *, services_are_known: bool) -> bool:
    """Return whether a difference is just cleanup that the proxy defers to its next full sync.

    In a large cluster, the proxy puts off deleting unused chains. It also omits comments from new
    per-endpoint rules to save space, but doesn't immediately strip them from existing rules.

    If the cluster's Services are unknown, an unused chain only counts as deferred cleanup if it is
    a KUBE-SEP chain. An unused KUBE-SVC chain, for example, could belong to a Service that still
    exists but has lost the rules that jump to it.
    """
    if not chain_names.is_service_chain(change.chain):
        return False
    if change.type is ChangeType.DELETE:
        can_be_unused = services_are_known or change.chain.startswith(chain_names.SEP)
        return can_be_unused and index.is_pending_deletion(change.chain)
    return only_comments_differ(change)


def check_other_backend(index: RuleIndex, other: Tables, backend: str) -> list[Finding]:
    """Report a problem if both iptables-legacy and iptables-nft contain a Service proxy's chains.

    Args:
        index: The rules of the backend in use.
        other: The other backend's tables.
        backend: The other backend's name, ``legacy`` or ``nft``.
    """
    if not index.has_proxy_rules or not RuleIndex(other).has_proxy_rules:
        return []
    text = f"iptables-{backend} also has Service proxy chains, and packets traverse both backends"
    expected = f"no such chains; run 'onenth cleanup --backend {backend}'"
    family = index.tables.family
    return [
        Finding(
            kind=FindingKind.BOTH_BACKENDS,
            family=family,
            table="nat",
            chain="KUBE-SERVICES",
            text=text,
            expected=expected,
        )
    ]


def check_dormant(family: Family, dormant: Iterable[str]) -> list[Finding]:
    """Report the tables in ``dormant`` that the proxy depends on.

    A table with the nftables ``dormant`` flag keeps its rules, but packets don't traverse them.
    """
    return [
        Finding(
            kind=FindingKind.JUMP_SHADOWED,
            family=family,
            table=table,
            text="the table is dormant, so its rules have no effect",
            expected=f"active; run 'nft add table {family.nft_name} {table}'",
        )
        for table in dormant
        if table in BASE_CHAINS
    ]
