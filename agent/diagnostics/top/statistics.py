"""Compute per-endpoint connection statistics from periodic readings of the rules' packet counters.

Only a connection's first packet traverses the nat table, so the counter on a rule that selects an
endpoint equals the number of connections sent there. We call these connections *load-balanced*, and
run a chi-square test on them to check that they are evenly distributed. Connections pinned by
session affinity are counted separately, as they say nothing about the load-balancing algorithm.

A chain is always rewritten as a whole, which resets all of its counters together. A counter that
has decreased is therefore treated as a reset, never as a negative rate.

In nftables mode, most counters belong to map elements instead of rules. Adding an endpoint's
element doesn't reset the other counters, so older endpoints would appear to be favored. To avoid
that bias, the chi-square test starts over whenever the set of endpoints changes.
"""

import math
from collections import Counter
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from agent.addresses import bracketed, split_endpoint
from agent.proxy.state.model import Algorithm

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

    from agent.addresses import SocketAddress
    from agent.diagnostics.readers.counters import ChainCounters, TableCounters

#: The chi-square test is only valid with at least this many connections per endpoint on average.
_MIN_CONNECTIONS_PER_ENDPOINT = 5
#: The accepted probability of wrongly flagging any Service's distribution as uneven.
_FALSE_ALARM_PROBABILITY = 0.01

#: Connection counts, keyed by ``(Service port, protocol, endpoint IP, endpoint port)``.
_Connections = Counter[tuple[str, str, str, int]]


class Unanswered(NamedTuple):
    """The connections to one destination and endpoint that have had no reply.

    ``is_unresponsive`` says whether any of them is evidence that the endpoint is failing right now.
    """

    destination: SocketAddress
    endpoint: SocketAddress
    connections: int
    is_unresponsive: bool


class EndpointRow(msgspec.Struct, frozen=True):
    """One endpoint's line in ``onenth top``. The counts have the same meaning as in ``Row``.

    Attributes:
        proportion: The endpoint's share, from 0 to 1, of the connections that the chi-square test
            covers. None if there are no such connections yet, or if the endpoint is ejected.
        unresponsive: Whether the endpoint failed to reply to a recent connection attempt. Not set
            if it appears to ignore only certain clients, as it would under a NetworkPolicy.
        refusing: Whether the endpoint recently refused a TCP connection.
        ejected: Whether the endpoint is ejected, in which case it has no rule and no counter.
    """

    endpoint: str
    per_second: float
    total: int
    proportion: float | None
    established: int | None
    unanswered: int | None = None
    unresponsive: bool = False
    refusing: bool = False
    ejected: bool = False


class Row(msgspec.Struct, frozen=True):
    """One Service port in ``onenth top``. A ``Local`` traffic policy gets a separate row.

    Attributes:
        per_second: The rate of new connections, including those pinned by session affinity.
        total: The number of connections, also including those.
        expected: Each endpoint's expected share, formatted like ``1/3``.
        p: The p-value of the chi-square test for an even distribution. None if there are too few
            connections or endpoints, or with source-hash, whose distribution depends on client IPs.
        fair: Whether the distribution is at least as even as random selection would plausibly make
            it. None if ``p`` is None.
        established: The number of currently established connections, or None if unknown.
        unanswered: The number of connections awaiting their first reply, or None if unknown.
    """

    family: str
    service: str
    protocol: str
    local: bool
    per_second: float
    total: int
    expected: str
    p: float | None
    fair: bool | None
    established: int | None
    endpoints: tuple[EndpointRow, ...]
    unanswered: int | None = None
    algorithm: Algorithm = Algorithm.RANDOM


