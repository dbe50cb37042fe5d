"""Turn successive readings of one of the failover table's tallies into numbers of new failures.

A *tally* is a set in which the rules count each destination's failed connections. Its elements
expire and come back, so their counters can start over between two readings.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from agent.addresses import PROTOCOL_NUMBERS
from agent.failover.table.sets import SetKey
from agent.text import group_by

#: Maps each element of a set to its count, and the monotonic time of its expiry.
type Elements = Mapping[SetKey, tuple[int, float]]

#: The expiry of an element that no rule has touched can seem to move by this much, because the
#: thread that reads it may have to wait for a CPU.
_MAX_JITTER_SECONDS = 1.5
#: A dump can miss an element, so it only counts as deleted if it is missing from more than these.
_MAX_MISSES = 2


class Patience(NamedTuple):
    """When a protocol's requests count as unanswered.

    Attributes:
        protocol: The IP protocol number.
        readings: How many more readings their endpoint has to stay silent for.
        requests: How many of them it has to have ignored in a row.
    """

    protocol: int
    readings: int
    requests: int


TCP = Patience(PROTOCOL_NUMBERS["tcp"], readings=1, requests=1)
#: A resolver can take seconds to hear from its upstream servers, and may drop some queries. One
#: lookup sends up to four, for two address families and a retry.
DNS = Patience(PROTOCOL_NUMBERS["udp"], readings=2, requests=5)


class Count(NamedTuple):
    """New failures at an ``(IP, port, protocol number)``, with the latest clients first."""

    address: SetKey
    connections: int
    clients: Sequence[str] = ()
    endpoints: Sequence[str] = ()


class _Reading(NamedTuple):
    packets: int = 0
    reported: int = 0
    expires_at: float = 0.0
    misses: int = 0
    pending: tuple[int, ...] = ()  # the latest counts, whose requests may still get a reply


class Tally:
    """Remembers the last reading of each element.

    With ``patience``, the elements count requests since an endpoint's last reply, which deletes its
    element. Those requests have only failed if it is still there at a later reading.
    """

    def __init__(self, patience: Patience | None = None) -> None:
        self._patience = patience
        self._last: dict[SetKey, _Reading] = {}

    def advance(self, elements: Elements, now: float) -> dict[SetKey, int]:
        """Take the next reading, and return the counts that are news."""
        before = self._last
        self._last = {
            key: last._replace(misses=last.misses + 1)
            for key, last in before.items()
            if key not in elements and last.expires_at > now and last.misses < _MAX_MISSES
        }

        increases = {}
        for key, (count, expires_at) in elements.items():
            last = before.get(key)
            if last is None or self._has_started_over(last, count, expires_at, now):
                last = _Reading()
            failed, pending = self._settle((*last.pending, count))
            self._last[key] = _Reading(count, failed, expires_at, pending=pending)
            if failed > last.reported:
                increases[key] = failed - last.reported
        return increases

    def _settle(self, counts: tuple[int, ...]) -> tuple[int, tuple[int, ...]]:
        """Split an element's latest counts into the one that has failed, and the pending ones."""
        if self._patience and len(counts) <= self._patience.readings:
            return 0, counts
        is_enough = not self._patience or counts[0] >= self._patience.requests
        return counts[0] if is_enough else 0, counts[1:]

    def _has_started_over(self, last: _Reading, count: int, expires_at: float, now: float) -> bool:
        if count < last.packets:
            return True
        has_moved = abs(expires_at - last.expires_at) > _MAX_JITTER_SECONDS
        if self._patience:  # no rule refreshes these elements
            return has_moved
        # In the other tallies, a refresh also raises the count.
        return has_moved and count == last.packets and last.expires_at <= now


def latest_clients(clients: Elements) -> dict[SetKey, list[str]]:
    """Map each key of a tally to its clients, the latest first, given the set of those."""
    keys = sorted(clients, key=lambda key: -clients[key][1])
    groups = group_by(keys, lambda key: key[:-1])
    return {key: [str(each[-1]) for each in group] for key, group in groups.items()}


class Silences:
    """Decides which unanswered handshakes or DNS queries have failed because of their endpoint.

    That leaves out those that a retry saved, and those of a client that is denied at the
    destination, as by a NetworkPolicy. An endpoint's tally starts over when it replies to anyone,
    but a client's own count only when it replies to that client. So if the client's count is the
    higher one, the endpoint has served others while ignoring this client.
    """

    def __init__(self, patience: Patience) -> None:
        self._protocol = patience.protocol
        self._tally = Tally(patience)
        self._waiting: Collection[SetKey] = ()
        self._recovered: Counter[SetKey] = Counter()  # in the last reading, and not deducted yet

    def advance(
        self,
        elements: Elements,
        clients: Elements,
        *,
        recovered: Mapping[SetKey, int],
        answered: Callable[[list[SetKey]], Collection[SetKey]],
        now: float,
    ) -> Iterator[Count]:
        """Yield a count for each destination with silent endpoints, which is 0 if retries helped.

        Args:
            elements: The tally, by destination IP, port and endpoint IP.
            clients: Its clients, which must have been read first.
            recovered: The new handshakes that a retry saved after a timeout, by ``Count.address``.
            answered: Returns those of the tally's keys whose endpoint has replied recently.
            now: The monotonic time.
        """
        # A client that is missing from the previous reading may just have a handshake in flight.
        waiting = {key: each for key, each in clients.items() if key in self._waiting}
        ignored = [key for key in waiting if waiting[key][0] > elements.get(key[:3], (0,))[0]]
        has_answered = answered([key[:3] for key in ignored])  # or else the tally has just expired
        denied = {(*key[:2], key[3]) for key in ignored if key[:3] in has_answered}
        self._waiting = clients.keys()

        clients_of = latest_clients(waiting)
        silent = []
        for key, increase in self._tally.advance(elements, now).items():
            victims = [ip for ip in clients_of.get(key, ()) if (*key[:2], ip) not in denied]
            if victims or key not in clients_of:
                silent.append(Count((*key[:2], self._protocol), increase, victims, [str(key[2])]))

        # A retry succeeds before the reading that would report its handshake, or the one before.
        earlier, self._recovered = self._recovered, Counter(recovered)
        for address, group in group_by(silent, lambda count: count.address).items():
            unanswered = max(sum(each.connections for each in group) - earlier[address], 0)
            saved = min(unanswered, self._recovered[address])
            self._recovered[address] -= saved
            group.sort(key=lambda each: -each.connections)
            victims = [ip for each in group for ip in each.clients]
            yield Count(address, unanswered - saved, victims, [each.endpoints[0] for each in group])
