"""Count connections per endpoint in nftables mode, for ``onenth top``.

In onenth's table, the endpoints of each destination (such as a cluster IP and port) occupy numbered
*slots* in an *endpoint map*. For example, one element might map slot 2 of 10.96.0.1:80 to the
endpoint 10.244.1.5:8080. Each element has a counter, and an endpoint's total is the sum over all of
its Service port's destinations.

Some Service ports, such as those balanced by source hash, instead select an endpoint in a chain of
their own, a *dedicated chain*. Their counts come from the counters on that chain's rules.

kube-proxy's table has no counters, so we count conntrack entries. By default, the kernel keeps an
entry for at least 10 s after the last packet (``nf_conntrack_tcp_timeout_close``), so polling more
often than that sees every connection.
"""

from __future__ import annotations

import itertools
import re
from collections import Counter, defaultdict
from typing import TYPE_CHECKING, NamedTuple

from agent.diagnostics.checks.connection_stats import ChainCounters, TableCounters
from agent.diagnostics.nftables.keys import ServiceKey, parse_endpoint_key, parse_service_key
from agent.modes.nftables.rules import chains
from agent.modes.nftables.rules.proxy_tables import KUBE_PROXY_MAPS, service_of_chain
from agent.state.addresses import bracketed
from agent.state.model import Algorithm

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from agent.nft.listing import Listing
    from agent.state.model import SocketAddress

#: Connection counts, keyed by ``(endpoint ip:port, whether the connection was load-balanced)``. A
#: connection that follows session affinity isn't load-balanced.
_Counts = Counter[tuple[str, bool]]
#: Matches the name of a dedicated chain, such as ``everywhere-shop/web/tcp/http``.
#: ``everywhere-`` chains select from all endpoints, and ``here-`` chains from those on this node.
_DEDICATED_CHAIN = re.compile(r"(everywhere|here)-(.+)/(tcp|udp|sctp)/(.*)")
#: A rule in a dedicated chain. Captures the affinity set (if any), the packet count, and either the
#: endpoint's chain or the DNAT target.
_COUNTED_RULE = re.compile(r"(@\S+ )?counter packets (\d+) bytes \d+ (?:goto (\S+)|.* to (\S+))")
_JUMP = re.compile(r"goto ([^\s,]+)")
_MAPPED_ENDPOINT = re.compile(r" : (\S+) \. (\d+)")


class _Row(NamedTuple):
    """Identifies one row of the reported counts, normally a whole Service port.

    Connections that are subject to a ``Local`` traffic policy get a separate row, with ``local``
    set.
    """

    service: str
    protocol: str
    local: bool


class _Candidate(NamedTuple):
    """A row under which a connection found in conntrack could be counted.

    ``is_balanced`` says whether the connection would count as load-balanced in that row.
    """

    row: _Row
    is_balanced: bool


class MovedSlots:
    """Keeps an endpoint's total from decreasing when its slots are reassigned.

    With round robin, a sync can move endpoints between slots, which resets the slots' counters.
    """

    def __init__(self) -> None:
        self._slots: dict[tuple[_Row, str], dict[str, int]] = {}
        self._lost: dict[tuple[_Row, str], int] = {}

    def update(self, slots: dict[tuple[_Row, str], dict[str, int]]) -> dict[tuple[_Row, str], int]:
        """Record the current counters, and return the count that each endpoint lost to resets.

        ``slots`` maps ``(row, ip:port)`` to the current count of each of that endpoint's slots. The
        result has the same keys, and covers all counter resets seen since the first call.
        """
        lost = {}
        for endpoint, counts in slots.items():
            before = self._slots.get(endpoint, {})
            gone = (count for slot, count in before.items() if counts.get(slot, 0) < count)
            lost[endpoint] = self._lost.get(endpoint, 0) + sum(gone)
        self._slots = slots
        self._lost = lost
        return lost


