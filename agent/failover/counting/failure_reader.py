"""Read what the failover table has counted, and attribute it to Service ports.

``counting.nft`` does the counting. Its sets are empty while all Services work.
"""

import dataclasses
import functools
import itertools
import socket
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence

from agent.addresses import Family, bracketed, contains
from agent.failover.counting.handovers import Handovers
from agent.failover.counting.tally import DNS, TCP, Count, Elements, Silences, Tally, latest_clients
from agent.failover.table import sets
from agent.failover.table.sets import SetKey
from agent.linux.netlink import PersistentSocket
from agent.linux.nftables_sets import NftSet
from agent.linux.worker import Worker
from agent.proxy.cluster.objects import Key
from agent.proxy.state.destinations import Destinations
from agent.proxy.state.failures import Failure, InvalidFlow, Reason, first_named, latest_flows
from agent.proxy.state.model import FAILOVER_TABLE, ServicePort
from agent.proxy.sync.events import FailuresCounted
from agent.report.status.document import rfc3339
from agent.text import group_by

#: The time between readings, and so how long an endpoint must be silent to count as unanswered.
_PERIOD_SECONDS = 5.0
#: Thousands of failures reach the main loop in small batches, so that syncs can run in between.
_FAILURES_PER_EVENT = 200
_EVENT_INTERVAL_SECONDS = 0.01
#: How many comparisons of a client with a source range one address may take in a reading.
_MAX_RANGE_CHECKS = 50_000
_PROTOCOLS: dict[object, str] = {socket.IPPROTO_TCP: "tcp", socket.IPPROTO_UDP: "udp"}
_PATIENCE = {sets.TCP_SILENCES: TCP, sets.DNS_SILENCES: DNS}


