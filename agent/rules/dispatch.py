"""The dispatch chains, whose rules select the Service of a packet.

The flat layout is kube-proxy's: KUBE-SERVICES and its siblings have one rule after the other, and a
new connection passes all of them.

In a tree, the same rules are sorted by destination address, protocol and port. Instead of too many
rules, a chain has one jump for each value of the next four bits of this key. So a new connection
passes a few rules in each of a few chains. A changed rule changes only the chains on its path, and
only these are written.
"""

from __future__ import annotations

import functools
import ipaddress
from bisect import bisect_left, insort
from typing import TYPE_CHECKING, NamedTuple

from agent.cluster.objects import Key
from agent.iptables.rule import (
    Destination,
    DestinationPort,
    DestinationPorts,
    Jump,
    Match,
    Protocol,
    Rule,
)
from agent.rules import chain_names
from agent.rules.service_chains import DispatchChain, DispatchRule

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

#: A service port among all others: Service, port name, protocol.
Owner = tuple[Key, str, str]
#: A chain of a table.
ChainId = tuple[str, str]
OwnedRule = tuple["Owner | None", str]
OwnedRules = list[OwnedRule]

#: A chain with more rules than this is split.
LIMIT = 32
#: So few rules are in the chain above instead of a branch.
INLINE = 2
_STEP = 4
_PROTOCOLS = ("tcp", "udp", "sctp")
_PORT_BITS = 16


class _SortedRule(NamedTuple):
    """A rule, sorted by its key in a tree, and by its owner in the flat layout."""

    has_no_address: bool
    key: int
    owner: Owner
    position: int
    rule: OwnedRule


