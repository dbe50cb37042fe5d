"""The top-level flow of ``onenth explain``, which simulates a packet's path through a node's rules.

This module reads the rules and the Kubernetes objects, runs an ``Explainer`` for each IP family,
and optionally tests the endpoints with real connections. A *target* is the Service, IP or node port
that the user asked about, and the *sender* is the simulated client (``--from``).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from agent.diagnostics.checks.connections import sample_endpoints
from agent.diagnostics.checks.explain_target import TargetWithoutRules
from agent.diagnostics.checks.stability import wait_for_sync
from agent.diagnostics.commands import explain_hints
from agent.diagnostics.commands.actual_state import read_actual
from agent.diagnostics.commands.connect import connect_to
from agent.diagnostics.commands.desired_state import prepare_desired_for, read_actual_and_desired
from agent.diagnostics.commands.explain_hints import Cluster
from agent.diagnostics.commands.explainer import Explainer
from agent.diagnostics.commands.failover import apply_ejections, failover_table_of
from agent.diagnostics.commands.node_facts import this_node
from agent.diagnostics.commands.objects import ApiUnavailableError, node_name, node_warning
from agent.diagnostics.commands.owners import Owners
from agent.state.addresses import parse_ip

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from agent.config.settings import Config
    from agent.diagnostics.commands.actual_state import FamilyRules, RuleSource
    from agent.diagnostics.commands.explanation import ExplainQuery, Explanation
    from agent.diagnostics.commands.objects import Notify, Objects
    from agent.state.model import Family

#: Maximum number of extra runs to confirm that an endpoint has no route.
_MAX_RECHECKS = 2


def explain_until_stable(
    question: ExplainQuery, options: RuleSource, config: Config, notify: Notify
) -> list[Explanation] | TargetWithoutRules:
    """Run ``explain_packet``, and if an endpoint has no route, wait and run it again to confirm.

    A deleted pod's route can disappear before its endpoint is removed from the rules, which would
    otherwise cause a false alarm. Returns the result of the last run.
    """
    result = explain_packet(question, options, config, notify)
    earlier_ips: set[str] = set()
    for _ in range(_MAX_RECHECKS):
        ips = _unrouted_ips(result)
        if not ips or ips & earlier_ips:
            break
        earlier_ips = ips
        wait_for_sync(config.min_sync_period)
        # Suppress warnings, since the first run already printed them.
        result = explain_packet(question, options, config, lambda *_: None)
    return result


def _unrouted_ips(result: list[Explanation] | TargetWithoutRules) -> set[str]:
    """Return the IPs of the endpoints that the rules can select but the node has no route to."""
    ips: set[str] = set()
    if isinstance(result, TargetWithoutRules):
        return ips
    for explanation in result:
        if explanation.has_rules:
            for fault in explanation.faults:
                ips.update(fault.endpoints)
    return ips


def explain_packet(
    question: ExplainQuery, options: RuleSource, config: Config, notify: Notify
) -> list[Explanation] | TargetWithoutRules:
    """Return an explanation for each address and port that the targets cover.

    Each target is explained in the IP families that apply to it and to the sender. If any of a
    target's results has rules, those without rules are omitted.

    If any target can't be resolved to an address and port (for example, a Service that has no
    rules), return only a ``TargetWithoutRules`` for that target. Warnings are passed to ``notify``.

    Raises:
        InspectionError: The rules or the objects can't be read, or the rules can't be traced.
        HostError: A required binary or privilege is missing.
        SenderError: The sender is invalid.
    """
    # If all targets are IPs in the same family, skip reading the other family's rules.
    families = {target.family for target in question.targets}
    if len(families) == 1 and None not in families:
        options = msgspec.structs.replace(options, family=families.pop())
    actual, objects = _read(question, options, config, notify)
    node = this_node(options)

    tables = {rules.family: failover_table_of(rules, options) for rules in actual}
    clusters: dict[Family, Cluster] = {}
    if objects is not None:
        for rules in actual:
            apply_ejections(tables[rules.family], options, objects)
            desired = prepare_desired_for(rules.in_use, config, objects, node)
            owners = Owners(objects.store, objects.source)
            clusters[rules.family] = Cluster(objects, desired.node, owners)

    explainers = {
        rules.family: Explainer(
            question,
            rules,
            node,
            cluster=clusters.get(rules.family),
            failover=tables[rules.family],
            node_name="" if options.file else node_name(config),
        )
        for rules in _rules_for_sender(actual, question.sender)
        if rules.services.proxy or any(target.address for target in question.targets)
    }

    explanations: list[Explanation] = []
    for target in question.targets:
        results: list[Explanation] = []
        for explainer in explainers.values():
            results += explainer.explain(target)
        if not results:
            return explain_hints.unknown_target(target, actual, clusters.values())
        # A single-stack Service's node port has rules in only one IP family. Omit the other family
        # rather than report it as failing.
        with_rules = [result for result in results if result.has_rules]
        explanations += [
            msgspec.structs.replace(result, min_sync_period=config.min_sync_period)
            for result in with_rules or results
        ]

    if question.connect:
        return _with_connections(explanations, explainers, question.resolve)
    return explanations


def _with_connections(
    explanations: Sequence[Explanation], explainers: Mapping[Family, Explainer], name: str
) -> list[Explanation]:
    """Connect to a sample of the endpoints, and return the explanations with the results added.

    If ``name`` (``--resolve``) isn't empty, UDP endpoints are sent a DNS query for that name.
    """
    probes = sample_endpoints(explanation.probes for explanation in explanations)
    results = connect_to(probes, name)
    completed = []
    for explanation in explanations:
        explainer = explainers[explanation.family]
        tried = [results[probe] for probe in explanation.probes if probe in results]
        completed.append(explanation.with_connections(map(explainer.locate, tried)))
    return completed


def _read(
    question: ExplainQuery, options: RuleSource, config: Config, notify: Notify
) -> tuple[list[FamilyRules], Objects | None]:
    """Read the rules and, if available, the Kubernetes objects. Warn about anything missing."""
    actual = objects = None
    if question.reads_objects:
        try:
            actual, objects = read_actual_and_desired(options, config, notify)
        except ApiUnavailableError as error:  # the rules alone still show where packets go
            notify(f"warning: {error}")
    if actual is None:
        actual = read_actual(options, config)

    warnings = [warning for rules in actual for warning in rules.warnings]
    if objects is not None:
        warnings.append(node_warning(config, objects))
    for warning in filter(None, warnings):
        notify(f"warning: {warning}")
    return actual, objects


def _rules_for_sender(actual: Sequence[FamilyRules], sender: str) -> Sequence[FamilyRules]:
    """If the sender is an IP, return only the rules of its IP family.

    Return all of ``actual`` if the sender isn't an IP, or if its family isn't in ``actual``.
    """
    family, _ = parse_ip(sender) or (None, "")
    return [rules for rules in actual if rules.family is family] or actual
