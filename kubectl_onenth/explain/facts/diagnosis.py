"""Summarize a node's trace as a ``Diagnosis``, so that nodes that behave alike can be grouped.

A *trace* is a node's simulation of a packet traversing its rules. It has one *outcome* for each way
the packet can end up, such as DNATed to a given endpoint or dropped by a given rule. Unless the
user specifies a client, each node traces an *example client* with a source IP of its own choosing.

The chains traversed, the source IP and the proxy mode can differ between healthy nodes, so a
healthy node's diagnosis leaves them out.
"""

from __future__ import annotations

from fractions import Fraction
from typing import TYPE_CHECKING

import msgspec

from agent.diagnostics.checks.check_firewalls import is_kubernetes_rule, is_network_policy_rule
from agent.diagnostics.checks.reachability import Reachability, reachability
from agent.diagnostics.trace.packet import ip_of
from agent.diagnostics.trace.result import PathEnd
from agent.diagnostics.trace.text import outcome_text
from agent.state.addresses import contains
from agent.state.model import Algorithm
from agent.text import abbreviate_list, group_by, pluralize, probability_text, truncate, unique

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from agent.diagnostics.trace.result import Outcome, Trace
    from kubectl_onenth.explain.facts.node_traces import NodeTrace
    from kubectl_onenth.objects.service_facts import Expectation


class Diagnosis(msgspec.Struct, frozen=True):
    """What a node does with new connections to one address and port.

    Attributes:
        text: A summary for the user, such as "1/3 to each of 3 endpoints".
        intent: The Service setting that deliberately restricts the node's endpoints or clients,
            such as "internalTrafficPolicy is Local". Empty if there is none.
        notes: Further details and suggested fixes.
        endpoints: The endpoints (``ip:port``) that the trace leads to. Omitted only if ``intent``
            explains the result, as it can with a Local traffic policy. Listing them would then make
            the nodes' diagnoses differ, which would prevent grouping.
        is_outdated: Whether the rules disagree with the Service or its EndpointSlices.
        cause: The main reason why connections may fail. If it is empty, callers use ``text``.
    """

    result: Reachability
    text: str
    intent: str = ""
    notes: tuple[str, ...] = ()
    endpoints: tuple[str, ...] = ()
    is_outdated: bool = False
    cause: str = ""

    @property
    def is_fault(self) -> bool:
        """Whether the node has an unintended problem: failing connections or stale rules."""
        return self.result not in {Reachability.PASSES, Reachability.DEPENDS} and not self.intent

    @property
    def is_expected(self) -> bool:
        """Whether a Service setting explains the result, or connections pass with no ``notes``."""
        passes = self.result is Reachability.PASSES
        return bool(self.intent) or (passes and not self.notes)

    @property
    def is_healthy(self) -> bool:
        """Whether all connections pass. Unlike ``is_expected``, this excludes intentional drops."""
        return self.result is Reachability.PASSES and self.is_expected


#: For nodes whose rules allow some clients and block others. The text doesn't name the blocking
#: rule, so that all such nodes have the same diagnosis and are reported together.
DEPENDS_ON_CLIENT = Diagnosis(
    Reachability.DEPENDS,
    "rules filter by client, as NetworkPolicy rules do",
    notes=("use --from pod/NAME to check a specific client",),
)
#: For nodes that still have rules for a Service that no longer exists in the API server.
DELETED = Diagnosis(
    Reachability.STALE,
    "the Service does not exist, but its rules remain",
    notes=("If this persists, run 'kubectl onenth status' to see why the rules are out of date",),
    is_outdated=True,
)
NO_ENDPOINT = Diagnosis(Reachability.FAILS, "the Service has no endpoints")


def diagnose(traced: NodeTrace, expectations: Sequence[Expectation]) -> Diagnosis:
    """Diagnose a trace from the node that load-balances the client's connections.

    ``expectations`` lists the endpoint sets that would be correct on this node, and the trace is
    compared with the closest one. If the list is empty, the endpoints aren't checked.
    """
    result = _result_ignoring_programs(traced)
    if traced.has_listener and result is Reachability.PASSES:
        return Diagnosis(result, "handled by a process on the node instead of the endpoints")

    expected = _closest_expectation(traced, expectations)
    differences = _differences(traced, expected) if expected else []
    if not (differences or traced.ejected):
        if expected and (diagnosis := _caused_by_service(traced, expected)):
            return diagnosis
        if traced.sender.is_example and _depends_on_client(traced):
            return DEPENDS_ON_CLIENT

    cause = _cause(traced)
    has_doubtful_route = result is Reachability.DEPENDS and bool(traced.faults)
    if not (traced.trace.endpoints or _is_blocked_by_proxy(traced)):
        # A firewall may have blocked the packet before it reached the Service's rules, so the trace
        # doesn't prove that endpoints are missing from those rules.
        differences = []
    elif expected and differences and (result is Reachability.PASSES or has_doubtful_route):
        cause = differences[0]
        has_stale_endpoint = bool(traced.trace.endpoints - expected.endpoints)
        result = Reachability.STALE if has_stale_endpoint else Reachability.DEPENDS

    notes = [*traced.kernel_faults.values(), *_conditional_notes(traced.trace), *traced.hints]
    if traced.ejected:
        notes.append(f"ejected as unreachable: {abbreviate_list(traced.ejected)}")
    return Diagnosis(
        result=result,
        text=_append_kernel_faults(_summary(traced, with_names=True), traced),
        notes=tuple(map(truncate, notes + differences)),
        endpoints=tuple(sorted(traced.trace.endpoints)),
        is_outdated=bool(differences) or result is Reachability.STALE,
        cause="" if result is Reachability.PASSES else truncate(cause),
    )


