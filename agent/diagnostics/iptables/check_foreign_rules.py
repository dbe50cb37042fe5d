"""Check whether other programs' iptables rules break Services on this node.

We call these *foreign* rules. Those that only affect some packets are normal and aren't reported.
We look for:

- A rule that *shadows* one of the proxy's rules: it comes earlier, and no packet gets past it.
- A rule that exempts Service traffic from conntrack, which NAT depends on.
- A rule that clears the masquerade mark before KUBE-POSTROUTING can act on it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.diagnostics.checks.sender import node_address
from agent.diagnostics.iptables.evaluator import base_chains
from agent.diagnostics.iptables.tables import is_goto, is_unconditional, target_name
from agent.diagnostics.trace.packet import Host, Packet
from agent.diagnostics.trace.result import Effect, PathEnd, Step
from agent.diagnostics.trace.tracer import TraceLimitError, trace
from agent.errors import ParseError
from agent.modes.iptables.rules import chain_names
from agent.modes.iptables.rules.base_chains import JUMPS, PROXY_CHAINS, localnet_guard
from agent.modes.iptables.syntax.rule_parser import canonical
from agent.node.findings import Finding, FindingKind
from agent.state.addresses import EXAMPLE_EXTERNAL_IPS

if TYPE_CHECKING:
    from collections.abc import Iterator

    from agent.diagnostics.checks.service_index import DispatchEntry, ServiceIndex
    from agent.diagnostics.iptables.tables import Tables
    from agent.diagnostics.trace.result import Trace
    from agent.modes.iptables.rules.dispatch import ChainId
    from agent.modes.iptables.syntax.save_parser import Entry

#: Terminating targets, which end a packet's traversal of the table.
_TERMINATING_TARGETS = {
    *("ACCEPT", "DROP", "REJECT", "DNAT", "SNAT", "MASQUERADE", "REDIRECT", "NETMAP"),
    *("QUEUE", "NFQUEUE"),
}
#: Recursion limit for following jumps. Chains nested any deeper are assumed to return.
_MAX_DEPTH = 64
_DNS_PORT = 53


def check_foreign_rules(tables: Tables, services: ServiceIndex, mark: int) -> Iterator[Finding]:
    """Report the foreign rules that interfere with the proxy.

    ``mark`` is the packet mark that requests masquerading, such as 0x4000.
    """
    yield from _check_jumps(tables)
    yield from _check_localnet_guard(tables)
    yield from _check_sample_packets(tables, services, mark)


def _finding(tables: Tables, kind: FindingKind, chain: ChainId, text: str, entry: Entry) -> Finding:
    return Finding(
        kind=kind,
        family=tables.family,
        table=chain[0],
        chain=chain[1],
        text=text,
        rule=entry.text,
        number=entry.number,
    )


def _check_jumps(tables: Tables) -> Iterator[Finding]:
    """Find rules in built-in chains that keep every packet from reaching the proxy's jumps."""
    for chain in dict.fromkeys((jump.table, jump.source) for jump in JUMPS):
        entries = tables.entries(*chain)
        jumps = [entry for entry in entries if target_name(entry.rule.target) in PROXY_CHAINS]
        if jumps:
            yield from _check_shadowed(tables, chain, jumps[-1], "the Service proxy's chains")


def _check_localnet_guard(tables: Tables) -> Iterator[Finding]:
    """Find a rule that shadows the KUBE-FIREWALL rule protecting 127.0.0.0/8 (CVE-2020-8558)."""
    chain = ("filter", chain_names.KUBELET_FIREWALL)
    desired = canonical(localnet_guard())
    guard = next((e for e in tables.entries(*chain) if canonical(e.rule) == desired), None)
    if guard is not None:
        yield from _check_shadowed(tables, chain, guard, "the rule that protects 127.0.0.0/8")


def _check_shadowed(
    tables: Tables, chain: ChainId, protected: Entry, description: str
) -> Iterator[Finding]:
    """Report the first foreign rule before ``protected`` that no packet gets past."""
    for entry in tables.entries(*chain)[: protected.number - 1]:
        name = target_name(entry.rule.target)
        if name in PROXY_CHAINS or not is_unconditional(entry.rule):
            continue
        if name in {"MASQUERADE", "SNAT"}:
            return  # this does the job of KUBE-POSTROUTING
        exits_chain = name == "RETURN" or is_goto(entry.rule.target)
        if exits_chain or not _can_return(tables=tables, table=chain[0], target=name, known={}):
            text = f"this {name} rule keeps all packets from reaching {description}"
            yield _finding(tables, FindingKind.JUMP_SHADOWED, chain, text, entry)
            return


