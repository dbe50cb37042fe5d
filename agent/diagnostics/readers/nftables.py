"""Read onenth's table in nftables mode. ``rules.chains`` describes its layout.

Connections are counted by the slots of the endpoint maps or, if a Service port has a *dedicated
chain* with one rule per endpoint, by those rules.
"""

import contextlib
import functools
import re
from collections import Counter, defaultdict
from fractions import Fraction
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from agent.addresses import Family, bracketed
from agent.diagnostics.programmed import (
    EndpointRule,
    ProgrammedDestination,
    counts,
    has_affinity,
    shares,
)
from agent.diagnostics.readers import nftables_excerpt
from agent.diagnostics.readers.counters import ChainCounters, TableCounters
from agent.errors import ReadError
from agent.linux import nftables_netlink
from agent.linux.nft.chain import MAX_COMMENT
from agent.linux.nft.listing import Listing
from agent.linux.nft.runner import NftRunner
from agent.nftables.kernel.program import encode_key
from agent.nftables.rules import chains
from agent.text import unique

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

    from agent.linux.subprocess_runner import Runner
    from agent.proxy.state.model import Algorithm


#: How often to read an excerpt that has gaps before believing them.
_ATTEMPTS = 3
#: A verdict map key. Captures the IP (if any), the protocol, the port and the Service port's name.
_DESTINATION = re.compile(r'(?:(\S+) \. )?(tcp|udp|sctp) \. (\d+) comment "(.*)"')
#: A lookup in an endpoint map. Captures the number of slots, the first slot (if not 0) and the map.
_LOOKUP = re.compile(r"numgen \w+ mod (\d+)(?: offset (\d+))? map @(\S+)")
#: A rule in a dedicated chain. Captures the affinity set (if any), the n in its probability of 1/n
#: (if any), the packet count, and either the endpoint's chain or the DNAT target.
_ENDPOINT_RULE = re.compile(
    r"(?:(@\S+) |mod (\d+) .*)?counter packets (\d+) bytes \d+ (?:goto (\S+)|.* to (\S+))"
)
_GOTO = re.compile(r"goto (\S+)")
_SERVED = (chains.SERVICES, chains.NODE_PORTS)
_UNAVAILABLE = (chains.UNAVAILABLE_SERVICES, chains.UNAVAILABLE_NODE_PORTS)


class _Element(NamedTuple):
    """A destination in a verdict map. ``chain`` is its ``goto`` target, if it has one."""

    service: str
    protocol: str
    address: str
    port: int
    chain: str
    map: str
    key: str


class _Slot(NamedTuple):
    """An element of an endpoint map, which gets one in every ``one_in`` connections."""

    endpoint: str
    local: bool
    one_in: int
    map: str
    key: str


class _Row(NamedTuple):
    """A Service port, and whether its connections are subject to a Local traffic policy."""

    service: str
    protocol: str
    local: bool