class ConnectionStats:
    """Accumulates one IP family's readings and turns them into rows for display.

    For each reading, call ``update``, then any ``count_*`` and ``set_*`` methods, and then
    ``rows``.

    Args:
        family: ``IPv4`` or ``IPv6``.
        since_written: If True, totals include every connection since the rules were written. If
            False, they start from zero at the first reading.
    """

    def __init__(self, family: str, *, since_written: bool) -> None:
        self._family = family
        self._since_written = since_written
        self._chains: dict[str, ChainCounters] | None = None
        self._services: dict[SocketAddress, str] = {}
        self._established: _Connections | None = None
        self._unanswered: _Connections | None = None
        # The unanswered connections that suggest their endpoint is unresponsive right now.
        self._recent_unanswered: _Connections = Counter()
        self._ejected: dict[str, Sequence[str]] = {}
        self._refusing: set[tuple[str, str]] = set()  # (Service port, endpoint IP)

    def update(self, counters: TableCounters) -> None:
        """Record a reading. The first one only sets the baseline, so its rates are all zero."""
        chains, self._services = counters
        before = self._chains
        if before is None:
            before = {
                name: msgspec.structs.replace(
                    chain,
                    total=chain.counters if self._since_written else (0,) * len(chain.counters),
                )
                for name, chain in chains.items()
            }
        self._chains = {name: chain.after(before.get(name)) for name, chain in chains.items()}

    def destinations(self, is_wanted: Callable[[str], bool]) -> list[SocketAddress]:
        """Return the destinations of the wanted Service ports, as of the last reading."""
        return [address for address, service in self._services.items() if is_wanted(service)]

    def count_established(self, connections: Iterable[tuple[SocketAddress, SocketAddress]]) -> None:
        """Replace the established counts, given each connection's pre- and post-DNAT address."""
        self._established = None  # stays unknown if iterating over the connections raises
        counts: _Connections = Counter()
        for (destination, endpoint), number in Counter(connections).items():
            counts[self._service_at(destination), *endpoint] += number
        self._established = counts

    def count_unanswered(self, groups: Iterable[Unanswered]) -> None:
        """Replace the counts of connections that have had no reply."""
        self._unanswered = None  # stays unknown if iterating over the connections raises
        counts: _Connections = Counter()
        self._recent_unanswered = Counter()
        for destination, endpoint, connections, is_unresponsive in groups:
            key = self._service_at(destination), *endpoint
            counts[key] += connections
            self._recent_unanswered[key] += connections if is_unresponsive else 0
        self._unanswered = counts

    def set_ejected(self, by_cluster_ip: Mapping[str, Sequence[str]]) -> None:
        """Replace the ejected endpoints, given as a mapping from cluster IP to endpoint IPs."""
        self._ejected = {
            service: by_cluster_ip[ip]
            for (_, ip, _), service in self._services.items()
            if ip in by_cluster_ip
        }

    def set_refusals(self, endpoints: Iterable[tuple[str, int, str]]) -> None:
        """Replace the ``(Service IP, port, endpoint IP)`` of each endpoint that is refusing."""
        self._refusing = {
            (self._service_at(("tcp", ip, port)), endpoint) for ip, port, endpoint in endpoints
        }

    def _service_at(self, destination: SocketAddress) -> str:
        """Return the Service port that owns an address or node port, or an empty string."""
        protocol, _, port = destination
        return self._services.get(destination) or self._services.get((protocol, "", port), "")

    def rows(self, seconds: float) -> list[Row]:
        """Return a row for each Service port and traffic policy, in no particular order.

        ``seconds`` is the time between the last two readings. If it is 0, all rates are 0.
        """
        chains = (self._chains or {}).values()
        p_values = [_p_value_if_testable(chain) for chain in chains]
        tests = sum(p is not None for p in p_values)

        # A Service port can have two rows: one for all endpoints, and one for a Local traffic
        # policy. Ejected endpoints are on other nodes, so list them in the Local row only if it is
        # the sole row.
        with_cluster_row = {chain.service for chain in chains if not chain.local}
        rows = []
        for chain, p in zip(chains, p_values, strict=True):
            # Bonferroni correction: testing more chains must not make a false alarm more likely.
            fair = None if p is None else p * tests >= _FALSE_ALARM_PROBABILITY
            endpoints = list(self._endpoint_rows(chain, seconds))
            if not (chain.local and chain.service in with_cluster_row):
                endpoints += self._ejected_rows(chain)
            rows.append(self._row(chain, self._mark_unresponsive(chain, endpoints), p=p, fair=fair))
        return rows

    def _mark_unresponsive(
        self, chain: ChainCounters, endpoints: Sequence[EndpointRow]
    ) -> tuple[EndpointRow, ...]:
        """Set ``unresponsive`` on the endpoints that have recent unanswered connections.

        Some UDP protocols never reply. A UDP endpoint is therefore only marked if it leaves most of
        its flows unanswered while another endpoint replies to most of its own.
        """
        candidates = [bool(endpoint.unanswered) for endpoint in endpoints]
        if chain.protocol == "udp" and any(candidates):
            excess = [(row.unanswered or 0) - (row.established or 0) for row in endpoints]
            has_answers = min(excess) < 0
            candidates = [has_answers and number > 0 for number in excess]
        return tuple(
            msgspec.structs.replace(endpoint, unresponsive=True)
            if is_candidate
            and not endpoint.ejected
            and _count(self._recent_unanswered, chain, [endpoint.endpoint])
            else endpoint
            for endpoint, is_candidate in zip(endpoints, candidates, strict=True)
        )

    def _row(
        self,
        chain: ChainCounters,
        endpoints: tuple[EndpointRow, ...],
        *,
        p: float | None,
        fair: bool | None,
    ) -> Row:
        unanswered = None
        if self._unanswered is not None:
            unanswered = sum(endpoint.unanswered or 0 for endpoint in endpoints)
        established = None
        if self._established is not None:
            established = sum(endpoint.established or 0 for endpoint in endpoints)

        return Row(
            family=self._family,
            service=chain.service,
            protocol=chain.protocol,
            local=chain.local,
            per_second=sum(endpoint.per_second for endpoint in endpoints),
            total=sum(chain.total),
            expected=f"1/{len(chain.endpoints)}",
            p=p,
            fair=fair,
            established=established,
            endpoints=endpoints,
            unanswered=unanswered,
            algorithm=chain.algorithm,
        )

    def _endpoint_rows(self, chain: ChainCounters, seconds: float) -> Iterator[EndpointRow]:
        tested = chain.tested
        all_tested = sum(tested)
        for position, endpoint in enumerate(chain.endpoints):
            both_kinds = slice(position, None, len(chain.endpoints))  # with and without affinity
            yield EndpointRow(
                endpoint=endpoint,
                per_second=sum(chain.new[both_kinds]) / seconds if seconds else 0.0,
                total=sum(chain.total[both_kinds]),
                proportion=tested[position] / all_tested if all_tested else None,
                established=_count(self._established, chain, [endpoint]),
                unanswered=_count(self._unanswered, chain, [endpoint]),
                refusing=(chain.service, split_endpoint(endpoint)[0]) in self._refusing,
            )

    def _ejected_rows(self, chain: ChainCounters) -> Iterator[EndpointRow]:
        """Yield a row for each ejected endpoint of the chain's Service port.

        Only the IP of an ejected endpoint is known. If the remaining endpoints all use the same
        port, we assume that it does too. Otherwise, the row shows just the IP.
        """
        if chain.service not in self._ejected:
            return
        selected = dict(map(split_endpoint, chain.endpoints))
        ports = set(selected.values())
        for ip in self._ejected[chain.service]:
            if ip not in selected:
                names = [f"{bracketed(ip)}:{port}" for port in ports]
                yield EndpointRow(
                    endpoint=names[0] if len(names) == 1 else ip,
                    per_second=0.0,
                    total=0,
                    proportion=None,
                    established=_count(self._established, chain, names),
                    unanswered=_count(self._unanswered, chain, names),
                    ejected=True,
                )


