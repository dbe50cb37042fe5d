"""Lay out the *dispatch chains*, such as KUBE-SERVICES, which match a packet to its Service port.

The flat layout is kube-proxy's: each dispatch chain is one long list of rules, which the first
packet of every connection searches linearly.

The tree layout arranges the same rules in a radix tree, with the dispatch chain as its root.
Each rule has an integer key that concatenates its destination IP, protocol (4 bits) and port (16
bits). If a chain has too many rules, they are grouped by the first hex digit in which their keys
differ. Each group moves to a *branch* chain, which the original chain jumps to. A packet then
traverses only a few rules in each of a few chains, and changing a rule only rewrites chains on the
path from the root to that rule.

The tree's depth is limited, and a branch's name includes its depth. A chain therefore only ever
jumps one level down, even while the kernel holds a mix of old and new branches during an update.
A group that is still very long at that limit is divided among several leaves.
"""

import functools
import ipaddress
import operator
from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator, KeysView
from typing import NamedTuple

from agent.proxy.cluster.objects import Key
from agent.proxy.iptables.rules import chain_names
from agent.proxy.iptables.rules.service_chains import DispatchChain, DispatchRule
from agent.proxy.iptables.syntax.rule import protocol_match, rule

#: The Service port that a rule belongs to: (Service, port name, protocol).
Owner = tuple[Key, str, str]
#: (table, chain name)
ChainId = tuple[str, str]
#: (owner, rule text). The owner is None for a rule that isn't specific to one Service port.
type OwnedRule = tuple[Owner | None, str]
OwnedRules = list[OwnedRule]

#: In the tree layout, a chain with more rules than this is split into branches.
MAX_CHAIN_RULES = 32
#: When a chain is split, a group of up to this many rules stays in it instead of getting a branch.
MAX_INLINE_RULES = 2
#: Branches at this depth aren't split any further. nf_tables allows 15 nested jumps. The jump to
#: KUBE-SERVICES is one, and a Service's chains need up to five (FW, EXT, SVC, SEP and MARK-MASQ),
#: which leaves three for other programs that jump to our chains.
MAX_DEPTH = 6
#: The length of a leaf. On nft, the time to read a chain grows with the square of its length, so
#: without leaves, a tenant could make every audit hold up the syncs.
MAX_LEAF_RULES = 500
#: An ordinary Service port has at most this many dispatch rules, but one can have thousands.
_MAX_TYPICAL_PORT_RULES = 10
#: The bits in one hex digit of a key. The protocol takes up exactly one digit.
_DIGIT_BITS = 4
_PROTOCOLS = ("tcp", "udp", "sctp")
_PORT_BITS = 16
#: Node port rules match no IP, so their keys use this value instead. It sorts after every real IP.
_NO_ADDRESS = 1 << 128
_KEY = operator.itemgetter(0)


def port_name(owner: Owner) -> str:
    """Return ``namespace/name:port``, or ``namespace/name`` if the Service port is unnamed."""
    key, port, _ = owner
    return f"{key}:{port}" if port else str(key)


class _SortedRule(NamedTuple):
    """A rule with its sort order. In the flat layout every key is 0, so rules sort by owner."""

    key: int
    owner: Owner
    position: int  # index among the owner's rules
    rule: OwnedRule


class _Group(NamedTuple):
    """The rules that share a key prefix, as a slice of a root chain's sorted rules."""

    keys: range  # every key with that prefix
    start: int
    stop: int


class _Chain(NamedTuple):
    """The contents of a root or branch chain.

    Attributes:
        rules: The chain's rules in order, including the jumps to branches.
        targets: The branches that the chain jumps to.
        depth: The number of jumps from the root chain to this one.
        keys: The keys that a branch or a leaf covers. Empty for a root chain.
    """

    rules: OwnedRules
    targets: list[ChainId]
    depth: int = 0
    keys: range = range(0)

    def jump_to(self, branch: ChainId, matches: str) -> None:
        """Append a rule that sends the matching packets to a branch."""
        self.rules.append((None, rule(matches, to=branch[1])))
        self.targets.append(branch)