def read_table(listing: Listing, moved: MovedSlots | None = None) -> TableCounters:
    """Extract the per-endpoint connection counts from a listing of onenth's table.

    When polling, pass the same ``moved`` each time so that totals survive slot reassignments.
    """
    services: dict[SocketAddress, str] = {}
    algorithms: dict[str, Algorithm] = {}
    for key, comment, target in _destinations(listing, chains.SERVICES, chains.NODE_PORTS):
        services[key] = comment
        if (algorithm := chains.algorithm_of(target)) is not Algorithm.RANDOM:
            algorithms[comment] = algorithm

    elements = _read_elements(listing, services, algorithms, moved or MovedSlots())
    counters = _as_counters(elements, algorithms, start_together=False)
    counters |= _as_counters(_read_dedicated_chains(listing), algorithms, start_together=True)
    return TableCounters(counters, services)


def _read_dedicated_chains(listing: Listing) -> dict[_Row, _Counts]:
    """Read the rule counters in chains that are dedicated to a single Service port."""
    rows: dict[_Row, _Counts] = defaultdict(Counter)
    for name, rules in listing.chains.items():
        match = _DEDICATED_CHAIN.fullmatch(name)
        if match is None:
            continue
        policy, service, protocol, port_name = match.groups()
        row = _Row(f"{service}:{port_name}".removesuffix(":"), protocol, local=policy == "here")
        for affinity_set, packets, chain, address in _COUNTED_RULE.findall("\n".join(rules)):
            is_balanced = not affinity_set
            rows[row][address or _endpoint_of(listing, chain), is_balanced] += int(packets)
    return rows


def _read_elements(
    listing: Listing,
    services: dict[SocketAddress, str],
    algorithms: Mapping[str, Algorithm],
    moved: MovedSlots,
) -> dict[_Row, _Counts]:
    """Sum the element counters in the endpoint maps by Service port and endpoint."""
    slots: dict[tuple[_Row, str], dict[str, int]] = defaultdict(dict)
    rows: dict[_Row, _Counts] = defaultdict(Counter)
    for name, protocol in chains.endpoint_maps(listing.elements).items():
        for text, endpoint in listing.elements[name].items():
            key = parse_endpoint_key(text)
            if key is None:
                continue
            service = services.get((protocol, key.address, key.port), "")
            row = _Row(service, protocol, local=key.number >= chains.FIRST_LOCAL_SLOT)
            ip, _, target_port = endpoint.partition(" . ")
            address = f"{bracketed(ip)}:{target_port}"
            rows[row][address, True] += listing.packets[name][text]
            if service in algorithms:
                slots[row, address][text] = listing.packets[name][text]

    for (row, address), lost in moved.update(slots).items():
        rows[row][address, True] += lost
    return rows