class Dispatch:
    """The dispatch rules of one family, whose addresses have 32 or 128 bits."""

    def __init__(self, address_bits: int, *, tree: bool) -> None:
        self.is_tree = tree
        self._address_bits = address_bits
        self._entries: dict[DispatchChain, list[_SortedRule]] = {
            place: [] for place in DispatchChain
        }
        self._owners: dict[Owner, tuple[DispatchRule, ...]] = {}
        self._chains: dict[ChainId, OwnedRules] = {}  # each before those that it jumps to
        #: Chains of the branches whose rules are unchanged, with those below them.
        self._subtrees: dict[_Branch, dict[ChainId, OwnedRules]] = {}
        self._is_outdated = True
        self._changed: set[ChainId] = set()

    @property
    def size(self) -> int:
        """Number of service ports."""
        return len(self._owners)

    def use_tree(self, *, tree: bool) -> None:
        """Change the layout."""
        owners, self._owners = self._owners, {}
        self._entries = {place: [] for place in DispatchChain}
        self._subtrees = {}
        self.is_tree = tree
        for owner, rules in owners.items():
            self.put(owner, rules)

    def put(self, owner: Owner, rules: tuple[DispatchRule, ...]) -> None:
        """Replace the rules of a service port."""
        before = self._owners.pop(owner, ())
        if rules:
            self._owners[owner] = rules
        if before == rules:
            return
        self._is_outdated = True
        for place, entry in self._sorted(owner, before):
            entries = self._entries[place]
            del entries[bisect_left(entries, entry)]
            self._forget_path(place, entry)
        for place, entry in self._sorted(owner, rules):
            insort(self._entries[place], entry)
            self._forget_path(place, entry)

    def _forget_path(self, place: DispatchChain, entry: _SortedRule) -> None:
        """Forget all branches that can contain a rule."""
        address_bits = 0 if entry.has_no_address else self._address_bits
        total = address_bits + _STEP + _PORT_BITS
        for bits in range(_STEP, total + 1, _STEP) if self._subtrees else ():
            self._subtrees.pop(_Branch(place, address_bits, bits, entry.key >> total - bits), None)

    def _sorted(
        self, owner: Owner, rules: tuple[DispatchRule, ...]
    ) -> Iterator[tuple[DispatchChain, _SortedRule]]:
        for position, rule in enumerate(rules):
            yield rule.place, _SortedRule(*self._key(rule), owner, position, (owner, rule.text))

    def take_changed(self) -> set[ChainId]:
        """Return the chains that were added or changed since the last call."""
        present = self._build().keys()
        changed, self._changed = self._changed & present, set()
        return changed

    def chains(self) -> Iterable[ChainId]:
        """Return all chains."""
        return self._build().keys()

    def rules(self, chain: ChainId) -> OwnedRules:
        """Return the rules of a chain with their owners; jumps to branches have none."""
        return list(self._build()[chain])

    def branches(self, table: str) -> list[str]:
        """Return the branches in a table, each after those that it jumps to."""
        chains = reversed(self._build())
        return [name for at, name in chains if at == table and chain_names.is_tree_chain(name)]

    def count(self, table: str) -> int:
        """Return the number of rules in a table."""
        return sum(len(rules) for (at, _), rules in self._build().items() if at == table)

    def _key(self, rule: DispatchRule) -> tuple[bool, int]:
        if not self.is_tree:
            return False, 0
        number = int(ipaddress.ip_address(rule.address)) if rule.address else 0
        protocol = _PROTOCOLS.index(rule.protocol)
        return not rule.address, (number << _STEP | protocol) << _PORT_BITS | rule.port

    def _build(self) -> dict[ChainId, OwnedRules]:
        """Return the rules of all chains. Those on the path to a changed rule are built again."""
        if self._is_outdated:
            before, self._chains = self._chains, {}
            for place, entries in self._entries.items():
                root = self._chains[place.value] = []
                middle = bisect_left(entries, (True,))
                self._chains |= self._split(
                    _Branch(place, self._address_bits), entries[:middle], root
                )
                self._chains |= self._split(_Branch(place, 0), entries[middle:], root)
            self._changed |= {
                chain for chain, rules in self._chains.items() if before.get(chain) != rules
            }
            self._is_outdated = False
        return self._chains

    def _split(
        self, branch: _Branch, entries: list[_SortedRule], rules: OwnedRules
    ) -> dict[ChainId, OwnedRules]:
        """Add the rules of a branch to a list, or jumps to further branches. Return these."""
        chains: dict[ChainId, OwnedRules] = {}
        different = entries[0].key ^ entries[-1].key if entries else 0
        if len(entries) <= LIMIT or not different:
            rules += [entry.rule for entry in entries]
            return chains
        total = branch.address_bits + _STEP + _PORT_BITS
        bits = (total - different.bit_length()) // _STEP * _STEP + _STEP
        start = 0
        while start < len(entries):
            value = entries[start].key >> (total - bits)
            end = (entries[0].has_no_address, (value + 1) << (total - bits))
            stop = bisect_left(entries, end, start)
            if stop - start <= INLINE:
                rules += [entry.rule for entry in entries[start:stop]]
            else:
                child = _Branch(branch.place, branch.address_bits, bits, value)
                below, jump = _jump(child)
                rules.append((None, jump))
                if child not in self._subtrees:
                    own: OwnedRules = []
                    self._subtrees[child] = {below: own} | self._split(
                        child, entries[start:stop], own
                    )
                chains |= self._subtrees[child]
            start = stop
        return chains


class _Branch(NamedTuple):
    """The rules below a dispatch chain whose keys begin with the same bits.

    ``address_bits`` is 0 for rules that do not match an address.
    """

    place: DispatchChain
    address_bits: int
    bits: int = 0
    value: int = 0


@functools.lru_cache(maxsize=8192)
def _jump(branch: _Branch) -> tuple[ChainId, str]:
    """Return the chain of a branch, and the jump to it."""
    place, address_bits, bits, value = branch
    kind = "address" if address_bits else "port"
    name = chain_names.tree_chain(f"{place.table}/{place.chain}", f"{kind} {value:x}/{bits}")
    port_bits = max(bits - address_bits - _STEP, 0)
    matches: list[Match] = []
    if bits > address_bits:
        matches.append(Protocol(_PROTOCOLS[value >> port_bits & (1 << _STEP) - 1]))
    if address_bits:
        length = min(bits, address_bits)
        number = value >> (bits - length) << (address_bits - length)
        address = (ipaddress.IPv4Address if address_bits == 32 else ipaddress.IPv6Address)(number)
        matches.append(
            Destination(f"{address}/{length}" if length < address_bits else str(address))
        )
    if port_bits:
        width = _PORT_BITS - port_bits
        first = (value & (1 << port_bits) - 1) << width
        last = first + (1 << width) - 1
        matches.append(DestinationPorts(first, last) if width else DestinationPort(first))
    return (place.table, name), Rule(tuple(matches), Jump(name)).text()