class Table(Listing):
    """The output of ``nft list table`` for onenth's table."""

    def is_cluster_ip(self, address: str) -> bool:
        """Return whether an IP is a cluster IP."""
        return address in self.elements.get(chains.CLUSTER_IPS, ())

    def _verdicts(self, name: str) -> Mapping[str, str]:
        return self.elements.get(name, {})

    def _rules(self, chain: str) -> Sequence[str]:
        return self.chains.get(chain, ())

    def _endpoints(self, name: str, keys: Sequence[str]) -> list[str]:
        """Look up keys in an endpoint map. Each result is ``IP . PORT``, or "" if it's missing."""
        elements = self.elements.get(name, {})
        return [elements.get(key, "") for key in keys]

    def destinations(self, maps: Iterable[str]) -> Iterator[_Element]:
        """Yield the elements of the given verdict maps."""
        for name in maps:
            for key, verdict in self._verdicts(name).items():
                if match := _DESTINATION.fullmatch(key):
                    address, protocol, port, service = match.groups("")
                    chain = verdict.partition("goto ")[2]
                    yield _Element(service, protocol, address, int(port), chain, name, key)

    def _text(self, chain: str) -> str:
        return "\n".join(self._rules(chain))

    def targets(self, chain: str) -> list[str]:
        """Return the chains that a chain goes to, once each."""
        return list(dict.fromkeys(_GOTO.findall(self._text(chain))))

    def slots(self, destination: _Element) -> list[_Slot]:
        """Return the slots that a destination's entry chain can select."""
        prefix = f"{destination.address} . " if destination.address else ""
        slots: dict[str, _Slot] = {}
        for count, offset, name in _LOOKUP.findall(self._text(destination.chain)):
            first = int(offset or 0)
            keys = [f"{prefix}{destination.port} . {first + slot}" for slot in range(int(count))]
            for key, endpoint in zip(keys, self._endpoints(name, keys), strict=True):
                ip, _, port = endpoint.partition(" . ")
                if port and key not in slots:  # the chain's last rule repeats its first slot
                    local = first == chains.FIRST_LOCAL_SLOT
                    slots[key] = _Slot(f"{bracketed(ip)}:{port}", local, int(count), name, key)
        return list(slots.values())

    def cascade(self, chain: str) -> list[EndpointRule]:
        """Return the rules of a dedicated chain that lead to a DNAT."""
        cascade = []
        for affinity, one_in, packets, target, address in _ENDPOINT_RULE.findall(self._text(chain)):
            dnats = (rule.split()[-1] for rule in self._rules(target) if "dnat " in rule)
            if endpoint := address or next(dnats, ""):
                probability = None if affinity else Fraction(1, int(one_in or 1))
                cascade.append(EndpointRule(endpoint, probability, int(packets)))
        return cascade

    def element_lines(self, elements: Iterable[_Element | _Slot]) -> list[str]:
        """Format elements in nft's syntax, grouped by map."""
        by_map = defaultdict(list)
        for each in elements:
            by_map[each.map].append(f"{each.key} : {self.elements[each.map][each.key]}")
        return [line for name, body in by_map.items() for line in _block(f"map {name}", body)]


class _Excerpt(Table):
    """A table whose parts are read from the kernel as they are needed. Its rules are abridged.

    Attributes:
        has_gaps: Whether something that the table refers to was missing, as it can be after a sync.
    """

    def __init__(self, family: Family) -> None:
        super().__init__("")
        self.has_gaps = False
        self._table = family, chains.TABLE
        self._cluster_ips = functools.cache(
            lambda: nftables_excerpt.ip_set(*self._table, chains.CLUSTER_IPS)
        )

    def is_cluster_ip(self, address: str) -> bool:
        return address in self._cluster_ips()

    def _verdicts(self, name: str) -> Mapping[str, str]:
        if name not in self.elements:
            self.elements[name] = nftables_excerpt.verdict_map(*self._table, name)
        return self.elements[name]

    def _rules(self, chain: str) -> Sequence[str]:
        if chain and chain not in self.chains:
            self.chains[chain] = nftables_excerpt.abridged_rules(*self._table, chain)
            self.has_gaps |= not self.chains[chain]
        return super()._rules(chain)

    def _endpoints(self, name: str, keys: Sequence[str]) -> list[str]:
        elements, counters = self.elements.setdefault(name, {}), self.packets.setdefault(name, {})
        if unread := {encode_key(name, key): key for key in keys if key not in elements}:
            for key, endpoint, packets in nftables_excerpt.endpoints(*self._table, name, unread):
                elements[key], counters[key] = endpoint, packets
        endpoints = super()._endpoints(name, keys)
        self.has_gaps |= not all(endpoints)
        return endpoints


def _block(head: str, body: Iterable[str]) -> list[str]:
    return [f"{head} {{", *(f"    {line}" for line in body), "}"]


def _is_local(dedicated_chain: str) -> bool:
    return dedicated_chain.startswith("here-")


