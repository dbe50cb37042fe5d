"""``onenth plan``: list what the agent would change in the kernel if it ran with these settings.

The plan covers the Service rules of the configured proxy mode, and the *failover table*. That is
the ``onenth-failover`` nftables table, whose rules steer connections away from failing endpoints.
It also lists *leftovers*: rules, IP sets and interfaces from a proxy mode that is no longer in use.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from agent.diagnostics.checks.changes import ChangeType, Group
from agent.diagnostics.commands.actual_state import find_leftovers, read_actual
from agent.diagnostics.commands.desired_state import families_in_use, prepare_desired_for
from agent.diagnostics.commands.failover import (
    apply_ejections,
    check_missing_table,
    destinations_of,
    read_failover_table,
)
from agent.diagnostics.commands.node_facts import this_node
from agent.diagnostics.commands.objects import node_name, node_warning, read_objects
from agent.diagnostics.failover.actual_table import ActualTable, compare_elements, compare_rules
from agent.errors import InspectionError
from agent.failover.elements import all_elements
from agent.failover.rules import table_name
from agent.kernel import nftables_netlink
from agent.nft import runner as nft_runner
from agent.node_checks.findings import FindingKind
from agent.state.model import FailoverLevel, Family, Proxy
from agent.text import pluralize

if TYPE_CHECKING:
    from collections.abc import Sequence

    from agent.config.settings import Config
    from agent.diagnostics.commands.actual_state import FamilyRules, RuleSource
    from agent.diagnostics.commands.objects import Notify, Objects
    from agent.diagnostics.reader_interface import ActualRules
    from agent.state.destinations import Destinations

_CHANGE_FOR_FINDING = {
    FindingKind.RULE_MISSING: ChangeType.CREATE,
    FindingKind.CHAIN_MISSING: ChangeType.CREATE,
    FindingKind.RULE_UNEXPECTED: ChangeType.DELETE,
    FindingKind.CHAIN_UNEXPECTED: ChangeType.DELETE,
}


class FailoverChange(msgspec.Struct, frozen=True):
    """A change to the failover table.

    ``service`` is the affected Service port (``namespace/name:port``), or empty if the change can't
    be attributed to one.
    """

    type: ChangeType
    text: str
    service: str = ""


class FamilyPlan(msgspec.Struct, frozen=True):
    """The planned changes for one IP family.

    Attributes:
        where: The IP family and the source of the rules, such as ``IPv4, iptables-nft``.
        rules: The total number of desired rules.
        groups: The changes to the Service rules, grouped for display.
        new_layout: The new layout of the Service lookup rules: ``flat`` (one list) or ``tree``
            (nested chains). Empty if the layout stays the same.
        new_failover: A description of the failover table, if it would be created. Creating it
            doesn't count as a change, so that a plan can report "no changes" on a node that runs
            kube-proxy, which never has this table.
        failover: The changes to an existing failover table.
    """

    family: str
    where: str
    rules: int
    groups: tuple[Group, ...]
    new_layout: str = ""
    new_failover: str = ""
    failover: tuple[FailoverChange, ...] = ()

    @property
    def is_empty(self) -> bool:
        """Whether nothing would change, apart from creating the failover table."""
        return not (self.groups or self.new_layout or self.failover)


class Plans(msgspec.Struct, frozen=True):
    """The planned changes for a whole node.

    Attributes:
        source: Where the Kubernetes objects came from: ``the manifests`` or ``the API server``.
        problems: Messages about invalid, conflicting or unused objects.
        warnings: Reasons why the plan may be incomplete.
        leftovers: Descriptions of what another proxy mode left behind, which would be removed.
    """

    node: str
    source: str
    families: tuple[FamilyPlan, ...]
    problems: tuple[str, ...]
    warnings: tuple[str, ...] = ()
    leftovers: tuple[str, ...] = ()

    @property
    def is_empty(self) -> bool:
        """Whether no IP family has changes and there are no leftovers to remove."""
        return not self.leftovers and all(family.is_empty for family in self.families)


def plan_changes(options: RuleSource, config: Config, notify: Notify) -> Plans:
    """Compare the rules in the kernel or a dump with the desired rules, without changing anything.

    The failover table and leftovers are only covered on a live node.

    Raises:
        InspectionError: The rules or the objects can't be read, the dump is from another proxy
            mode, or the configured mode's binaries aren't installed.
        HostError: A required binary or privilege is missing.
    """
    # Read the dump first. If the user passed manifests to --from-file by mistake, they then get an
    # error that says so, instead of an error from trying to read the Kubernetes objects.
    saved = read_actual(options, config) if options.file else []
    objects = read_objects(config, notify)
    node = this_node(options)
    level = config.failover_level
    wants_failover = not options.file and level is not FailoverLevel.NONE
    obstacle = _why_failover_unavailable() if wants_failover else ""

    plans = []
    warnings = [node_warning(config, objects)]
    for actual in _rules_to_change(saved or read_actual(options, config), options, config, objects):
        table = None if options.file else read_failover_table(actual.family)
        apply_ejections(table, options, objects)
        desired = prepare_desired_for(actual, config, objects, node)
        changes = actual.plan(desired)
        plan = FamilyPlan(
            family=actual.family.value,
            where=actual.where,
            rules=changes.rules,
            groups=changes.groups,
            new_layout=changes.new_layout,
        )
        if obstacle:
            plan = _without_failover(plan, table, obstacle)
        elif level is FailoverLevel.NONE:
            plan = _without_failover(plan, table, "failover is none")
        elif not options.file:
            failures = () if table else check_missing_table(actual.family, config, level).warnings
            if failures:
                warnings += failures
            else:
                plan = _with_failover(plan, table, level, destinations_of(desired, node.facts))
        plans.append(plan)

    leftovers, leftover_warnings = find_leftovers(options, config)
    warnings += leftover_warnings
    configured = config.ip_families or options.families
    if obstacle:
        warnings.append(
            f"failover would be unavailable, because {obstacle};"
            " see docs/reference/compatibility.md"
        )
    return Plans(
        node=node_name(config),
        source=objects.source,
        families=tuple(plans),
        problems=objects.problems,
        warnings=tuple(filter(None, warnings)),
        leftovers=tuple(name for family, name in leftovers if family in configured),
    )


def _why_failover_unavailable() -> str:
    """Return why this node can't have a failover table, or an empty string if it can."""
    if nftables_netlink.is_missing():
        return nftables_netlink.NO_NFTABLES_MESSAGE
    return "" if nft_runner.is_installed() else "nft is not installed"


