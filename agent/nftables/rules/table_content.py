"""The desired content of onenth's nftables table, and the nft(8) commands that write it.

``DesiredTable.changes`` generates a partial sync: the difference from what was last applied to the
kernel. ``DesiredTable.full_sync_commands`` overwrites whatever the table contains. Either result is
meant to be applied as one transaction. Neither recreates the table, so both preserve its counter of
conntrack-invalid packets. They also preserve the client IPs recorded for session affinity, unless
the Service's affinity timeout was lowered.

Objects that Services can share, such as entry chains, are reference counted, and deleted along with
their last user.
"""

import itertools
import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from collections.abc import Set as AbstractSet

from agent.addresses import is_loopback
from agent.linux.nft.chain import NftChain
from agent.nftables.rules import chains
from agent.nftables.rules.chains import TABLE, EntryChain, base_chains, declarations
from agent.nftables.rules.map_shards import MapShards
from agent.nftables.rules.service_content import (
    ServiceContent,
    Shared,
    compile_service,
    sharded_ports,
)
from agent.proxy.cluster.objects import Key
from agent.proxy.state.desired_rules import DesiredRules
from agent.proxy.state.model import COUNTER_INVALID, NodeConfig
from agent.proxy.state.store import ServiceRecord

_NO_CONTENT = ServiceContent()
_JUMP = re.compile(r"(?:jump|goto) ([^\s,]+)")


class TableContent:
    """The chains, sets and elements of the table, or of a part of it.

    Attributes:
        elements: ``{set or map name: {key: value}}``, in nft syntax. In a set, the values are "".
        chains: The chains by name. Jump targets come before their users.
        sets: The names of the sets and maps that exist only while a Service uses them: session
            affinity sets and sharded endpoint maps.
    """

    def __init__(self, sets: Iterable[str] = ()) -> None:
        self.elements: dict[str, dict[str, str]] = {}
        self.chains: dict[str, NftChain] = {}
        self.sets = set(sets)

    @property
    def size(self) -> int:
        """The number of rules and elements."""
        rules = sum(len(chain.rules) for chain in self.chains.values())
        return rules + sum(map(len, self.elements.values()))

    def jump_counts(self) -> Counter[str]:
        """Count the jumps and gotos to each chain, from rules and from verdict maps."""
        rules = (rule for chain in self.chains.values() for rule in chain.rules)
        verdicts = (value for elements in self.elements.values() for value in elements.values())
        return Counter(_JUMP.findall("\n".join(itertools.chain(rules, verdicts))))

    def add(self, content: ServiceContent) -> None:
        """Add a Service's elements, chains and affinity sets, but not its shared objects."""
        for name, elements in content.elements.items():
            self.elements.setdefault(name, {}).update(elements)
        self.chains |= {name: NftChain(rules) for name, rules in content.chains.items()}
        self.sets.update(content.clients)