class Dispatch:
    """Holds one IP family's dispatch rules, and lazily arranges them into chains.

    ``address_bits`` is 32 for IPv4 and 128 for IPv6.
    """

    def __init__(self, address_bits: int, *, tree: bool) -> None:
        self.is_tree = tree
        self._address_bits = address_bits
        self._entries: dict[DispatchChain, list[_SortedRule]] = {
            place: [] for place in DispatchChain
        }
        self._owners: dict[Owner, tuple[DispatchRule, ...]] = {}
        self._chains: dict[ChainId, _Chain] = {}
        #: Keys of the rules that were added or removed since the chains were built.
        self._outdated: dict[DispatchChain, list[int]] = {place: [] for place in DispatchChain}
        self._changed: set[ChainId] = set()

    @property
    def size(self) -> int:
        """The number of Service ports with dispatch rules, or more if they have many addresses."""
        rules = sum(map(len, self._entries.values()))
        return max(len(self._owners), rules // _MAX_TYPICAL_PORT_RULES)

    def use_tree(self, *, tree: bool) -> None:
        """Switch to the tree or flat layout, sorting all rules again because their keys change."""
        self.is_tree = tree
        self._entries = {place: [] for place in DispatchChain}
        for owner, rules in self._owners.items():
            for place, entry in self._make_entries(owner, rules):
                self._entries[place].append(entry)
        for place, entries in self._entries.items():
            entries.sort()
            self._outdated[place] = [entry.key for entry in entries]

    def put(self, owner: Owner, rules: tuple[DispatchRule, ...]) -> None:
        """Replace a Service port's dispatch rules. An empty tuple removes the port."""
        before = self._owners.pop(owner, ())
        if rules:
            self._owners[owner] = rules
        if before == rules:
            return

        for place, entry in self._make_entries(owner, before):
            entries = self._entries[place]
            del entries[bisect_left(entries, entry)]
            insort(self._outdated.setdefault(place, []), entry.key)
        for place, entry in self._make_entries(owner, rules):
            insort(self._entries[place], entry)
            insort(self._outdated.setdefault(place, []), entry.key)

    def _make_entries(
        self, owner: Owner, rules: tuple[DispatchRule, ...]
    ) -> Iterator[tuple[DispatchChain, _SortedRule]]:
        for position, item in enumerate(rules):
            yield item.place, _SortedRule(self._key(item), owner, position, (owner, item.text))

    def take_changed(self) -> set[ChainId]:
        """Return the chains that were added, changed or removed since the last call."""
        self._build()
        changed = self._changed
        self._changed = set()
        return changed

    def chains(self) -> KeysView[ChainId]:
        """Return the IDs of all root chains, even empty ones, and of their branches."""
        return self._build().keys()

    def trunk(self) -> list[ChainId]:
        """Return the nat branches that lead to one cluster IP, and so any that all of them use."""
        rules = (item for rules in self._owners.values() for item in rules if item.is_cluster_ip)
        first = next((item for item in rules if item.place is DispatchChain.NAT_SERVICES), None)
        key = self._key(first) if first else -1
        chains = self._build().items()
        return [name for name, chain in chains if key in chain.keys and name[0] == "nat"]

    def in_write_order(self, chains: Iterable[ChainId]) -> list[ChainId]:
        """Pick out the root and branch chains, and sort them so that jump targets come first."""
        built = self._build()
        # KUBE-SERVICES also jumps to another root, KUBE-NODEPORTS, whose name sorts before its own.
        return sorted(built.keys() & chains, key=lambda chain: (-built[chain].depth, chain))

    def rules(self, chain: ChainId) -> OwnedRules:
        """Return a chain's rules as ``(owner, text)``. The owner of a jump to a branch is None."""
        return list(self._build()[chain].rules)

    def count(self, table: str) -> int:
        """Return the number of dispatch rules in a table, including the jumps to branches."""
        return sum(
            len(chain.rules)
            for (chain_table, _), chain in self._build().items()
            if chain_table == table
        )

    def _key(self, item: DispatchRule) -> int:
        if not self.is_tree:
            return 0
        number = int(ipaddress.ip_address(item.address)) if item.address else _NO_ADDRESS
        return (number << _DIGIT_BITS | _PROTOCOLS.index(item.protocol)) << _PORT_BITS | item.port

    def _build(self) -> dict[ChainId, _Chain]:
        """Rebuild the chains whose rules changed since the last build, and return every chain."""
        for place in self._outdated:
            entries = self._entries[place]
            root = _Chain([], [])
            built = {place.value: root}
            # Node port rules have no IP to branch on, so build two subtrees under the same root
            # chain: one for the rules that match an IP, and one for the node port rules.
            first_node_port = bisect_left(
                entries, _NO_ADDRESS << _DIGIT_BITS + _PORT_BITS, key=_KEY
            )
            built |= self._fill(root, place, self._address_bits, 0, first_node_port)
            built |= self._fill(root, place, 0, first_node_port, len(entries))
            self._replace(built)
        self._outdated.clear()
        return self._chains

    def _replace(self, built: dict[ChainId, _Chain]) -> None:
        """Store the rebuilt chains, and remove the branches that are no longer reachable."""
        needed = {target for chain in built.values() for target in chain.targets}
        old_targets: list[ChainId] = []
        for name, chain in built.items():
            if (before := self._chains.get(name)) != chain:
                self._chains[name] = chain
                self._changed.add(name)
                if before:
                    old_targets += before.targets

        while old_targets:
            if (name := old_targets.pop()) not in needed:
                self._changed.add(name)
                old_targets += self._chains.pop(name).targets

    def _fill(
        self, chain: _Chain, place: DispatchChain, address_bits: int, start: int, stop: int
    ) -> dict[ChainId, _Chain]:
        """Add the rules in ``self._entries[place][start:stop]`` to ``chain``, a root or a branch.

        If there are too many rules, they are split into branches recursively. Returns the branches
        that were created or rebuilt. A branch whose rules haven't changed is reused and isn't
        returned.
        """
        entries = self._entries[place]
        is_too_long = stop - start > MAX_CHAIN_RULES
        can_split = is_too_long and entries[start].key != entries[stop - 1].key
        if not can_split or chain.depth >= MAX_DEPTH:
            chain.rules.extend([entry.rule for entry in entries[start:stop]])
            return {}

        built: dict[ChainId, _Chain] = {}
        depth = chain.depth + 1
        for group in _split(entries, start, stop):
            if group.stop - group.start <= MAX_INLINE_RULES:
                chain.rules.extend([entry.rule for entry in entries[group.start : group.stop]])
                continue
            target, matches = _branch(place, address_bits, group.keys, depth)
            if depth == MAX_DEPTH and group.stop - group.start > MAX_LEAF_RULES:
                for leaf, part in _leaves(target, entries[group.start : group.stop]):
                    chain.jump_to(leaf, matches)
                    keys = range(part[0].key, part[-1].key + 1)
                    built[leaf] = _Chain([entry.rule for entry in part], [], depth, keys)
                continue
            chain.jump_to(target, matches)
            if target not in self._chains or self._has_changed(place, group.keys):
                built[target] = _Chain([], [], depth, group.keys)
                built |= self._fill(built[target], place, address_bits, group.start, group.stop)
        return built

    def _has_changed(self, place: DispatchChain, keys: range) -> bool:
        """Return whether a rule with one of ``keys`` was added or removed since the last build."""
        outdated = self._outdated[place]
        return bisect_left(outdated, keys.start) < bisect_left(outdated, keys.stop)


def _split(entries: list[_SortedRule], start: int, stop: int) -> Iterator[_Group]:
    """Group ``entries[start:stop]`` by the first hex digit in which their keys differ."""
    differing_bits = entries[start].key ^ entries[stop - 1].key
    free_bits = (differing_bits.bit_length() - 1) // _DIGIT_BITS * _DIGIT_BITS
    while start < stop:
        prefix = entries[start].key >> free_bits
        keys = range(prefix << free_bits, (prefix + 1) << free_bits)
        end = bisect_left(entries, keys.stop, start, stop, key=_KEY)
        yield _Group(keys, start, end)
        start = end


def _leaves(
    branch: ChainId, entries: list[_SortedRule]
) -> Iterator[tuple[ChainId, list[_SortedRule]]]:
    """Divide a branch's rules into leaves, and yield the ID and the rules of each.

    A leaf is named after its position and content, so it never changes. If a rule could move
    between two leaves that are written in separate transactions, packets would miss it in between.
    """
    table, name = branch
    for start in range(0, len(entries), MAX_LEAF_RULES):
        part = entries[start : start + MAX_LEAF_RULES]
        content = "\n".join(entry.rule[1] for entry in part)
        yield (table, chain_names.tree_chain(name, f"{start} {content}")), part


@functools.lru_cache(maxsize=8192)
def _branch(
    place: DispatchChain, address_bits: int, keys: range, depth: int
) -> tuple[ChainId, str]:
    """Return the ID of the branch for ``keys``, which share a prefix, and the matches for them.

    ``address_bits`` is the width of the IP in the keys. Node port rules have no IP, so it is 0.
    """
    free_bits = (keys.stop - keys.start).bit_length() - 1
    bits = address_bits + _DIGIT_BITS + _PORT_BITS - free_bits  # the length of the prefix
    value = (keys.start >> free_bits) % (1 << bits)  # the prefix, without _NO_ADDRESS
    kind = "address" if address_bits else "port"
    path = f"{kind} {value:x}/{bits} depth {depth}"
    name = chain_names.tree_chain(f"{place.table}/{place.chain}", path)

    # Decode the prefix into matches. A partial IP becomes a CIDR, and a partial port a port range.
    port_bits = max(bits - address_bits - _DIGIT_BITS, 0)
    matches = []
    if bits > address_bits:
        matches.append(protocol_match(_PROTOCOLS[value >> port_bits & (1 << _DIGIT_BITS) - 1]))
    if address_bits:
        length = min(bits, address_bits)
        number = value >> (bits - length) << (address_bits - length)
        address_type = ipaddress.IPv4Address if address_bits == 32 else ipaddress.IPv6Address
        cidr = str(address_type(number))
        if length < address_bits:
            cidr += f"/{length}"
        matches.append(f"-d {cidr}")
    if port_bits:
        width = _PORT_BITS - port_bits
        first = (value & (1 << port_bits) - 1) << width
        last = first + (1 << width) - 1
        matches.append(f"--dport {first}:{last}" if width else f"--dport {first}")
    return (place.table, name), " ".join(matches)