def _without_failover(plan: FamilyPlan, table: ActualTable | None, reason: str) -> FamilyPlan:
    """Add the deletion of the failover table to the plan, if the table exists."""
    if table is None:
        return plan
    text = f"table {table_name(table.family)}, because {reason}"
    return msgspec.structs.replace(plan, failover=(FailoverChange(ChangeType.DELETE, text),))


def _with_failover(
    plan: FamilyPlan, table: ActualTable | None, level: FailoverLevel, destinations: Destinations
) -> FamilyPlan:
    """Add the creation or update of the failover table to the plan. Failover must be enabled."""
    name = f"table {table_name(Family(plan.family))}"
    if table is None:
        elements = pluralize(len(all_elements(destinations, level)), "element")
        return msgspec.structs.replace(plan, new_failover=f"{name}: level {level}, {elements}")

    if level is not table.level:
        changes = [
            FailoverChange(ChangeType.CHANGE, f"{name}: level {table.level} becomes {level}")
        ]
    else:
        differences = (
            *compare_rules(table),
            *compare_elements(table, destinations, destinations.node_ips),
        )
        changes = [
            FailoverChange(
                _CHANGE_FOR_FINDING.get(finding.kind, ChangeType.CHANGE),
                f"{name} {finding.chain}".rstrip() + f": {finding.text}",
                finding.service,
            )
            for finding in differences
        ]
    return msgspec.structs.replace(plan, failover=tuple(changes))


def _rules_to_change(
    by_family: Sequence[FamilyRules], options: RuleSource, config: Config, objects: Objects
) -> list[ActualRules]:
    """Return the configured mode's current rules for each IP family that the agent would serve."""
    all_modes = [rules for family in by_family for rules in family.by_mode]
    actual = [rules for rules in all_modes if rules.mode == config.mode]
    if not actual and options.file:
        raise InspectionError(
            f"the file has rules for a different proxy mode, and planning a switch to {config.mode}"
            " mode requires a live node; use 'onenth verify' to check a file"
        )
    if not actual:
        raise InspectionError(f"the binaries for {config.mode} mode are not installed")

    # If no IP families are configured, plan for all of them. But if the node already has
    # iptables-mode rules, skip a family with neither rules nor Services, so that it doesn't show up
    # as a change. ``Proxy.EITHER`` identifies such rules: either onenth or kube-proxy wrote them.
    families = set(config.ip_families)
    if not families and any(rules.services.proxy is Proxy.EITHER for rules in actual):
        families = families_in_use([rules.services for rules in actual], config, objects)
    return [rules for rules in actual if not families or rules.family in families]