class DesiredTable(DesiredRules[ServiceContent]):
    """One IP family's desired table, and what has changed since the last sync. Not thread-safe."""

    layout = "map"

    def __init__(self, node: NodeConfig) -> None:
        super().__init__(node)
        self._map_sizes = Counter[str]()  # how many elements the Services have in each set or map
        self._shards = MapShards()
        self._size = 0  # total rules and elements of all Services, including shared objects
        self._restarts = 0  # how often ``restart_round_robins`` has been called
        self._shared: Counter[Shared] = Counter()
        #: For each Service that has changed since the last sync, its content as of that sync.
        self._applied: dict[Key, ServiceContent] = {}
        # For each shared object of a changed Service, whether it existed after the last sync.
        self._was_used: dict[Shared, bool] = {}

    def update(self, records: Iterable[ServiceRecord]) -> None:
        """Recompile the given Services, removing those that no longer have ports in this family."""
        for record in records:
            self._compile(record)

    def recompile(self, everything: Iterable[ServiceRecord], node: NodeConfig) -> None:
        """Switch to a new node configuration. ``everything`` must cover all Services."""
        self._size -= sum(map(self._shared_size, self._shared))
        self.node = node
        self._size += sum(map(self._shared_size, self._shared))
        self.update(everything)

    def restart_round_robins(self, everything: Iterable[ServiceRecord]) -> None:
        """Choose a new first endpoint for every round-robin Service port.

        Call this before a full sync, which resets the rules' round-robin counters. Otherwise, the
        first connection after every full sync would go to the same endpoint.
        """
        self._restarts += 1
        for record in everything:
            if self.services.get(record.key, _NO_CONTENT).has_round_robin:
                self._compile(record, keeps_slots=False)

    def _compile(self, record: ServiceRecord, *, keeps_slots: bool = True) -> None:
        key = record.key
        by_port = record.ports_with_endpoints(self.node.family)
        self._count_endpoints(key, by_port)

        before = self.services.pop(key, None)
        selected = self._select(key, by_port)
        shards = self._shards.assign(str(key), sharded_ports(selected))
        content = None
        if selected:
            content = compile_service(
                selected,
                self.node,
                before if keeps_slots else None,
                shards=shards,
                write=record.generation + self._restarts,
            )
            self.services[key] = content

        if content == before:
            return
        self._applied.setdefault(key, before or _NO_CONTENT)
        self._update_counts(before or _NO_CONTENT, -1)
        self._update_counts(content or _NO_CONTENT, 1)

    def _update_counts(self, content: ServiceContent, count: int) -> None:
        """Update the totals and reference counts for content that is added (1) or removed (-1)."""
        self._size += count * content.size
        self.no_local_internal += count * content.no_local_internal
        self.no_local_external += count * content.no_local_external
        self._map_sizes.update({name: count * len(keys) for name, keys in content.elements.items()})
        for item in content.shared:
            was_used = item in self._shared
            self._was_used.setdefault(item, was_used)
            self._shared[item] += count
            if not self._shared[item]:
                del self._shared[item]
            if was_used != (item in self._shared):
                self._size += count * self._shared_size(item)
                if not isinstance(item, EntryChain | str):
                    self._map_sizes[item[0]] += count

    def _shared_size(self, item: Shared) -> int:
        """Return how many rules and elements a shared object contributes to the table."""
        if isinstance(item, EntryChain):
            return len(item.rules(self.node))
        return 0 if isinstance(item, str) else 1

    # Generating commands

    @property
    def pending(self) -> Collection[Key]:
        """The Services whose content has changed since the last ``accept``."""
        return self._applied.keys()

    def accept(self) -> None:
        """Record a successful sync, making the current content the baseline for ``changes``."""
        self._applied.clear()
        self._was_used.clear()

    def content(self, services: Iterable[Key] | None = None) -> TableContent:
        """Return the table as it would be with only ``services``, or with all of them if None."""
        content = TableContent()
        content.elements = {name: {} for name in declarations(self.node.family)}
        content.chains = base_chains(self.node)

        keys = self.services if services is None else services
        chosen = [self.services[key] for key in keys]
        shared: Iterable[Shared] = self._shared
        if services is not None:
            shared = set().union(*(service.shared for service in chosen))
        self._add_shared(content, shared)
        for service in chosen:
            content.add(service)
        content.elements[chains.NODE_PORT_IPS] = dict.fromkeys(self._node_port_ips(), "")
        return content

    def _node_port_ips(self) -> list[str]:
        localhost = self.node.localhost_node_ports
        return [ip for ip in self.node.node_port_ips or () if localhost or not is_loopback(ip)]

    def _add_shared(self, content: TableContent, items: Iterable[Shared]) -> None:
        for item in items:
            if isinstance(item, EntryChain):
                content.chains[item.name] = NftChain(item.rules(self.node))
            elif isinstance(item, str):
                content.sets.add(item)
            else:
                content.elements.setdefault(item[0], {})[item[1]] = ""

    def full_sync_commands(
        self,
        existing_chains: AbstractSet[str] = frozenset(),
        existing_sets: AbstractSet[str] = frozenset(),
        services: Iterable[Key] | None = None,
    ) -> str:
        """Return the commands that replace the table's content, creating the table if necessary.

        Args:
            existing_chains: The names of the chains now in the kernel's table. Those that are no
                longer needed are deleted.
            existing_sets: The same for sets and maps.
            services: The Services to include, or None for all.
        """
        content = self.content(services)
        family = self.node.family
        maps = chains.endpoint_maps(sorted(content.sets))
        declared = declarations(family) | {name: chains.declaration(family, name) for name in maps}

        # "flush table" only removes rules, so sets and maps are emptied one by one. Affinity sets
        # are left out, to preserve the client IPs recorded in them. Endpoint maps are recreated,
        # because the kernel would walk their flushed elements for every chain that uses them.
        commands = Commands(self.node)
        commands.declare_table()
        commands.add(f"flush table {commands.table}")
        commands.delete_sets(chains.endpoint_maps(existing_sets & declared.keys()))
        for name, declaration in declared.items():
            commands.declare(declaration)
            commands.add(f"flush {declaration.split(' ')[0]} {commands.table} {name}")

        commands.write(content, TableContent(sets=declared))
        commands.flush_affinity_sets(
            name for name in self.sets_with_reduced_timeout() if name in content.sets
        )
        commands.delete_chains(existing_chains - content.chains.keys())
        commands.delete_sets(existing_sets - declared.keys() - content.sets)
        return commands.text()

    def changed_content(self) -> tuple[TableContent, TableContent]:
        """Return ``(applied, desired)`` content for the changed Services and shared objects."""
        old = TableContent()
        new = TableContent()
        for key, applied in self._applied.items():
            old.add(applied)
            new.add(self.services.get(key, _NO_CONTENT))

        changed = [item for item, used in self._was_used.items() if used != (item in self._shared)]
        self._add_shared(new, [item for item in changed if item in self._shared])
        self._add_shared(old, [item for item in changed if item not in self._shared])
        return old, new

    def changes(self) -> str:
        """Return the commands that turn the applied content into the desired one, or ""."""
        old, new = self.changed_content()
        commands = Commands(self.node)
        for name, elements in old.elements.items():
            wanted = new.elements.get(name, {})
            gone = [key for key, value in elements.items() if wanted.get(key) != value]
            commands.elements("delete", name, dict.fromkeys(gone, ""))

        commands.write(new, old)
        commands.flush_affinity_sets(self.sets_with_reduced_timeout())
        commands.delete_chains(old.chains.keys() - new.chains.keys())
        commands.delete_sets(old.sets - new.sets)
        return commands.text()

    def sets_with_reduced_timeout(self) -> Iterator[str]:
        """Yield the names of the affinity sets whose timeout was lowered since ``accept``.

        These sets must be flushed, or their existing clients would keep the longer timeout.
        """
        for key, applied in self._applied.items():
            desired = self.services.get(key, _NO_CONTENT).clients
            for name, seconds in applied.clients.items():
                if desired.get(name, seconds) < seconds:
                    yield name

    # Statistics

    def shared_rule_counts(self) -> dict[str, int]:
        """Return the number of rules in each static chain, and in each shared entry chain."""
        entries = [item for item in self._shared if isinstance(item, EntryChain) and not item.owner]
        static = {name: len(chain.rules) for name, chain in base_chains(self.node).items()}
        return static | {chain.name: self._shared_size(chain) for chain in entries}

    def own_rule_counts(self, service: Key) -> dict[str, int]:
        """Return the number of rules in each chain that only this Service uses."""
        content = self.services.get(service, _NO_CONTENT)
        entries = [item for item in content.shared if isinstance(item, EntryChain) and item.owner]
        own = {name: len(rules) for name, rules in content.chains.items()}
        return own | {chain.name: self._shared_size(chain) for chain in entries}

    def oldest_key(self, name: str) -> str:
        """Return a key in a set or map, preferring the Service that changed longest ago, or ""."""
        if name == chains.NODE_PORT_IPS:
            return next(iter(self._node_port_ips()), "")
        if not self._map_sizes[name]:
            return ""
        own = (key for content in self.services.values() for key in content.elements.get(name, ()))
        shared = (item[1] for item in self._shared if isinstance(item, tuple) and item[0] == name)
        return next(own, "") or next(shared)

    def filled_sets(self) -> list[str]:
        """Return the names of the sets and maps whose elements the agent writes."""
        return sorted(declarations(self.node.family).keys() | +self._map_sizes)

    def set_size(self, name: str) -> int:
        """Return the number of elements in a set or map, other than an affinity set."""
        return len(self._node_port_ips()) if name == chains.NODE_PORT_IPS else self._map_sizes[name]

    def counts(self) -> dict[str, int]:
        """Return ``{table name: number of rules and elements}``, with a single entry."""
        return {TABLE: self.content(services=()).size + self._size}