def read_counters(table: Table, is_wanted: Callable[[str], bool] | None = None) -> TableCounters:
    """Extract the Service ports' connection counts, each summed over its destinations."""
    services = {}
    algorithms: dict[str, Algorithm] = {}
    dedicated: dict[_Row, str] = {}
    slots: Counter[tuple[_Row, str]] = Counter()
    for element in table.destinations(_SERVED):
        service, protocol = element.service, element.protocol
        services[protocol, element.address, element.port] = service
        if is_wanted and not is_wanted(service):
            continue
        algorithms[service] = chains.algorithm_of(element.chain)
        for chain in table.targets(element.chain):
            dedicated[_Row(service, protocol, _is_local(chain))] = chain
        for slot in table.slots(element):
            row = _Row(service, protocol, slot.local)
            slots[row, slot.endpoint] += table.packets[slot.map][slot.key]

    rules = defaultdict(list, {row: table.cascade(chain) for row, chain in dedicated.items()})
    for (row, endpoint), packets in slots.items():
        rules[row].append(EndpointRule(endpoint, Fraction(1), packets))

    counters = {
        " ".join(map(str, row)): ChainCounters(
            *row,
            *counts(sorted(found, key=lambda rule: rule.endpoint)),
            untested=None if row in dedicated else (),  # slots are added one by one
            algorithm=algorithms[row.service],
        )
        for row, found in rules.items()
        if found
    }
    return TableCounters(counters, services)


def _read_destinations(
    table: Table, select: Callable[[ProgrammedDestination], bool] | None
) -> list[ProgrammedDestination]:
    cascade = functools.cache(table.cascade)
    shares_of = functools.cache(lambda chain: shares(cascade(chain)))
    found = {}
    for element in table.destinations(_SERVED + _UNAVAILABLE):
        key = element.protocol, element.address, element.port
        is_external = not table.is_cluster_ip(element.address)
        destination = ProgrammedDestination(element.service, *key, is_external)
        if key in found or (select and not select(destination)):
            continue
        by_policy: dict[bool, dict[str, str]] = {False: {}, True: {}}
        for slot in table.slots(element):
            by_policy[slot.local][slot.endpoint] = f"1/{slot.one_in}"
        for chain in table.targets(element.chain):
            by_policy[_is_local(chain)] = shares_of(chain)
        found[key] = replace(
            destination,
            algorithm=chains.algorithm_of(element.chain),
            is_blocked=element.map in _UNAVAILABLE,
            endpoints=by_policy[False],
            local_endpoints=by_policy[True],
            has_affinity=any(map(has_affinity, map(cascade, table.targets(element.chain)))),
        )
    return list(found.values())


