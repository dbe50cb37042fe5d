"""Split an update of onenth's nftables table that is too large for one transaction.

Packets can see the table between any two operations, so the order ensures that they never hit a
half-written Service:

1. Chains are written before any map element refers to them. A Service's dedicated chains form one
   operation.
2. All map elements for one destination change in one operation. The unit is the destination rather
   than the Service, because a packet has only one destination, and because a destination can move
   from one Service to another.
3. Chains and sets are deleted last. The maps that hold the Services are never flushed.

An operation that is itself too large is split further. For a destination, the smaller operations
write the new endpoints, then update the verdict maps, and then delete the surplus endpoints.

An oversized chain with a rule per endpoint is written backward, starting with its unconditional
last rule, so that it always selects some endpoint. Until it is complete, clients pinned by session
affinity or by a hash of their IP may be sent to a different endpoint.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence

from agent.linux.nft.chain import NftChain
from agent.linux.nft.listing import Listing, canonical
from agent.nftables.rules import chains
from agent.nftables.rules.chains import EntryChain
from agent.nftables.rules.table_content import Commands, DesiredTable, TableContent
from agent.proxy.cluster.objects import Key
from agent.proxy.sync.transactions import Operation

_VERDICT_MAPS = (
    chains.SERVICES,
    chains.NODE_PORTS,
    chains.UNAVAILABLE_SERVICES,
    chains.UNAVAILABLE_NODE_PORTS,
    chains.RESTRICTED,
)
#: nft prints protocol numbers instead of names if /etc/protocols is missing.
_PROTOCOL_NAMES = {"6": "tcp", "17": "udp", "132": "sctp"}
#: A chain with more rules than this must be one with a rule per endpoint, as no other kind gets
#: that long. Such a chain is safe to write backward in parts (see the module docstring).
_MAX_STATIC_RULES = 16

#: ``(set or map name, key)``
Element = tuple[str, str]


def nft_operation(
    commands: str, service: Key | None = None, parts: Iterable[Operation[str]] | None = None
) -> Operation[str]:
    """Wrap an nft(8) script that adds rules or elements for ``service``, if any."""
    return Operation(commands, len(commands), [service] if service else (), parts or None)


def skeleton(table: DesiredTable) -> str:
    """Return commands that write the static chains, sets and maps.

    The commands leave the chains and map elements of existing Services alone.
    """
    content = table.content(services=())
    commands = Commands(table.node)
    commands.declare_table()
    for declaration in chains.declarations(table.node.family).values():
        commands.declare(declaration)
    commands.add(f"flush set {commands.table} {chains.NODE_PORT_IPS}")
    commands.write(content, TableContent())
    return commands.text()


def listed_content(text: str, table: DesiredTable, desired: TableContent) -> TableContent:
    """Parse ``nft list table`` output into content that can be compared with ``desired``.

    ``skeleton`` must already have been applied, as the static chains are assumed to be correct.

    nft reformats rules when it prints them, such as ``3600s`` as ``1h``. A listed chain that
    differs from the desired chain only in formatting is returned in its desired form, so that it
    doesn't appear to have changed.
    """
    listing = Listing(text)
    content = table.content(services=())
    content.sets = listing.elements.keys() - content.elements.keys()
    content.elements |= listing.elements
    for name, rules in listing.chains.items():
        chain = desired.chains.get(name)
        if chain is None or list(map(canonical, chain.rules)) != list(map(canonical, rules)):
            chain = NftChain(tuple(rules))
        content.chains.setdefault(name, chain)
    return content


class UpdatePlanner:
    """Plans the operations that turn the content ``old`` into ``new``.

    ``new`` is either all of ``table`` or just the part that has changed.
    """

    def __init__(self, table: DesiredTable, old: TableContent, new: TableContent) -> None:
        self._table = table
        self._name = Commands(table.node).table
        self._old = old
        self._new = new
        self._endpoint_maps = chains.endpoint_maps(old.elements | new.elements)

    def writes(self, services: Iterable[Key]) -> Iterator[Operation[str]]:
        """Yield the operations that put the new content into effect.

        ``services`` must list the Services in ``new``. Apply the operations in order, followed by
        ``deletions``.
        """
        owners: dict[Element, Key] = {}
        entry_chains: dict[str, Key | None] = {}
        yield from self._sets(chains.endpoint_maps(sorted(self._new.sets)))
        yield from self._sets(self._new.sets & {chains.AFFINITY_OVERFLOWS})
        for key in services:
            content = self._table.services[key]
            owners |= {
                (name, element): key for name, keys in content.elements.items() for element in keys
            }
            entries = (item for item in content.shared if type(item) is EntryChain)
            entry_chains |= {entry.name: key if entry.owner else None for entry in entries}
            parts = [*self._sets(content.clients, key), *self._chains(content.chains, key)]
            if parts:
                yield nft_operation("".join(part.update for part in parts), key, parts)

        for name, owner in entry_chains.items():
            yield from self._chains([name], owner)
        for name in self._table.sets_with_reduced_timeout():
            yield nft_operation(f"flush set {self._name} {name}\n")
        yield from self._elements(owners)

    def deletions(self) -> Iterator[Operation[str]]:
        """Yield operations that delete the elements, chains and sets that are now unused."""
        old = self._old
        new = self._new
        for name in (chains.CLUSTER_IPS, chains.HAIRPIN):
            for key in old.elements.get(name, {}).keys() - new.elements.get(name, {}).keys():
                yield nft_operation(self._element_commands([(name, key)]))

        # Unused chains may jump to each other, so flush them all before deleting any.
        unused = sorted(old.chains.keys() - new.chains.keys())
        for verb in ("flush", "delete"):
            yield from (nft_operation(f"{verb} chain {self._name} {name}\n") for name in unused)
        for name in sorted(old.sets - new.sets):
            yield nft_operation(f"delete set {self._name} {name}\n")

    def _sets(self, names: Iterable[str], service: Key | None = None) -> Iterator[Operation[str]]:
        """Yield an operation to create each of the named sets and maps that doesn't exist yet."""
        node = self._table.node
        for name in names:
            if name not in self._old.sets:
                commands = Commands(node)
                commands.declare(chains.declaration(node.family, name))
                yield nft_operation(commands.text(), service)

    def _chains(self, names: Iterable[str], service: Key | None) -> Iterator[Operation[str]]:
        """Yield an operation to write each of the named chains that is new or has changed."""
        for name in names:
            chain = self._new.chains.get(name)
            if chain is None or chain == self._old.chains.get(name):
                continue

            chain_ref = f"{self._name} {name}"
            empty = f"add chain {chain_ref}\nflush chain {chain_ref}\n"
            rules = [f"add rule {chain_ref} {rule}\n" for rule in chain.rules]
            parts = []
            if len(rules) > _MAX_STATIC_RULES:
                inserts = [
                    f"insert rule {chain_ref} {rule}\n" for rule in reversed(chain.rules[:-1])
                ]
                parts = [
                    nft_operation(commands, service) for commands in (empty + rules[-1], *inserts)
                ]
            yield nft_operation(empty + "".join(rules), service, parts)

    def _elements(self, owners: Mapping[Element, Key]) -> Iterator[Operation[str]]:
        """Yield the operations that write map and set elements.

        There is one operation for each changed destination, and one for each element added to the
        ``HAIRPIN`` or ``CLUSTER_IPS`` set.
        """
        destinations: dict[tuple[str, ...], list[Element]] = defaultdict(list)
        for name in (*self._endpoint_maps, *_VERDICT_MAPS):
            old = self._old.elements.get(name, {})
            new = self._new.elements.get(name, {})
            for key in old | new:
                if old.get(key) != new.get(key):
                    destinations[self._destination(name, key)].append((name, key))

        yield from self._set_additions(chains.HAIRPIN)
        for elements in destinations.values():
            service = next((owners[element] for element in elements if element in owners), None)
            yield self._destination_operation(elements, service)
        # Add cluster IPs last. Packets to an IP in this set are rejected unless they were DNATed,
        # so the map elements that DNAT them must already be in place.
        yield from self._set_additions(chains.CLUSTER_IPS)

    def _destination(self, name: str, key: str) -> tuple[str, ...]:
        """Return a map key's destination: ``(IP, protocol, port)``, minus the IP for a node port.

        A verdict map key is ``[IP .] PROTOCOL . PORT``. An endpoint map key is
        ``[IP .] PORT . ENDPOINT_INDEX``, and the protocol comes from the map's name.
        """
        fields = key.partition(" comment ")[0].split(" . ")
        if name in self._endpoint_maps:
            return (*fields[:-2], self._endpoint_maps[name], *fields[-2:-1])
        protocols = [_PROTOCOL_NAMES.get(field, field) for field in fields[-2:-1]]
        return (*fields[:-2], *protocols, fields[-1])

    def _set_additions(self, name: str) -> Iterator[Operation[str]]:
        for key in self._new.elements.get(name, {}):
            if key not in self._old.elements.get(name, {}):
                yield nft_operation(self._element_commands([(name, key)]))

    def _destination_operation(
        self, elements: Sequence[Element], service: Key | None
    ) -> Operation[str]:
        verdicts = [(name, key) for name, key in elements if name in _VERDICT_MAPS]
        written: list[list[Element]] = []
        deleted: list[list[Element]] = []
        for name, key in elements:
            if name in self._endpoint_maps:
                is_desired = key in self._new.elements.get(name, {})
                (written if is_desired else deleted).append([(name, key)])

        groups = [group for group in (*written, verdicts, *deleted) if group]
        parts = [nft_operation(self._element_commands(group), service) for group in groups]
        return nft_operation(self._element_commands(elements), service, parts)

    def _element_commands(self, elements: Sequence[Element]) -> str:
        """Return the commands that delete the old values of elements and add the new ones."""
        commands = Commands(self._table.node)
        for verb, content in (("delete", self._old), ("add", self._new)):
            by_set: dict[str, dict[str, str]] = defaultdict(dict)
            for name, key in elements:
                if (value := content.elements.get(name, {}).get(key)) is not None:
                    by_set[name][key] = value if verb == "add" else ""
            for name, values in by_set.items():
                commands.elements(verb, name, values)
        return commands.text()