class FailureReader(Worker):
    """Reads one IP family's failures, and submits an event if there is anything to report.

    ``table_handle`` returns the kernel's ID for the failover table, or None unless it is intact.

    Attributes:
        destinations: The Service ports. The main thread sets this.
        handovers: The main thread records each sync's changes here.
    """

    cpu_share = 0.01
    min_delay_seconds = _PERIOD_SECONDS
    #: One tenant can make a reading take seconds. A minute's pause would end everyone's outages.
    max_cooldown_seconds = 20.0

    def __init__(
        self,
        family: Family,
        table_handle: Callable[[], int | None],
        submit: Callable[[FailuresCounted], None],
    ) -> None:
        super().__init__("failures", "cannot count failed connections")
        self.destinations = Destinations()
        self.handovers = Handovers()
        self._family = family
        self._table_handle = table_handle
        self._submit = submit
        self._socket = PersistentSocket()
        self._handle: int | None = None  # of the table that ``_tallies`` are about
        self._tallies: defaultdict[str, Tally] = defaultdict(Tally)  # by the name of the set
        self._silences: dict[sets.SilenceSets, Silences] = {}

    def stop(self) -> None:
        """Stop the thread, and close its socket."""
        super().stop()
        self._socket.close()

    def run_once(self) -> float | None:
        """Report the connections that have failed since the last run."""
        handle = self._table_handle()
        if handle is None:
            return None
        if handle != self._handle:
            self._handle = handle
            self._tallies.clear()
            self._silences = {names: Silences(each) for names, each in _PATIENCE.items()}

        # Read everything before advancing a tally, so that a failed read loses no count.
        readings = self._read_all()
        invalid = latest_flows(self._invalid())
        if self._table_handle() != handle:  # the readings may be from the next table
            return _PERIOD_SECONDS

        self.handovers.advance()
        counts = _merged([*self._failures(readings), *self._misdirected(readings)])
        if counts or invalid:
            self._submit_gradually(counts, invalid)
        return _PERIOD_SECONDS

    def _read_all(self) -> dict[str, Elements]:
        """Read the tallies and their clients, and return them by the name of the set."""
        readings = {sets.MISDIRECTED: self._read(sets.MISDIRECTED, str, int, bytes, str)}
        for names in _PATIENCE:
            readings[names.clients] = self._read(names.clients, str, int, str, str)
            readings[names.tally] = self._read(names.tally, str, int, str)
        readings[sets.RECOVERED_LATE] = self._read(sets.RECOVERED_LATE, str, int, bytes)
        for reason, tally in sets.TALLIES.items():
            if reason is not Reason.UNANSWERED:
                clients = sets.CLIENTS[reason]
                found = readings[tally] = self._read(tally, str, int, bytes)
                readings[clients] = self._read(clients, str, int, bytes, str) if found else {}
        return readings

    def _failures(self, readings: dict[str, Elements]) -> Iterator[tuple[Failure, int]]:
        """Yield the new failures at the Services' own addresses, with their numbers."""
        counts: dict[Reason, list[Count]] = {
            reason: list(self._counts(reason, readings))
            for reason in sets.TALLIES
            if reason is not Reason.UNANSWERED
        }
        counts[Reason.UNANSWERED] = list(self._unanswered(readings))

        silent = {each.address: each.endpoints for each in counts[Reason.UNANSWERED]}
        counts[Reason.RECOVERED] = [
            each._replace(endpoints=silent.get(each.address, ()))
            for each in counts[Reason.RECOVERED]
        ]
        for reason, group in counts.items():
            for count in group:
                if count.connections and (failure := self._failure_at(count, reason)):
                    yield failure, count.connections

    def _unanswered(self, readings: dict[str, Elements]) -> Iterator[Count]:
        recovered = self._advance(sets.RECOVERED_LATE, readings)
        for names, silences in self._silences.items():
            yield from silences.advance(
                readings[names.tally],
                readings[names.clients],
                recovered=recovered,
                answered=functools.partial(self._answered, names.has_answered),
                now=time.monotonic(),
            )

    def _counts(self, reason: Reason, readings: dict[str, Elements]) -> Iterator[Count]:
        """Yield a tally's increases, without the clients that the source ranges deny anyway."""
        increases = self._advance(sets.TALLIES[reason], readings)
        by_client = self._advance(sets.CLIENTS[reason], readings)
        recorded = readings[sets.CLIENTS[reason]]
        clients_of = latest_clients(recorded)
        is_untranslated = reason in {Reason.NO_ENDPOINTS, Reason.NO_LOCAL_ENDPOINTS}
        for address, increase in increases.items():
            clients = clients_of.get(address, [])
            port = self._port_at(address) if is_untranslated else None
            if not (port and port.source_ranges and address[0] in port.load_balancer_ips):
                yield Count(address, increase, clients)
                continue

            allowed = _allowed(clients, port.source_ranges)
            connections = sum(by_client.get((*address, ip), 0) for ip in allowed)
            # If other addresses' clients have left no room, nothing says that the rest was denied.
            if len(recorded) - len(clients) >= sets.MAX_CLIENTS // 2:
                unrecorded = increase - sum(by_client.get((*address, ip), 0) for ip in clients)
                connections += max(unrecorded, 0)
            yield Count(address, connections, allowed)

    def _misdirected(self, readings: dict[str, Elements]) -> Iterator[tuple[Failure, int]]:
        """Yield the new calls to addresses that no Service has, unless one has been added since."""
        for key, increase in self._advance(sets.MISDIRECTED, readings).items():
            if self._port_at(key) is None:
                ip, number, protocol, client = key
                owner = self.destinations.owner_of(str(ip))
                reason = Reason.WRONG_PORT if owner else Reason.UNALLOCATED_IP
                port = f"{number}/{_PROTOCOLS.get(protocol, '').upper()}"
                yield Failure(owner or Key("", str(ip)), port, reason, "", (str(client),)), increase

    def _advance(self, name: str, readings: dict[str, Elements]) -> dict[SetKey, int]:
        return self._tallies[name].advance(readings[name], time.monotonic())

    def _submit_gradually(self, counts: Counter[Failure], invalid: Sequence[InvalidFlow]) -> None:
        """Submit the worst first, since there may not be room to name all of the Services."""
        batches = itertools.batched(counts.most_common(), _FAILURES_PER_EVENT, strict=False)
        for batch in list(batches) or [()]:
            self._submit(FailuresCounted(self._family, dict(batch), invalid))
            self.sleep_unless_stopped(_EVENT_INTERVAL_SECONDS)

    def _port_at(self, key: SetKey) -> ServicePort | None:
        destination = self.destinations.at(_PROTOCOLS.get(key[2], ""), (str(key[0]), int(key[1])))
        return destination.port if destination else None

    def _failure_at(self, count: Count, reason: Reason) -> Failure | None:
        """Name the Service port at a count's address.

        Returns None if no Service has it, as with a host port, or if its Service has just changed.
        """
        port = self._port_at(count.address)
        if port is None:
            return None
        ip, number = str(count.address[0]), int(count.address[1])
        addresses = (port.protocol, ip, number), (port.protocol, "", number)  # or a node port
        if any(self.handovers.had_other_owner(each, port.service) for each in addresses):
            return None
        # A balancer can pick among nodes or IPs, but clients of the only IP can't go elsewhere.
        has_no_choice = (ip,) in {(port.cluster_ip,), port.external_ips, port.load_balancer_ips}
        if reason is Reason.NO_LOCAL_ENDPOINTS and not has_no_choice:
            reason = Reason.WRONG_NODE
        details = port.name, first_named(count.clients), first_named(count.endpoints)
        return Failure(port.service, f"{port.port}/{port.protocol.upper()}", reason, *details)

    def _answered(self, name: str, keys: Sequence[SetKey]) -> Collection[SetKey]:
        has_answered = NftSet(self._family, FAILOVER_TABLE, name, (str, int, str))
        with self._socket as sock:
            return has_answered.expirations(sock, keys)

    def _invalid(self) -> Iterator[InvalidFlow]:
        # A packet sets its element to expire a whole timeout later.
        offset = time.time() - time.monotonic() - sets.INVALID_TCP.seconds
        for key, (packets, expires_at) in self._read(
            sets.INVALID_TCP.name, str, int, str, int
        ).items():
            source, destination = (
                f"{bracketed(str(ip))}:{port}" for ip, port in (key[:2], key[2:])
            )
            yield InvalidFlow(source, destination, packets, rfc3339(expires_at + offset))
        for key, (packets, expires_at) in self._read(sets.INVALID_OTHER.name, str, str).items():
            yield InvalidFlow(str(key[0]), str(key[1]), packets, rfc3339(expires_at + offset))

    def _read(self, name: str, *fields: type) -> Elements:
        with self._socket as sock:
            entries = NftSet(self._family, FAILOVER_TABLE, name, fields).scan(sock)
            return {key: (packets, time.monotonic() + ttl) for key, ttl, packets in entries}


def _allowed(clients: Sequence[str], ranges: Sequence[str]) -> list[str]:
    checked = clients[: max(_MAX_RANGE_CHECKS // len(ranges), 1)]
    return [ip for ip in checked if any(contains(cidr, ip) for cidr in ranges)]


def _merged(failures: Iterable[tuple[Failure, int]]) -> Counter[Failure]:
    """Add up the failures at the different addresses of each Service port."""
    counts: Counter[Failure] = Counter()
    for failure, group in group_by(failures, lambda item: item[0]).items():
        clients = first_named(ip for each, _ in group for ip in each.clients)
        endpoints = first_named(ip for each, _ in group for ip in each.endpoints)
        merged = dataclasses.replace(failure, clients=clients, endpoints=endpoints)
        counts[merged] = sum(number for _, number in group)
    return counts
