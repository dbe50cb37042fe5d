"""Open connections to Services at a constant rate, and record the time and outcome of each.

A *stream* is all such traffic from one client to one cluster IP. Tests run streams during a
disruption and count the failures. The clients run e2e/pods/connects.py.
"""

import contextlib
import dataclasses
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Literal, NamedTuple

from e2e.framework.host import Host
from e2e.framework.services import Service
from e2e.framework.traffic import REPLY_TIMEOUT_SECONDS, from_each
from tests.support.paths import ROOT

_SCRIPT = ROOT / "e2e/pods/connects.py"
#: New connections per second from one client to one Service, in each IP family.
RATE = 25
#: Connect timeouts to evaluate, in seconds. A client waits up to the longest one and records which
#: of the shorter ones expired, so a single run gives results for all three.
SHORT_TIMEOUT, _, LONG_TIMEOUT = CONNECT_TIMEOUTS = (0.25, 1, 5)
#: The acceptable probability that an assertion fails only because of unlucky random load balancing.
_FLAKE_PROBABILITY = 1e-7


class ConnectionAttempt(NamedTuple):
    """The result of a new TCP connection carrying one request, or of a DNS query over UDP.

    Attributes:
        start: The Unix timestamp of the first SYN or of the query.
        outcome: ``answered`` if a response arrived, ``failed`` if the handshake failed or the query
            timed out, or ``lost`` if the handshake completed but the request got no response.
        needed: How long the client waited for the handshake to succeed or fail, or for the DNS
            response, rounded up to one of ``CONNECT_TIMEOUTS``. For example, 0.4 s becomes 1 s.
            Infinity if even the longest timeout expired.
    """

    start: float
    outcome: Literal["answered", "failed", "lost"]
    needed: float

    def fails(self, timeout: float) -> bool:
        """Return whether the attempt would have failed with this connect timeout."""
        return self.outcome == "failed" or self.needed > timeout


class PersistentConnection(NamedTuple):
    """A connection that the client never closes. It has no timeout and no TCP keepalive.

    Attributes:
        server: The name of the pod that responded.
        end: The Unix timestamp at which the client saw an error or EOF, or None if it never did.
    """

    server: str
    end: float | None


@dataclasses.dataclass(frozen=True)
class Stream:
    """The connections and the DNS queries from one client to one Service, in one IP family."""

    node: str
    service: str
    family: str
    connects: Sequence[ConnectionAttempt]
    queries: Sequence[ConnectionAttempt] = ()
    idle: Sequence[PersistentConnection] = ()
    busy: Sequence[PersistentConnection] = ()

    def between(self, start: float, end: float) -> Stream:
        """Return a copy with only the attempts and queries started between two Unix timestamps."""
        connects = [connect for connect in self.connects if start <= connect.start < end]
        queries = [query for query in self.queries if start <= query.start < end]
        return dataclasses.replace(self, connects=connects, queries=queries)

    def failed(self, timeout: float) -> int:
        """Count the TCP connection attempts that would have failed with this connect timeout."""
        return sum(connect.fails(timeout) for connect in self.connects)

    @property
    def counts(self) -> dict[str, int]:
        """A summary of the outcomes, for reports and assertion messages.

        TCP connections are counted under ``total``, ``lost``, and one key per connect timeout, such
        as ``failed in 1 s``. DNS queries are counted under ``queries`` and ``lost queries``.
        """
        return {
            "total": len(self.connects),
            **{f"failed in {seconds} s": self.failed(seconds) for seconds in CONNECT_TIMEOUTS},
            "lost": sum(connect.outcome == "lost" for connect in self.connects),
            "queries": len(self.queries),
            "lost queries": sum(query.fails(LONG_TIMEOUT) for query in self.queries),
        }

    def __repr__(self) -> str:
        return f"<from {self.node} to {self.service}, {self.family}: {self.counts}>"


@contextlib.contextmanager
def streams_from(
    clients: Sequence[Host], services: Mapping[str, Service], *, persistent: int = 0
) -> Iterator[list[Stream]]:
    """Send traffic from every client to every cluster IP of ``services`` during a ``with`` block.

    A Service gets TCP connections if it has port 80, and DNS queries if it has port 53.

    Args:
        clients: The pods or nodes that send the traffic.
        services: The Services, keyed by the name to use for ``Stream.service``.
        persistent: The number of idle connections that each client also holds open to port 80 of
            each cluster IP. It holds as many busy ones, which send a request every second.

    Yields:
        An empty list, which is filled with the streams when the block exits.
    """
    streams: list[Stream] = []
    with from_each(
        clients,
        _SCRIPT,
        addresses=_ips_with_port(services.values(), 80),
        dns_servers=_ips_with_port(services.values(), 53),
        rate=RATE,
        persistent=persistent,
        connect_timeouts=CONNECT_TIMEOUTS,
        timeout=REPLY_TIMEOUT_SECONDS,
    ) as reports:
        yield streams
    for client, report in zip(clients, reports, strict=True):
        for name, service in services.items():
            for family, ip in service.ips.items():
                stream = Stream(
                    node=client.node,
                    service=name,
                    family=family,
                    connects=[
                        ConnectionAttempt(*fields) for fields in report["connects"].get(ip, ())
                    ],
                    queries=[
                        ConnectionAttempt(*fields) for fields in report["queries"].get(ip, ())
                    ],
                    idle=[PersistentConnection(**fields) for fields in report["idle"].get(ip, ())],
                    busy=[PersistentConnection(**fields) for fields in report["busy"].get(ip, ())],
                )
                streams.append(stream)


def _ips_with_port(services: Iterable[Service], number: int) -> list[str]:
    ips: list[str] = []
    for service in services:
        if any(port.port == number for port in service.ports):
            ips += service.ips.values()
    return ips


def streams_to(streams: Iterable[Stream], *services: str) -> list[Stream]:
    """Filter streams by Service, using the keys that were passed to ``streams_from``."""
    return [stream for stream in streams if stream.service in services]


def max_expected_failures(trials: int, probability: float) -> int:
    """Return an upper bound on the number of failures that chance alone can explain.

    Each trial is assumed to fail independently with ``probability``. The bound is the binomial
    quantile that is exceeded with a probability of at most ``_FLAKE_PROBABILITY``.
    """
    tail = 0.0
    for failures in range(trials, 0, -1):
        successes = trials - failures
        choices = math.lgamma(trials + 1) - math.lgamma(failures + 1) - math.lgamma(successes + 1)
        tail += math.exp(
            choices + failures * math.log(probability) + successes * math.log1p(-probability)
        )
        if tail > _FLAKE_PROBABILITY:
            return failures
    return 0