def _is_blocked_by_proxy(traced: NodeTrace) -> bool:
    """Return whether the proxy's own rules block the packet, as for a port without endpoints."""
    rules = [outcome.by for outcome in traced.trace.outcomes if outcome.by]
    return any(is_kubernetes_rule(rule) and not is_network_policy_rule(rule) for rule in rules)


def _closest_expectation(
    traced: NodeTrace, expectations: Sequence[Expectation]
) -> Expectation | None:
    """Return the expected endpoint set that best matches the trace, or None if none is given."""
    return min(expectations, key=lambda expected: len(_differences(traced, expected)), default=None)


def _result_ignoring_programs(traced: NodeTrace) -> Reachability:
    """Return the trace's result, assuming that programs we can't simulate let the packet through.

    Those are Cilium and any process that reads from an NFQUEUE. ``output/caveats.py`` warns about
    them separately.
    """
    if traced.depends_on_program and traced.result is Reachability.DEPENDS:
        rules_result = reachability(traced.trace, needs_endpoint=not traced.has_listener)
        if rules_result is Reachability.PASSES:
            return traced.apply_faults(rules_result)
    return traced.result


def _blocked_shares(traced: NodeTrace) -> list[str]:
    """Describe each way that connections fail to pass, such as "1/3 dropped by RULE"."""
    blocked = [
        outcome for outcome in traced.trace.default_outcomes if outcome.end is not PathEnd.PASSED
    ]
    return list(_shares_without_endpoint(blocked))


def _cause(traced: NodeTrace) -> str:
    """Return the most direct reason why connections fail or might fail."""
    rules = _blocked_shares(traced)
    if traced.passes_other_sources:
        rules = [f"{text}, depending on the client's address" for text in rules]
    causes = (*rules, *traced.kernel_faults, *_conditional_notes(traced.trace), *traced.hints)
    return next(iter(causes), traced.sender.assumed)


def _depends_on_client(traced: NodeTrace) -> bool:
    """Return whether the result depends only on who the client is.

    We assume so if the result hinges on whether the source IP is in an IP set, or if every rule
    that blocks the packet belongs to a NetworkPolicy implementation.
    """
    if traced.faults:
        return False
    if traced.result is Reachability.DEPENDS and traced.trace.depends_on_client_set:
        return True
    rules = [outcome.by for outcome in traced.trace.outcomes if outcome.by]
    return bool(rules) and all(map(is_network_policy_rule, rules))


def _caused_by_service(traced: NodeTrace, expected: Expectation) -> Diagnosis | None:
    """Diagnose a result that follows from the Service itself, or return None for any other.

    This covers a Service without endpoints, Local traffic policies and topology hints.
    """
    result = _result_ignoring_programs(traced)
    if result is Reachability.FAILS and not expected.endpoints and expected.intent:
        return Diagnosis(result, "dropped: no endpoints on the node", expected.intent)
    if result is Reachability.FAILS and not expected.endpoints:
        return NO_ENDPOINT
    if expected.endpoints and expected.intent and result is Reachability.PASSES:
        return Diagnosis(result, _summary(traced, with_names=False), expected.intent)
    return None


def diagnose_source_ranges(traced: NodeTrace, ranges: Sequence[str]) -> Diagnosis | None:
    """Diagnose a trace whose source IP is excluded by ``loadBalancerSourceRanges``.

    If the user specified the client, report a failure. If the source IP is only an example that the
    node picked, report that the Service works as intended, provided that other sources get through.

    Returns None if the CIDRs in ``ranges`` don't explain the trace's result.
    """
    is_passed = any(outcome.endpoint for outcome in traced.trace.default_outcomes)
    if not ranges or is_passed or any(contains(cidr, traced.sender.source) for cidr in ranges):
        return None
    setting = f"loadBalancerSourceRanges allows only {abbreviate_list(ranges)}"
    if not traced.sender.is_example:
        return Diagnosis(Reachability.FAILS, f"{setting}, not {traced.sender.source}")
    if traced.passes_other_sources:
        return Diagnosis(Reachability.PASSES, "passes for some clients", setting)
    return None


