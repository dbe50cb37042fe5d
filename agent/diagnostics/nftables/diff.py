"""Compare onenth's nftables table in the kernel with the desired one.

A set or map is reported in the same format as a chain, with each element shown as a rule.

The endpoints of each destination (such as a cluster IP and port) occupy numbered *slots*, and an
*endpoint map* maps a destination and slot to an endpoint. The order of endpoints, whether in slots
or in round-robin rules, depends on the node and on earlier syncs, so any order is accepted.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, NamedTuple

from agent.diagnostics.checks.changes import (
    Change,
    ChangeType,
    RuleText,
)
from agent.diagnostics.nftables.keys import parse_endpoint_key, parse_service_key
from agent.modes.nftables.rules.chains import (
    FIRST_LOCAL_SLOT,
    TABLE,
    UNALLOCATED,
    EntryChain,
    endpoint_map,
    parse_entry_chain,
)
from agent.nft.listing import canonical
from agent.node.findings import Finding, FindingKind

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Iterator, Mapping

    from agent.modes.nftables.rules.table_content import DesiredTable
    from agent.nft.listing import Listing
    from agent.state.model import Family

#: Captures ``namespace/name`` from the name of a chain that belongs to one Service.
_SERVICE_CHAIN = re.compile(r"(?:source-ranges|[a-z]+)-([^/]+/[^/]+)")
_ON_THIS_NODE = " on this node"
#: Matches a round-robin rule. Group 1 is everything up to and including ``counter``. Group 2 is the
#: rest, which names the endpoint.
_ROUND_ROBIN_RULE = re.compile(r"((?:numgen inc mod \d+ 0 )?counter )(.+)")

#: The Service (``namespace/name``) that owns each chain or element. Keys are ``(chain name, "")``
#: or ``(set or map name, element key)``.
_Owners = dict[tuple[str, str], str]


class _Line(NamedTuple):
    """The unit of comparison: a rule, or an element of a set or map.

    Attributes:
        key: An element's key, without any slot number, for looking up its Service. Empty for a
            rule.
        text: The rule or element as shown to the user.
    """

    key: str
    text: str


def diff_table(rules: DesiredTable, actual: Listing) -> Iterator[Change]:
    """Yield the changes that would turn the actual table into the desired one.

    Changes are grouped and sorted by chain, set or map name, and then by Service.
    """
    if actual.is_dormant:
        yield Change(ChangeType.CHANGE, TABLE, "flags", removed=(RuleText("dormant"),))

    content = rules.content()
    chains = {
        name: [canonical(rule) for rule in (chain.hook, *chain.rules) if rule]
        for name, chain in content.chains.items()
    }
    compared = actual.chains if rules.node.service_cidrs else _without_service_cidrs(actual.chains)
    listed = {name: map(canonical, texts) for name, texts in compared.items()}
    existing = _lines(listed, actual.elements, content.elements)
    desired = _lines(chains, content.elements)

    owners = _actual_owners(actual) | _desired_owners(rules)
    for name in sorted(existing.keys() | desired.keys()):
        if existing.get(name) != desired.get(name):
            yield from _changes(name, existing.get(name), desired.get(name), owners=owners)


def _without_service_cidrs(chains: Mapping[str, list[str]]) -> dict[str, list[str]]:
    """Remove the rules that drop traffic to unallocated IPs in the ServiceCIDRs.

    Used when the desired table was built without any ServiceCIDRs. The user running the comparison
    may simply lack permission to read ServiceCIDRs while the agent can read them. The rules could
    therefore be correct, and must not be reported as unexpected.
    """
    return {
        name: [rule for rule in rules if not rule.endswith(f"goto {UNALLOCATED}")]
        for name, rules in chains.items()
        if name != UNALLOCATED
    }


def _changes(
    name: str, before: list[_Line] | None, after: list[_Line] | None, *, owners: _Owners
) -> Iterator[Change]:
    """Yield the changes to one chain, set or map, one per affected Service.

    ``before`` and ``after`` are its actual and desired contents. ``before`` is None if the chain,
    set or map is missing, and ``after`` is None if it shouldn't exist.
    """
    if after is None:
        change_type = ChangeType.DELETE
    elif before is None:
        change_type = ChangeType.CREATE
    else:
        change_type = ChangeType.CHANGE

    removed = _by_service(name, _without(before or [], after or []), owners)
    added = _by_service(name, _without(after or [], before or []), owners)
    if not (removed or added):
        service = owners.get((name, ""), "")
        yield Change(change_type, TABLE, name, service=service, moved=bool(before))
    for service in sorted(removed.keys() | added.keys()):
        yield Change(
            type=change_type,
            table=TABLE,
            chain=name,
            service=service,
            removed=tuple(removed.get(service, ())),
            added=tuple(added.get(service, ())),
        )


def _by_service(name: str, lines: Iterable[_Line], owners: _Owners) -> dict[str, list[RuleText]]:
    texts: dict[str, list[RuleText]] = {}
    for line in lines:
        texts.setdefault(owners.get((name, line.key), ""), []).append(RuleText(line.text))
    return texts


def table_finding(family: Family, change: Change) -> Finding:
    """Describe the problem that a change would fix, as a finding for ``onenth verify``."""
    removed = "; ".join(rule.text for rule in change.removed)
    added = "; ".join(rule.text for rule in change.added)
    match change.type:
        case ChangeType.CREATE:
            kind, text = FindingKind.CHAIN_MISSING, "missing"
        case ChangeType.DELETE:
            kind, text = FindingKind.CHAIN_UNEXPECTED, "unexpected"
        case _ if change.moved:
            kind, text = FindingKind.RULE_ORDER, "rules out of order"
        case _ if removed and added:
            kind, text = FindingKind.RULE_DIFFERS, "different content"
        case _ if removed:
            kind, text = FindingKind.RULE_UNEXPECTED, "unexpected content"
        case _:
            kind, text = FindingKind.RULE_MISSING, "missing content"
    return Finding(
        kind=kind,
        family=family,
        table=change.table,
        chain=change.chain,
        text=text,
        service=change.service,
        rule=removed,
        expected=added,
    )


def _desired_owners(rules: DesiredTable) -> _Owners:
    """Map each desired chain and element to its Service, omitting those that are shared."""
    owners: _Owners = {}
    for service, own in rules.services.items():
        for name, lines in _lines(own.chains, own.elements).items():
            owners |= {(name, line.key): str(service) for line in lines}
        entry_chains = (item for item in own.shared if isinstance(item, EntryChain))
        owners |= {(chain.name, ""): str(service) for chain in entry_chains if chain.owner}
    return owners


def _actual_owners(actual: Listing) -> _Owners:
    """Infer which Service owns each chain and element, from chain names and element comments."""
    owners: _Owners = {}
    for name in actual.chains:
        if parsed := parse_entry_chain(name):
            owners[name, ""] = parsed.service
        elif match := _SERVICE_CHAIN.match(name):
            owners[name, ""] = match[1]

    for name, elements in actual.elements.items():
        for text, verdict in elements.items():
            key, comment = parse_service_key(text) or (None, "")
            if key is None or not comment:
                continue
            service = comment.partition(":")[0]
            chain = parse_entry_chain(verdict.removeprefix("goto "))
            number = chain.map_number if chain else None
            endpoints = endpoint_map(key.protocol, node_port=not key.address, number=number)
            owners[name, text] = service
            owners[endpoints, _destination(key.address, key.port)] = service
    return owners


def _destination(address: str, port: int) -> str:
    """Format the destination part of an endpoint map key, such as ``10.96.0.1 . 80``."""
    return f"{address} . {port}" if address else str(port)


def _without(lines: Iterable[_Line], unwanted: Iterable[_Line]) -> list[_Line]:
    excluded = set(unwanted)
    return [line for line in lines if line not in excluded]


def _lines(
    chains: Mapping[str, Iterable[str]],
    elements: Mapping[str, Mapping[str, str]],
    desired: Mapping[str, Container[str]] | None = None,
) -> dict[str, list[_Line]]:
    """Map the name of each chain, set and map to its contents, normalized for comparison.

    Slot numbers are dropped from endpoint maps, so that the order of endpoints doesn't matter.
    ``desired``, if given, holds the keys that each map should have. An element whose key isn't
    listed there keeps its slot number, so that the unexpected slot shows up as a difference.
    """
    lines = {
        name: [_Line("", rule) for rule in _sort_round_robin(rules)]
        for name, rules in chains.items()
    }
    for name, values in elements.items():
        # A set with the same name as a chain is an endpoint's session affinity set. Skip it,
        # because its contents depend on traffic.
        if name not in lines:
            keys = (desired or elements).get(name, ())
            lines[name] = sorted(_element_line(name, *item, keys) for item in values.items())
    return lines


def _sort_round_robin(rules: Iterable[str]) -> list[str]:
    """Sort the endpoints in a round-robin chain's rules. Other chains are returned unchanged."""
    texts = list(rules)
    if not any(text.startswith("numgen inc ") for text in texts):
        return texts
    turns = {
        index: match
        for index, text in enumerate(texts)
        if (match := _ROUND_ROBIN_RULE.fullmatch(text))
    }
    targets = sorted(match[2] for match in turns.values())
    for (index, match), target in zip(turns.items(), targets, strict=True):
        texts[index] = match[1] + target
    return texts


def _element_line(name: str, key: str, value: str, desired: Container[str]) -> _Line:
    """Format a set or map element for comparison.

    In an endpoint map, the slot number is dropped so that the order of endpoints doesn't matter. It
    is kept if the key isn't in ``desired``, so that an unexpected slot shows up as a difference.
    """
    endpoint = parse_endpoint_key(key) if name.endswith("endpoints") else None
    if endpoint is None:
        return _Line(key, f"{key} : {value}" if value else key)
    destination = _destination(endpoint.address, endpoint.port)
    if key not in desired:
        return _Line(destination, f"{key} : {value}")
    where = _ON_THIS_NODE if endpoint.number >= FIRST_LOCAL_SLOT else ""
    return _Line(destination, f"{destination} : {value}{where}")