class Commands:
    """Builds an nft(8) script for onenth's table. Commands run in the order they were added."""

    def __init__(self, node: NodeConfig) -> None:
        self._family = node.family
        self.table = f"{node.family.nft_name} {TABLE}"
        self._lines: list[str] = []

    def add(self, line: str) -> None:
        """Append one raw nft command, given without a trailing newline."""
        self._lines.append(line)

    def text(self) -> str:
        """Return the script as input for ``nft -f``, or "" if there are no commands."""
        return "\n".join([*self._lines, ""]) if self._lines else ""

    def declare(self, declaration: str) -> None:
        """Create a set or map unless it exists, given a declaration like ``set NAME { ... }``."""
        kind, rest = declaration.split(" ", 1)
        self.add(f"add {kind} {self.table} {rest}")

    def declare_table(self) -> None:
        """Create the table and its counter of invalid packets, unless they exist."""
        self.add(f"add table {self.table}")
        self.add(f"add counter {self.table} {COUNTER_INVALID}")

    def elements(self, verb: str, name: str, elements: Mapping[str, str]) -> None:
        """Apply ``verb`` (``add`` or ``delete``) to elements. An empty value emits just the key."""
        if elements:
            items = ",\n".join(
                [f"{key} : {value}" if value else key for key, value in elements.items()]
            )
            self.add(f"{verb} element {self.table} {name} {{ {items} }}")

    def write(self, new: TableContent, old: TableContent) -> None:
        """Write the sets, chains and elements of ``new`` that are missing or different in ``old``.

        The caller must first delete any element whose value changes.
        """
        for name in sorted(new.sets - old.sets):
            self.declare(chains.declaration(self._family, name))

        # Create all chains before adding rules, so that every jump target exists.
        written = {
            name: chain for name, chain in new.chains.items() if old.chains.get(name) != chain
        }
        for name, chain in written.items():
            hook = f" {{ {chain.hook} ; policy accept ; }}" if chain.hook else ""
            self.add(f"add chain {self.table} {name}{hook}")
        for name, chain in written.items():
            self.add(f"flush chain {self.table} {name}")
            self._lines += [f"add rule {self.table} {name} {rule}" for rule in chain.rules]

        for name, elements in new.elements.items():
            known = old.elements.get(name, {})
            added = {key: value for key, value in elements.items() if known.get(key) != value}
            self.elements("add", name, added)

    def flush_affinity_sets(self, sets: Iterable[str]) -> None:
        """Flush the named sets, so that their clients are load balanced afresh."""
        self._lines += [f"flush set {self.table} {name}" for name in sets]

    def delete_chains(self, names: Iterable[str]) -> None:
        """Delete chains. They may jump to each other, but nothing else may still refer to them."""
        names = sorted(names)
        self._lines += [f"flush chain {self.table} {name}" for name in names]
        self._lines += [f"delete chain {self.table} {name}" for name in names]

    def delete_sets(self, names: Iterable[str]) -> None:
        """Delete sets and maps, which no rule may still refer to."""
        self._lines += [f"delete set {self.table} {name}" for name in sorted(names)]


def dry_run_commands(node: NodeConfig) -> str:
    """Return nft commands for a table with no Services, plus a sample load-balancing chain."""
    chain = EntryChain("local", "tcp", node_port=False, endpoints=2, local_endpoints=1)
    name = f"{node.family.nft_name} {TABLE} {chain.name}"
    rules = "".join(f"add rule {name} {rule}\n" for rule in chain.rules(node))
    commands = f"{DesiredTable(node).full_sync_commands()}add chain {name}\n{rules}"
    # Use a different table name. An existing table may have conflicting declarations, which would
    # fail the check even though the first sync would replace them.
    return commands.replace(f" {TABLE}", f" {TABLE}-probe")
