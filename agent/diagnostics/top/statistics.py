"""Turn counts of conntrack entries into the rows of ``onenth top``."""

import dataclasses
from collections.abc import Collection, Container, Iterable, Mapping, Sequence

import msgspec

from agent.addresses import bracketed, split_endpoint
from agent.diagnostics.programmed import ProgrammedDestination
from agent.proxy.state.model import Algorithm


@dataclasses.dataclass
class Counts:
    """The connections of a Service port to one endpoint, as in ``Row``.

    ``is_silent`` says whether an unanswered one is evidence that the endpoint is failing right now.
    """

    new: int = 0
    total: int = 0
    established: int = 0
    unanswered: int = 0
    is_silent: bool = False


class EndpointRow(msgspec.Struct, frozen=True):
    """One endpoint's line in ``onenth top``. The counts have the same meaning as in ``Row``.

    Attributes:
        proportion: The endpoint's share of the row's ``total``, or None if that is 0.
        unresponsive: Whether the endpoint failed to reply to a recent connection attempt. Not set
            if it appears to ignore only certain clients, as it would under a NetworkPolicy.
        refusing: Whether the endpoint recently refused a TCP connection.
        ejected: Whether the endpoint is ejected, in which case it has no rule.
    """

    endpoint: str
    per_second: float
    total: int
    proportion: float | None
    established: int
    unanswered: int = 0
    unresponsive: bool = False
    refusing: bool = False
    ejected: bool = False


class Row(msgspec.Struct, frozen=True):
    """One Service port in ``onenth top``, in one IP family.

    Attributes:
        per_second: The rate of new connections that an endpoint served.
        total: The number of those that conntrack held at the first reading, and all later ones.
        established: The number of currently established connections.
        unanswered: The number of connections awaiting their first reply.
        lower_bounds: Which of ``per_second`` and ``total`` may be too low, here and in
            ``endpoints``, because connections can have left conntrack between two readings.
    """

    family: str
    service: str
    protocol: str
    per_second: float
    total: int
    established: int
    endpoints: tuple[EndpointRow, ...]
    unanswered: int = 0
    algorithm: Algorithm = Algorithm.RANDOM
    lower_bounds: tuple[str, ...] = ()


def format_served(per_second: float, total: int, lower_bounds: Container[str]) -> tuple[str, str]:
    """Return the cells NEW/S and TOTAL, with ``≥`` before those in ``Row.lower_bounds``."""
    rate_sign, total_sign = (
        "≥" if name in lower_bounds else "" for name in ("per_second", "total")
    )
    return f"{rate_sign}{per_second:.1f}", f"{total_sign}{total}"


def build_row(
    family: str,
    destinations: Sequence[ProgrammedDestination],
    counts: Mapping[tuple[str, int], Counts],
    *,
    seconds: float,
    ejected: Iterable[str] = (),
    refusing: Container[str] = (),
    lower_bounds: tuple[str, ...] = (),
) -> Row:
    """Return the row for a Service port.

    Args:
        family: ``IPv4`` or ``IPv6``.
        destinations: The port's destinations, which determine the endpoints to show.
        counts: The port's connections, by the endpoint's IP and port.
        seconds: The time in which the new connections arrived. If it is 0, all rates are 0.
        ejected: The IPs of the port's ejected endpoints.
        refusing: The IPs of those that have recently refused a connection.
        lower_bounds: As in ``Row``.
    """
    first = destinations[0]
    names = {name for each in destinations for name in each.all_endpoints}
    addresses = {name: split_endpoint(name) for name in sorted(names)}
    found = {name: counts.get(address) or Counts() for name, address in addresses.items()}
    silent = _unresponsive(first.protocol, found)
    found |= _ejected_counts(ejected, addresses.values(), counts)

    total = sum(each.total for each in found.values())
    endpoints = tuple(
        EndpointRow(
            endpoint=name,
            per_second=each.new / seconds if seconds else 0.0,
            total=each.total,
            proportion=each.total / total if total else None,
            established=each.established,
            unanswered=each.unanswered,
            unresponsive=name in silent,
            refusing=name in names and addresses[name][0] in refusing,
            ejected=name not in names,
        )
        for name, each in found.items()
    )
    return Row(
        family=family,
        service=first.service,
        protocol=first.protocol,
        per_second=sum(each.per_second for each in endpoints),
        total=total,
        established=sum(each.established for each in endpoints),
        endpoints=endpoints,
        unanswered=sum(each.unanswered for each in endpoints),
        algorithm=first.algorithm,
        lower_bounds=lower_bounds,
    )


def _ejected_counts(
    ips: Iterable[str],
    selected: Collection[tuple[str, int]],
    counts: Mapping[tuple[str, int], Counts],
) -> dict[str, Counts]:
    """Return the counts of the ejected endpoints that have no rule, by name.

    Only the IP of an ejected endpoint is known. If the remaining endpoints all use the same port,
    we assume that it does too. Otherwise, its name is just the IP.
    """
    ports = {port for _, port in selected}
    found = {}
    for ip in sorted(set(ips).difference(ip for ip, _ in selected)):
        port = next((port for port in ports if (ip, port) in counts), min(ports))
        name = f"{bracketed(ip)}:{port}" if len(ports) == 1 else ip
        found[name] = counts.get((ip, port)) or Counts()
    return found


def _unresponsive(protocol: str, endpoints: Mapping[str, Counts]) -> set[str]:
    """Return the endpoints that have recent unanswered connections.

    Some UDP protocols never reply. A UDP endpoint therefore only counts if it leaves most of its
    flows unanswered while another endpoint replies to most of its own.
    """
    silent = {name: each for name, each in endpoints.items() if each.is_silent}
    if protocol != "udp":
        return set(silent)
    has_answers = any(each.established > each.unanswered for each in endpoints.values())
    return {name for name, c in silent.items() if has_answers and c.unanswered > c.established}