def diagnose_untranslated(traced: NodeTrace, text: str, *, is_example: bool) -> Diagnosis:
    """Diagnose a packet that needs no DNAT on this node, such as one addressed to a pod IP.

    Args:
        traced: The packet's trace on this node.
        text: The summary to use if no rule blocks the packet.
        is_example: Whether the client is only an example. If so, being blocked by a NetworkPolicy
            is not a failure, because the policy may allow the real clients.
    """
    if is_example and _depends_on_client(traced):
        return DEPENDS_ON_CLIENT

    result = traced.apply_faults(reachability(traced.trace, needs_endpoint=False))
    if traced.passes_other_sources:
        result = Reachability.DEPENDS

    notes = (*traced.kernel_faults.values(), *map(truncate, _conditional_notes(traced.trace)))
    return Diagnosis(
        result,
        _append_kernel_faults("; ".join(_blocked_shares(traced)) or text, traced),
        notes=notes,
        cause="" if result is Reachability.PASSES else truncate(_cause(traced)),
    )


def _differences(traced: NodeTrace, expected: Expectation) -> list[str]:
    """Describe the stale and missing endpoints in the rules, in up to two messages.

    An endpoint doesn't count as missing if the agent deliberately took it out of rotation (ejected
    it) because its node is down.
    """
    endpoints = traced.trace.endpoints
    absent = expected.endpoints - endpoints
    missing = [address for address in absent if ip_of(address) not in traced.ejected]
    texts = []
    if stale := sorted(endpoints - expected.endpoints):
        texts.append(f"the rules have {abbreviate_list(stale)}, but the EndpointSlices don't")

    # With source hashing, a specific client always gets the same endpoint, so its trace doesn't
    # show the others.
    is_partial = traced.algorithm is Algorithm.SOURCE_HASH and not traced.sender.is_example
    if missing and not (endpoints and is_partial):
        texts.append(f"the rules lack {abbreviate_list(sorted(missing))} from the EndpointSlices")
    return texts


def _summary(traced: NodeTrace, *, with_names: bool) -> str:
    """Return where new connections go, such as "1/3 to each of 3 endpoints"."""
    shares: dict[str, Fraction] = {}
    without_endpoint = []
    for outcome in traced.trace.default_outcomes:
        if outcome.end is PathEnd.PASSED and outcome.endpoint:
            shares[outcome.endpoint] = shares.get(outcome.endpoint, 0) + outcome.probability
        else:
            without_endpoint.append(outcome)

    parts = []
    if shares:
        algorithm = "" if traced.algorithm is Algorithm.RANDOM else f" ({traced.algorithm})"
        parts.append(_endpoint_shares(shares, with_names=with_names) + algorithm)
    return "; ".join([*parts, *_shares_without_endpoint(without_endpoint)])


def _endpoint_shares(shares: dict[str, Fraction], *, with_names: bool) -> str:
    smallest, largest = min(shares.values()), max(shares.values())
    endpoints = pluralize(len(shares), "endpoint")
    if smallest != largest:
        return (
            f"between {_format_share(smallest)} and {_format_share(largest)} to each of {endpoints}"
        )
    if len(shares) > 1:
        return f"{_format_share(largest)} to each of {endpoints}"
    return f"{_format_share(largest)} to {next(iter(shares)) if with_names else endpoints}"


def _format_share(probability: Fraction) -> str:
    return "all" if probability == 1 else probability_text(probability)


def _shares_without_endpoint(outcomes: Sequence[Outcome]) -> Iterator[str]:
    """Describe outcomes that reach no endpoint, such as "1/3 dropped by RULE (to ENDPOINT)"."""
    by_text = group_by(outcomes, lambda outcome: outcome_text(outcome, with_is=False))
    for text, same_outcomes in by_text.items():
        probability = sum((outcome.probability for outcome in same_outcomes), Fraction())
        names = abbreviate_list(sorted({outcome.endpoint for outcome in same_outcomes} - {""}))
        if probability == 1:
            yield text
        elif names:
            yield f"{_format_share(probability)} {text} (to {names})"
        else:
            yield f"{_format_share(probability)} {text}"


def _append_kernel_faults(text: str, traced: NodeTrace) -> str:
    return truncate(", but ".join([text, *traced.kernel_faults]))


def _conditional_notes(trace: Trace) -> Iterator[str]:
    """Yield a "depending on ..." note if the simulation can't tell whether the packet passes.

    That happens when the answer hinges on a rule condition that the simulator can't evaluate.
    """
    default_results = {outcome.end is PathEnd.PASSED for outcome in trace.default_outcomes}
    texts = []
    for outcome in trace.conditional_outcomes:
        passes = outcome.end is PathEnd.PASSED
        if default_results != {passes}:
            texts.append("passes" if passes else outcome_text(outcome))
    if texts:
        unknowns = ", ".join(trace.unknowns) or "session affinity"
        yield f"depending on {unknowns}, a connection {' or '.join(unique(texts))}"