class TrackedConnections:
    """Counts connections through kube-proxy's table by comparing successive conntrack dumps."""

    def __init__(self) -> None:
        self._known: set[bytes] = set()
        self._rows: dict[_Row, _Counts] = {}

    def read(
        self, listing: Listing, entries: Iterable[tuple[bytes, SocketAddress, str]]
    ) -> TableCounters:
        """Count the conntrack entries that are new since the last call, and return the totals.

        A Service port's totals restart from zero when its endpoints change.

        Args:
            listing: kube-proxy's table.
            entries: ``(unique key, original destination, endpoint ip:port)`` for each DNAT entry.
        """
        services: dict[SocketAddress, str] = {}
        candidates: dict[SocketAddress, list[_Candidate]] = defaultdict(list)
        before = self._rows
        self._rows = {}

        for key, _, target in _destinations(listing, *KUBE_PROXY_MAPS):
            services[key] = service_of_chain(target)
            for position, chain in enumerate(_balancing_chains(listing, target)):
                row = _Row(services[key], key.protocol, local=chain.startswith("local-"))
                text = "\n".join(listing.chains.get(chain, ()))
                zero = _zero_counts(listing, text)
                has_same_endpoints = row in before and before[row].keys() == zero.keys()
                self._rows[row] = before[row] if has_same_endpoints else zero
                # Conntrack doesn't show how an endpoint was chosen, so don't count a connection as
                # load-balanced if its chain uses session affinity. A destination has a second chain
                # only under a Local traffic policy. That chain just serves clients that are exempt
                # from the policy, and their connections don't count as load-balanced either.
                is_balanced = position == 0 and "@affinity-" not in text
                candidates[key].append(_Candidate(row, is_balanced))

        self._count_new(entries, candidates)
        return TableCounters(_as_counters(self._rows, {}, start_together=True), services)

    def _count_new(
        self,
        entries: Iterable[tuple[bytes, SocketAddress, str]],
        candidates: Mapping[SocketAddress, list[_Candidate]],
    ) -> None:
        """Add each new conntrack entry to the first candidate row that contains its endpoint."""
        known = self._known
        self._known = set()
        for identity, destination, endpoint in entries:
            self._known.add(identity)
            if identity in known:
                continue
            protocol, _, port = destination
            rows = candidates.get(destination) or candidates.get((protocol, "", port), [])
            for row, is_balanced in rows:
                if (endpoint, is_balanced) in self._rows[row]:
                    self._rows[row][endpoint, is_balanced] += 1
                    break


def _zero_counts(listing: Listing, rules: str) -> _Counts:
    """Return a zero count for each endpoint that a kube-proxy chain's ``rules`` can select."""
    endpoints = [f"{bracketed(ip)}:{port}" for ip, port in _MAPPED_ENDPOINT.findall(rules)]
    endpoints += (_endpoint_of(listing, name) for name in _JUMP.findall(rules))
    return Counter(dict.fromkeys(itertools.product(endpoints, (True, False)), 0))


def _destinations(listing: Listing, *maps: str) -> Iterator[tuple[ServiceKey, str, str]]:
    """Yield ``(destination, comment, target chain)`` for each element of the given verdict maps."""
    for name in maps:
        for text, verdict in listing.elements.get(name, {}).items():
            if parsed := parse_service_key(text):
                key, comment = parsed
                yield key, comment, verdict.split()[-1]


def _balancing_chains(listing: Listing, chain: str) -> list[str]:
    """Return the kube-proxy chains that select an endpoint for packets sent to ``chain``.

    An ``external-`` chain delegates to a ``local-`` chain, a ``service-`` chain or both, which are
    returned in that order. Any other chain selects the endpoint itself.
    """
    if not chain.startswith("external-"):
        return [chain]
    return sorted(set(_JUMP.findall("\n".join(listing.chains.get(chain, ())))))


def _endpoint_of(listing: Listing, chain: str) -> str:
    """Return the ``ip:port`` that a chain DNATs to, falling back to the chain's name."""
    rules = listing.chains.get(chain, ())
    return next((rule.split()[-1] for rule in rules if "dnat " in rule), chain)


def _as_counters(
    rows: dict[_Row, _Counts], algorithms: Mapping[str, Algorithm], *, start_together: bool
) -> dict[str, ChainCounters]:
    """Convert each row that has endpoints to a ``ChainCounters``, under a unique string key.

    ``start_together`` says whether all of a row's counters started from zero at the same time. That
    isn't true of map elements, which are added individually.
    """
    counters = {}
    for row, counts in rows.items():
        endpoints = tuple(sorted({endpoint for endpoint, _ in counts}))
        if not endpoints:
            continue
        selected = [counts[endpoint, True] for endpoint in endpoints]
        remembered = [counts[endpoint, False] for endpoint in endpoints]
        counters[" ".join(map(str, row))] = ChainCounters(
            service=row.service,
            protocol=row.protocol,
            local=row.local,
            endpoints=endpoints,
            counters=(*selected, *remembered),
            untested=None if start_together else (),
            algorithm=algorithms.get(row.service, Algorithm.RANDOM),
        )
    return counters
