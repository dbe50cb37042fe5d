"""Read onenth's table in nftables mode. ``rules.chains`` describes its layout.

A Service port selects an endpoint from the slots of an endpoint map or, if it has a dedicated
chain, with one rule per endpoint.
"""

import functools
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from fractions import Fraction
from typing import NamedTuple

from msgspec.structs import replace

from agent.addresses import Family, SocketAddress, bracketed
from agent.diagnostics.programmed import (
    EndpointRule,
    ProgrammedDestination,
    has_affinity,
    shares,
)
from agent.diagnostics.readers import nftables_excerpt
from agent.linux import nftables_netlink
from agent.linux.nft.chain import MAX_COMMENT
from agent.linux.nft.listing import Listing
from agent.linux.nft.runner import NftRunner
from agent.linux.subprocess_runner import Runner
from agent.nftables.kernel.program import encode_key
from agent.nftables.rules import chains
from agent.text import unique

#: How often to read an excerpt that has gaps before believing them.
_ATTEMPTS = 3
#: A verdict map key. Captures the IP (if any), the protocol, the port and the Service port's name.
_DESTINATION = re.compile(r'(?:(\S+) \. )?(tcp|udp|sctp) \. (\d+) comment "(.*)"')
#: A lookup in an endpoint map. Captures the number of slots, the first slot (if not 0) and the map.
_LOOKUP = re.compile(r"numgen \w+ mod (\d+)(?: offset (\d+))? map @(\S+)")
#: A rule in a dedicated chain. Captures the affinity set (if any), the n in its probability of 1/n
#: (if any), and either the endpoint's chain or the DNAT target.
_ENDPOINT_RULE = re.compile(
    r"(?:(@\S+) |mod (\d+) .*)?counter packets \d+ bytes \d+ (?:goto (\S+)|.* to (\S+))"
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

    def endpoint_rules(self, chain: str) -> list[EndpointRule]:
        """Return the rules of a dedicated chain that lead to a DNAT."""
        found = []
        for affinity, one_in, target, address in _ENDPOINT_RULE.findall(self._text(chain)):
            dnats = (rule.split()[-1] for rule in self._rules(target) if "dnat " in rule)
            if endpoint := address or next(dnats, ""):
                probability = None if affinity else Fraction(1, int(one_in or 1))
                found.append(EndpointRule(endpoint, probability))
        return found

    def chain_lines(self, names: Iterable[str]) -> list[str]:
        """Format chains in nft's syntax."""
        return [line for name in names for line in _block(f"chain {name}", self._rules(name))]

    def element_lines(self, elements: Iterable[_Element | _Slot]) -> list[str]:
        """Format elements in nft's syntax, grouped by map."""
        by_map = defaultdict(list)
        for each in elements:
            by_map[each.map].append(f"{each.key} : {self.elements[each.map][each.key]}")
        return [line for name, body in by_map.items() for line in _block(f"map {name}", body)]


class _Excerpt(Table):
    """A table whose parts are read from the kernel as they are needed.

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
            self.chains[chain] = nftables_excerpt.rules(*self._table, chain)
            self.has_gaps |= not self.chains[chain]
        return super()._rules(chain)

    def _endpoints(self, name: str, keys: Sequence[str]) -> list[str]:
        elements = self.elements.setdefault(name, {})
        if unread := {encode_key(name, key): key for key in keys if key not in elements}:
            elements.update(nftables_excerpt.endpoints(*self._table, name, unread))
        endpoints = super()._endpoints(name, keys)
        self.has_gaps |= not all(endpoints)
        return endpoints


def _block(head: str, body: Iterable[str]) -> list[str]:
    return [f"{head} {{", *(f"    {line}" for line in body), "}"]


def _is_local(dedicated_chain: str) -> bool:
    return dedicated_chain.startswith("here-")


def read_destinations(
    table: Table, select: Callable[[ProgrammedDestination], bool] | None
) -> list[ProgrammedDestination]:
    """Return the destinations in a table that ``select`` accepts, or all if it is None."""
    endpoint_rules = functools.cache(table.endpoint_rules)
    shares_of = functools.cache(lambda chain: shares(endpoint_rules(chain)))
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
            has_affinity=any(map(has_affinity, map(endpoint_rules, table.targets(element.chain)))),
        )
    return list(found.values())


class NftablesReader:
    """The ``RuleReader`` for nftables mode. It only has nft list the table to read all Services."""

    where = "nftables"

    def __init__(self, runner: Runner) -> None:
        self._runner = runner
        self._excerpts: dict[Family, _Excerpt] = {}

    def _list(self, family: Family) -> Table:
        if not _is_active(family):
            return Table("")
        return Table(NftRunner(self._runner).output("list", "table", family.nft_name, chains.TABLE))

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
            return read_destinations(self._list(family), None)
        return self._from_excerpt(family, lambda table: read_destinations(table, select))

    def serves_node_ports_on(self, ip: str) -> bool:
        """Return whether packets for a loopback IP are looked up in the map of node ports."""
        family = Family.of(ip)
        rules = "\n".join(nftables_excerpt.rules(family, chains.TABLE, "translate"))
        if f"@{chains.NODE_PORT_IPS}" not in rules:
            return bool(rules) and "daddr != " not in rules
        return ip in nftables_excerpt.ip_set(family, chains.TABLE, chains.NODE_PORT_IPS)

    def restricted_ips(self, family: Family) -> set[str]:
        """Return the IPs in the map of restricted destinations."""
        found = self._from_excerpt(family, lambda table: [*table.destinations([chains.RESTRICTED])])
        return {each.address for each in found}

    def listing(self, family: Family, service: str) -> list[str]:
        """Return the port's elements, and the chains that they lead to."""
        return self._from_excerpt(family, lambda table: self._listing(table, service))

    def _listing(self, table: Table, service: str) -> list[str]:
        restricted, served, unavailable = (
            [each for each in table.destinations(maps) if each.service == service[:MAX_COMMENT]]
            for maps in ([chains.RESTRICTED], _SERVED, _UNAVAILABLE)
        )
        slots = [slot for element in served for slot in table.slots(element)]
        filters = unique(element.chain for element in restricted)
        entries = unique(element.chain for element in served)
        dedicated = [chain for entry in entries for chain in table.targets(entry)]
        endpoint_chains = [chain for name in dedicated for chain in table.targets(name)]
        return [
            *table.element_lines(restricted),
            *table.chain_lines(filters),
            *table.element_lines(served),
            *table.chain_lines(unique([*entries, *dedicated, *endpoint_chains])),
            *table.element_lines(slots),
            *table.element_lines(unavailable),
        ]

    def services(self, family: Family) -> dict[SocketAddress, str]:
        """Map each destination that has endpoints to its Service port."""
        found = self._from_excerpt(family, lambda table: [*table.destinations(_SERVED)])
        return {(each.protocol, each.address, each.port): each.service for each in found}

    def forget(self) -> None:
        """Discard what has been read."""
        self._excerpts.clear()


def _is_active(family: Family) -> bool:
    return nftables_netlink.active_table_handle(family, chains.TABLE) is not None


def find_nftables_rules(runner: Runner) -> NftablesReader | None:
    """Return a reader if onenth has a table that isn't dormant, or else None."""
    return NftablesReader(runner) if any(map(_is_active, Family)) else None