def _count(
    counts: _Connections | None, chain: ChainCounters, endpoints: Iterable[str]
) -> int | None:
    if counts is None:
        return None
    return sum(counts[chain.service, chain.protocol, *split_endpoint(name)] for name in endpoints)


def _p_value_if_testable(chain: ChainCounters) -> float | None:
    if chain.algorithm is Algorithm.SOURCE_HASH:
        return None
    counts = chain.tested
    if len(counts) < 2 or sum(counts) < _MIN_CONNECTIONS_PER_ENDPOINT * len(counts):
        return None
    return p_value(counts)


def p_value(counts: Sequence[int]) -> float:
    """Return the probability that uniform random selection gives counts at least this uneven.

    This is Pearson's chi-square test. With k degrees of freedom, the tail probability has a closed
    form: a sum of ``k // 2`` terms, plus an ``erfc`` term if k is odd (NIST DLMF 8.4.8 to 8.4.10).
    """
    total = sum(counts)
    if len(set(counts)) < 2:
        return 1.0

    expected = total / len(counts)
    half_statistic = sum((count - expected) ** 2 for count in counts) / expected / 2
    pairs, odd = divmod(len(counts) - 1, 2)
    powers = (pair + odd / 2 for pair in range(pairs))
    terms = (
        math.exp(k * math.log(half_statistic) - half_statistic - math.lgamma(k + 1)) for k in powers
    )
    return min(1.0, odd * math.erfc(math.sqrt(half_statistic)) + math.fsum(terms))