def _can_return(
    tables: Tables, table: str, target: str, known: dict[str, bool], depth: int = 0
) -> bool:
    """Return whether any packet sent to ``target`` can continue with the calling chain's next rule.

    ``target`` is a chain name, or a target such as DROP. ``known`` caches the result per chain.
    """
    if tables.chain(table, target) is None:
        return target not in _TERMINATING_TARGETS
    if target in known or depth > _MAX_DEPTH:
        return known.get(target, True)

    known[target] = True  # provisional, so that a jump loop in a dump terminates
    for entry in tables.entries(table, target):
        name = target_name(entry.rule.target)
        if name == "RETURN":
            break
        always = is_unconditional(entry.rule)
        returns = _can_return(tables=tables, table=table, target=name, known=known, depth=depth + 1)
        if is_goto(entry.rule.target) and returns:
            break
        if always and not returns:
            known[target] = False
            break
    return known[target]


# Sample packets ------------------------------------------------------------------------------


def _check_sample_packets(tables: Tables, services: ServiceIndex, mark: int) -> Iterator[Finding]:
    """Trace two packets to one Service to find rules that disable conntrack or clear the mark.

    One packet comes from an external client and the other from the node itself. At most one rule is
    reported per chain.
    """
    entry = _pick_sample_address(tables, services)
    if entry is None:
        return

    node = node_address(services, Host())
    reported: set[ChainId] = set()
    for interface, source in ((None, EXAMPLE_EXTERNAL_IPS[tables.family]), ("", node)):
        packet = Packet(
            family=tables.family,
            protocol=entry.protocol,
            source=source,
            destination=entry.address or node,
            port=entry.port,
            interface=interface,
        )
        try:
            result = trace(base_chains(tables), packet, Host(frozenset({node})))
        except (TraceLimitError, ParseError):
            continue  # can't trace this packet; `onenth explain` would tell the user why

        for kind, text, step in _harmful_steps(result, mark):
            chain = step.rule.table, step.rule.chain
            if chain not in reported:
                reported.add(chain)
                rule = tables.entries(*chain)[step.rule.number - 1]
                yield _finding(tables=tables, kind=kind, chain=chain, text=text, entry=rule)


def _pick_sample_address(tables: Tables, services: ServiceIndex) -> DispatchEntry | None:
    """Pick the Service address to trace, or return None if the nat table has no suitable one.

    Prefer an address whose traffic is always masqueraded. Its packets are sure to get the
    masquerade mark, so the trace can reveal a rule that clears it.
    """
    entries = [entry for entry in services.entries if entry.table == "nat" and entry.is_specific]
    # NodeLocal DNSCache disables conntrack for the DNS Service on purpose.
    entries = [entry for entry in entries if entry.port != _DNS_PORT]
    for entry in entries:
        if not entry.is_external or entry.source_ranges:
            continue
        chain = chain_names.EXT + chain_names.service_hash(entry.service, entry.protocol)
        if _marks_all(tables, chain):
            return entry
    return entries[0] if entries else None


def _marks_all(tables: Tables, chain: str) -> bool:
    """Return whether a KUBE-EXT chain marks every packet for masquerading."""
    return any(
        target_name(entry.rule.target) == chain_names.MARK_MASQ and is_unconditional(entry.rule)
        for entry in tables.entries("nat", chain)
    )


def _harmful_steps(result: Trace, mark: int) -> Iterator[tuple[FindingKind, str, Step]]:
    """Yield ``(kind, message, step)`` for each traced rule that prevents DNAT or masquerading."""
    outcome = result.default_outcomes[0]
    if outcome.end is not PathEnd.PASSED:
        return

    # Only report a rule if DNAT or masquerading fails in every possible outcome of the trace. A
    # rule that spares some packets, such as those on a particular interface, may be deliberate.
    can_translate = any(other.endpoint for other in [outcome, *result.conditional_outcomes])
    can_masquerade = any(other.masqueraded for other in [outcome, *result.conditional_outcomes])

    is_marked = False
    for table in result.tables:
        default_path = next((steps for steps, probability in table.paths if probability), ())
        for step in default_path:
            if not isinstance(step, Step):
                continue
            if step.effect is Effect.NOTRACK and not can_translate:
                text = "this rule disables conntrack, which Services need for DNAT"
                yield FindingKind.UNTRACKED, text, step

            # KUBE-POSTROUTING itself clears the mark just before it masquerades.
            if step.effect is Effect.MARK and step.rule.chain != chain_names.POSTROUTING:
                was_marked = is_marked
                is_marked = bool(step.mark & mark)
                if was_marked and not is_marked and not can_masquerade:
                    text = f"this rule clears the masquerade mark {mark:#x}"
                    yield FindingKind.MARK_LOST, text, step