class NftablesReader:
    """The ``RuleReader`` for nftables mode. It only has nft list the table to read all Services."""

    where = "nftables"

    def __init__(self, runner: Runner) -> None:
        self._runner = runner
        self._excerpts: dict[Family, _Excerpt] = {}
        self._list_chains = functools.cache(self._list)

    def _list(self, family: Family, *, chain: str = "", terse: bool = False) -> Table:
        """List the table, or only one of its chains. ``terse`` leaves out the elements."""
        if not _is_active(family):
            return Table("")
        table = family.nft_name, chains.TABLE
        what = ("chain", *table, chain) if chain else ("table", *table)
        options = ["--terse"] if terse else []
        return Table(NftRunner(self._runner).output(*options, "list", *what))

    def _from_excerpt[T](self, family: Family, read: Callable[[Table], T]) -> T:
        """Call ``read``, and start over if a sync may have changed the table in the meantime."""
        if not _is_active(family):
            return read(Table(""))
        for _ in range(_ATTEMPTS):
            table = self._excerpts.setdefault(family, _Excerpt(family))
            result = read(table)
            if not table.has_gaps:
                break
            del self._excerpts[family]
        return result

    def destinations(
        self, family: Family, select: Callable[[ProgrammedDestination], bool] | None = None
    ) -> list[ProgrammedDestination]:
        """Return the destinations in the verdict maps."""
        if select is None:
            return _read_destinations(self._list(family), None)
        return self._from_excerpt(family, lambda table: _read_destinations(table, select))

    def serves_node_ports_on(self, ip: str) -> bool:
        """Return whether packets for a loopback IP are looked up in the map of node ports."""
        family = Family.of(ip)
        listed = self._list_chains(family, chain="translate", terse=True)
        rules = "\n".join(listed.chains.get("translate", ()))
        if f"@{chains.NODE_PORT_IPS}" not in rules:
            return bool(rules) and "daddr != " not in rules
        name = family.nft_name, chains.TABLE, chains.NODE_PORT_IPS
        table = Table(NftRunner(self._runner).output("list", "set", *name))
        return ip in table.elements.get(chains.NODE_PORT_IPS, ())

    def restricted_ips(self, family: Family) -> set[str]:
        """Return the IPs in the map of restricted destinations."""
        found = self._from_excerpt(family, lambda table: [*table.destinations([chains.RESTRICTED])])
        return {each.address for each in found}

    def listing(self, family: Family, service: str) -> list[str]:
        """Return the port's elements, and the chains that they lead to."""
        return self._from_excerpt(family, lambda table: self._listing(family, table, service))

    def _listing(self, family: Family, table: Table, service: str) -> list[str]:
        restricted, served, unavailable = (
            [each for each in table.destinations(maps) if each.service == service[:MAX_COMMENT]]
            for maps in ([chains.RESTRICTED], _SERVED, _UNAVAILABLE)
        )
        slots = [slot for element in served for slot in table.slots(element)]
        filters = unique(element.chain for element in restricted)
        entries = unique(element.chain for element in served)
        dedicated = [chain for entry in entries for chain in table.targets(entry)]
        endpoint_chains = [chain for name in dedicated for chain in table.targets(name)]
        selecting = unique([*entries, *dedicated, *endpoint_chains])

        # An excerpt's rules are abridged, so their text has to come from nft.
        printed = self._print_chains(family, filters + selecting)
        return [
            *table.element_lines(restricted),
            *(line for name in filters for line in printed.get(name, ())),
            *table.element_lines(served),
            *(line for name in selecting for line in printed.get(name, ())),
            *table.element_lines(slots),
            *table.element_lines(unavailable),
        ]

    def _print_chains(self, family: Family, names: Sequence[str]) -> dict[str, list[str]]:
        """Format the chains that exist."""
        listed: dict[str, Sequence[str]] = {}
        if _is_cheaper_one_by_one(family, len(names)):
            for name in names:
                with contextlib.suppress(ReadError):  # a sync may have deleted it
                    listed |= self._list_chains(family, chain=name, terse=True).chains
        if len(listed) < len(names):
            listed |= self._list_chains(family, terse=True).chains
        return {name: _block(f"chain {name}", listed[name]) for name in names if name in listed}

    def counters(
        self, family: Family, is_wanted: Callable[[str], bool] | None = None
    ) -> TableCounters:
        """Read each endpoint's connection count."""
        if is_wanted is None:
            return read_counters(self._list(family))
        self._excerpts.pop(family, None)
        return self._from_excerpt(family, lambda table: read_counters(table, is_wanted))


def _is_cheaper_one_by_one(family: Family, count: int) -> bool:
    """Return whether to list ``count`` chains singly, although each run of nft loads every set."""
    if count <= 1:
        return True
    sets = nftables_netlink.set_names(family, chains.TABLE)
    return count * len(sets) < len(nftables_netlink.chain_names(family, chains.TABLE))


def _is_active(family: Family) -> bool:
    return nftables_netlink.active_table_handle(family, chains.TABLE) is not None


def find_nftables_rules(runner: Runner) -> NftablesReader | None:
    """Return a reader if onenth has a table that isn't dormant, or else None."""
    return NftablesReader(runner) if any(map(_is_active, Family)) else None
