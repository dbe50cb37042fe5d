"""Decide whether each REJECT or DROP rule changes before or after the nat table does.

These filter rules catch Service traffic that isn't DNATed, for example because there are no
endpoints. iptables can't update two tables atomically, so a packet that arrives between the commits
could be neither DNATed nor rejected. To prevent that, a sync updates filter, then nat, then filter
again, so that every packet gets either the old or the new behavior:

- An old rule is removed after the nat update if its destination will be DNATed, so that packets are
  rejected until DNAT takes over. Otherwise, it is removed before.
- A new rule is normally added before the nat update, as it can't match while its destination is
  still DNATed. It is added afterward in two cases:

  - This sync starts to DNAT the destination. For example, clients that ``loadBalancerSourceRanges``
    allows avoid the DROP rule only by being DNATed first, so adding the rule early would drop them.
  - An old rule for the destination stays until after the nat update. The new rule would come first
    in the chain and override the old one too early.

The rules live in *dispatch chains*, such as KUBE-SERVICES, which may be split into a tree of
subchains called *branches*. A destination is an ``(IP, protocol, port)`` tuple, in which the IP is
"" for a node port.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.modes.iptables.rules import chain_names
from agent.modes.iptables.rules.service_chains import DispatchChain
from agent.modes.iptables.sync.kernel_interface import TableUpdate
from agent.modes.iptables.syntax.rule import (
    Destination,
    DestinationPort,
    Jump,
    Protocol,
)
from agent.modes.iptables.syntax.rule_parser import parse_canonical, parse_rule

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Iterator, Mapping, Sequence

    from agent.modes.iptables.rules.ruleset import ServiceChains
    from agent.state.model import SocketAddress

#: The names of the filter table's top-level dispatch chains.
DISPATCH_CHAINS = tuple(place.chain for place in DispatchChain if place.table == "filter")


class RejectRules:
    """Splits the filter table's changes into one update before the nat update and one after it.

    Args:
        actual: The rules that are in the kernel, keyed by top-level dispatch chain.
        desired: The rules that should be there, in the same format.
        translated: The destinations that will be DNATed after the sync.
        new: The subset of ``translated`` that isn't DNATed yet.

    Attributes:
        before: The update to apply before the nat update.
        after: The update to apply after the nat update.
        kept: The old rules that must stay until after the nat update, keyed like ``actual``.
    """

    def __init__(
        self,
        actual: Mapping[str, set[str]],
        desired: Mapping[str, set[str]],
        translated: set[SocketAddress],
        new: set[SocketAddress],
    ) -> None:
        self.before = TableUpdate("filter")
        self.after = TableUpdate("filter")
        self.kept: dict[str, list[str]] = {}

        # Collect the destinations whose new rules have to wait until after the nat update.
        late: set[SocketAddress | None] = set(new)
        for root, rules in desired.items():
            if kept := sorted(t for t in actual[root] - rules if target_of(t) in translated):
                self.kept[root] = kept
                late |= set(map(target_of, kept))
        added = {text for root, texts in desired.items() for text in texts - actual[root]}
        self._late = {text for text in added if target_of(text) in late}

    def write(self, chain: str, rules: tuple[str, ...], actual: tuple[str, ...] | None) -> None:
        """Add a rewrite of ``chain`` to ``before``, ``after`` or both, if it needs one.

        ``rules`` are the chain's desired rules. ``actual`` are its current rules, or None if the
        chain is missing or its rules are unknown.
        """
        first = [rule for rule in rules if rule not in self._late] + self.kept.get(chain, [])
        for update, texts in ((self.before, tuple(first)), (self.after, rules)):
            if texts != actual:
                update.chains[chain] = actual = texts

        if chain in self.before.chains:
            # ``before`` moves ``kept`` rules from branches to the top-level chain. If that update
            # is split into several transactions, branches are rewritten first, which would leave
            # the kept rules briefly missing. Append them to the top-level chain up front.
            self.before.before_parts += [f"-A {chain} {text}" for text in self.kept.get(chain, [])]


def target_of(text: str) -> SocketAddress | None:
    """Return the ``(IP, protocol, port)`` destination that a rule matches.

    Returns None if the rule doesn't match on a protocol and a single port. Raises ParseError if the
    rule is malformed.
    """
    address = ""
    protocol = ""
    port = 0
    for match in parse_rule(text).matches:
        match match:
            case Destination(cidr, False):
                address = cidr
            case Protocol(name):
                protocol = name
            case DestinationPort(number):
                port = number
    return (address, protocol, port) if protocol and port else None


def targets_and_rules(
    services: Iterable[ServiceChains],
) -> tuple[set[SocketAddress], dict[str, set[str]]]:
    """Return the Services' DNATed destinations, and their filter rules keyed by dispatch chain."""
    translated: set[SocketAddress] = set()
    rules: dict[str, set[str]] = {root: set() for root in DISPATCH_CHAINS}
    for chains in services:
        for port in chains.values():
            for rule in port.dispatch_rules:
                if rule.place.table == "nat":
                    translated.add((rule.address, rule.protocol, rule.port))
                else:
                    rules[rule.place.chain].add(rule.text)
    return translated, rules


def rules_below(
    filters: Mapping[str, Sequence[str]], root: str, ours: Container[str]
) -> Iterator[str]:
    """Yield the rules in the dispatch chain ``root`` and its branches, except jumps to branches.

    ``filters`` maps each chain in the filter table to its rules. Rules that must have come from
    a program other than onenth or kube-proxy, such as those with an unknown match, are skipped.
    Those in ``ours``, which onenth compiled, need no such check.
    """
    seen = {root}
    chains = [root]
    while chains:
        for text in filters.get(chains.pop(), ()):
            if text not in ours and not _may_be_from_a_proxy(text):
                continue
            target = text.rpartition(" ")[2]  # a jump's target comes last
            if not chain_names.is_tree_chain(target):
                yield text
            elif target not in seen:
                seen.add(target)
                chains.append(target)


def _may_be_from_a_proxy(text: str) -> bool:
    rule = parse_canonical(text)
    # A newline in a comment would corrupt the input of iptables-restore.
    return rule is not None and isinstance(rule.target, Jump) and text.isprintable()
