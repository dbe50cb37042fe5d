"""Tests for the per-endpoint connection statistics that ``onenth top`` shows.

A *reading* is a snapshot of the rules' packet counters, and a *row* holds one Service port's
statistics. A row is ``fair`` if a chi-square test finds its connections evenly distributed.

For a chain with N endpoints, ``counters`` has 2N values. The first N count the connections that
load balancing sent to each endpoint. The rest count those that session affinity sent there
(*affinity hits*).
"""

import math

import pytest

from agent.diagnostics.readers.counters import ChainCounters, TableCounters
from agent.diagnostics.readers.iptables import Table, read_counters
from agent.diagnostics.top.statistics import ConnectionStats, Row, Unanswered, p_value
from tests.support.fakes.dumps import IPS, rules_for, sample_store, saved
from tests.unit.diagnostics.top.counted_rules import ENDPOINTS, STICKY, WEB, dump_with_counters


def test_endpoints_are_read_with_their_counters() -> None:
    """Endpoints are listed in rule order. A KUBE-SVL chain (Local policy) gets its own entry."""
    counters, _ = read_counters(Table(dump_with_counters(WEB, [30, 31, 29])))
    web = counters[WEB]

    assert (web.service, web.protocol, web.local) == ("shop/web:http", "tcp", False)
    assert web.endpoints == ENDPOINTS
    assert web.counters == (30, 31, 29, 0, 0, 0)
    assert counters["KUBE-SVL-RUKNB3TURLFC6SGL"].local


def test_session_affinity_hits_are_counted_separately() -> None:
    """Affinity hits bypass load balancing, so including them would skew the distribution."""
    sticky = read_counters(Table(dump_with_counters(STICKY, [3, 3, 3], [100, 0, 0])))[0][STICKY]

    assert sticky.counters == (3, 3, 3, 100, 0, 0)


def test_addresses_and_node_ports_are_mapped_to_their_service() -> None:
    _, services = read_counters(Table(dump_with_counters(WEB, [])))

    assert services["tcp", "10.96.0.1", 80] == "shop/web:http"
    assert services["udp", "10.96.0.5", 53] == "shop/dns:dns"
    assert services["tcp", "", 30080] == "shop/web:http"
    assert services["tcp", "198.51.100.2", 80] == "shop/api:http"


def web_row(*readings: str, since_written: bool = True) -> Row:
    """Return shop/web's row, treating the iptables dumps as readings taken two seconds apart.

    If ``since_written`` is false, totals exclude connections made before the first reading.
    """
    stats = ConnectionStats("IPv4", since_written=since_written)
    for text in readings:
        stats.update(read_counters(Table(text)))
    return next(row for row in stats.rows(2.0) if row.service == "shop/web:http" and not row.local)


def totals(row: Row) -> list[int]:
    return [endpoint.total for endpoint in row.endpoints]


def test_rates_are_differences_over_time() -> None:
    """A rate needs two readings, whereas totals go back to when the rules were written."""
    first, second = (
        dump_with_counters(WEB, [100, 100, 100]),
        dump_with_counters(WEB, [110, 100, 130]),
    )

    assert (web_row(first).per_second, web_row(first).total) == (0.0, 300)
    row = web_row(first, second)
    assert (row.per_second, row.total) == (20.0, 340)
    assert [endpoint.per_second for endpoint in row.endpoints] == [5.0, 0.0, 15.0]


def test_totals_can_exclude_connections_before_the_first_reading() -> None:
    row = web_row(
        dump_with_counters(WEB, [9, 9, 9]),
        dump_with_counters(WEB, [10, 11, 12]),
        since_written=False,
    )

    assert totals(row) == [1, 2, 3]


def test_rewritten_chain_keeps_its_totals() -> None:
    """Rewriting a chain resets its counters, so a drop from 100 to 2 means two new connections."""
    row = web_row(dump_with_counters(WEB, [100, 100, 100]), dump_with_counters(WEB, [2, 1, 0]))

    assert row.per_second == 1.5
    assert totals(row) == [102, 101, 100]


def test_totals_restart_when_the_endpoints_change() -> None:
    """Counts collected with different sets of endpoints can't be tested as one distribution."""
    two = saved(rules_for(sample_store(endpoints=IPS[:2])))
    row = web_row(
        dump_with_counters(WEB, [100, 100, 100]), dump_with_counters(WEB, [5, 4], text=two)
    )

    assert [endpoint.endpoint for endpoint in row.endpoints] == list(ENDPOINTS[:2])
    assert totals(row) == [5, 4]


@pytest.mark.parametrize(
    ("counts", "fair"),
    [((10_000, 10_050, 9_950), True), ((10_000, 10_000, 13_000), False), ((4, 4, 4), None)],
)
def test_uneven_distribution_is_detected(
    counts: tuple[int, int, int], *, fair: bool | None
) -> None:
    """``fair`` is None if there are too few connections to tell (under five per endpoint)."""
    row = web_row(dump_with_counters(WEB, counts))

    assert row.fair is fair
    assert row.expected == "1/3"
    assert (row.p is None) is (fair is None)


@pytest.mark.parametrize(("services", "fair"), [(1, False), (1000, True)])
def test_significance_threshold_depends_on_the_number_of_services(
    services: int, *, fair: bool
) -> None:
    """A distribution with p < 0.0001 is suspicious for one Service, but not among 1,000.

    With 1,000 correctly balanced Services, about one reading in ten has such a p-value by chance.
    """
    counts = (340, 330, 240, 0, 0, 0)
    chain = ChainCounters("shop/web", "tcp", local=False, endpoints=ENDPOINTS, counters=counts)
    stats = ConnectionStats("IPv4", since_written=True)
    stats.update(TableCounters({str(number): chain for number in range(services)}, {}))

    assert {row.fair for row in stats.rows(1.0)} == {fair}


def test_established_connections_are_attributed_by_original_destination() -> None:
    """Connections to the cluster IP and the node port count, but unrelated DNAT doesn't."""
    stats = ConnectionStats("IPv4", since_written=True)
    stats.update(read_counters(Table(dump_with_counters(WEB, []))))
    endpoint = ("tcp", "10.64.0.1", 8080)
    stats.count_established([
        (("tcp", "10.96.0.1", 80), endpoint),
        (("tcp", "192.0.2.10", 30080), endpoint),
        (("tcp", "192.0.2.10", 22), ("tcp", "172.17.0.2", 22)),
    ])  # fmt: skip

    web = {row.service: row for row in stats.rows(1.0)}["shop/web:http"]
    assert web.established == 2
    assert [backend.established for backend in web.endpoints] == [2, 0, 0]


@pytest.mark.parametrize(
    ("counts", "expected"),
    [
        # 1 degree of freedom: chi-square is 4, so p = erfc(sqrt(2)).
        ((60, 40), 0.0455002639),
        # 2 degrees of freedom: chi-square is 2, so p = exp(-1).
        ((110, 100, 90), 0.3678794412),
        # 4 degrees of freedom: chi-square is 8, so p = exp(-4) * (1 + 4).
        ((120, 80, 100, 100, 100), 0.0915781944),
        # 2 degrees of freedom, far into the tail: chi-square is 100, so p = exp(-50).
        ((300, 100, 200), math.exp(-50)),
    ],
)
def test_p_value_matches_hand_computed_chi_square_values(
    counts: tuple[int, ...], expected: float
) -> None:
    assert p_value(counts) == pytest.approx(expected, rel=1e-8)


@pytest.mark.parametrize("pairs", range(1, 40))
def test_p_value_for_many_endpoints_matches_the_closed_form(pairs: int) -> None:
    """For a chi-square statistic x with 2m degrees of freedom, p is a finite sum.

    It equals exp(-x/2) times the first m terms of the Taylor series of exp(x/2).
    """
    counts = [103 if number % 2 else 97 for number in range(2 * pairs)] + [100]
    half = sum((count - 100) ** 2 for count in counts) / 100 / 2
    terms = sum(half**k / math.factorial(k) for k in range(pairs))

    assert p_value(counts) == pytest.approx(math.exp(-half) * terms, rel=1e-9)


@pytest.mark.parametrize("counts", [(), (5,), (0, 0, 0), (7, 7)])
def test_p_value_is_1_when_no_counts_differ(counts: tuple[int, ...]) -> None:
    assert p_value(counts) == 1


def nftables_row(*readings: dict[str, int]) -> Row:
    """Return a Service's row after readings of nftables map counters, taken one second apart.

    Each reading maps endpoints to counter values. Unlike the counters of an iptables chain, these
    don't start together: each starts when its endpoint is added to the map.
    """
    stats = ConnectionStats("IPv4", since_written=True)
    for reading in readings:
        counters = (*reading.values(), *[0] * len(reading))
        chain = ChainCounters("shop/web", "tcp", False, tuple(reading), counters, untested=())  # noqa: FBT003
        stats.update(TableCounters({"web": chain}, {}))
    return stats.rows(1)[0]


@pytest.mark.parametrize(
    "earlier",
    [[], [{"a": 100}], [{"a": 200, "b": 200, "c": 200}], [{"a": 200, "b": 200}]],
    ids=["before the first reading", "added", "removed", "written again"],
)
def test_head_start_of_an_older_counter_is_not_an_uneven_distribution(
    earlier: list[dict[str, int]],
) -> None:
    """An endpoint's count may be higher just because it was added to the map earlier.

    The chi-square test must therefore ignore the initial counts (300 and 10), and compare only the
    50 connections that each endpoint receives afterward.
    """
    row = nftables_row(*earlier, {"a": 300, "b": 10}, {"a": 350, "b": 60})

    assert (row.p, [endpoint.proportion for endpoint in row.endpoints]) == (1, [0.5, 0.5])


def test_uneven_distribution_is_detected_across_nftables_readings() -> None:
    """Each reading adds only four connections, too few to test, so the counts must accumulate."""
    assert nftables_row(*({"a": 4 * n, "b": 0} for n in range(10))).fair is False


def test_adding_an_nftables_endpoint_does_not_recount_earlier_connections() -> None:
    """Adding endpoint "b" doesn't reset the counter of endpoint "a".

    Only nine connections are new: 305 - 300 to "a", and 4 to "b".
    """
    row = nftables_row({"a": 300}, {"a": 305, "b": 4})

    assert (row.per_second, row.total) == (9, 309)


def row_with_failures(
    protocol: str, *, answered: str, unanswered: str, ejected: str = "", refused: str = "1"
) -> Row:
    """Return the row of a Service port whose rules have the endpoints 10.64.0.1 and 10.64.0.2.

    Each keyword argument is a string of digits, where each digit is the last octet of an endpoint
    IP. For example, ``answered="112"`` means two established connections to 10.64.0.1 and one to
    10.64.0.2. ``ejected`` lists endpoints that are out of use because their node is unreachable.

    The function also records refused connections to an unrelated port and cluster IP. These should
    not affect the row.
    """
    address = protocol, "10.96.0.1", 80
    chain = ChainCounters(
        "shop/web",
        protocol,
        local=False,
        endpoints=("10.64.0.1:81", "10.64.0.2:81"),
        counters=(9, 9),
    )
    stats = ConnectionStats("IPv4", since_written=True)
    stats.update(TableCounters({"web": chain}, {address: "shop/web"}))
    stats.count_established((address, (protocol, f"10.64.0.{n}", 81)) for n in answered)
    stats.count_unanswered(
        Unanswered(address, (protocol, f"10.64.0.{n}", 81), 1, is_unresponsive=True)
        for n in unanswered
    )
    stats.set_ejected({"10.96.0.1": [f"10.64.0.{n}" for n in ejected]})
    refusing = {("10.96.0.1", 80, f"10.64.0.{n}") for n in refused} | {
        ("10.96.0.1", 81, "10.64.0.2")
    }
    stats.set_refusals(refusing)
    return stats.rows(1.0)[0]


@pytest.mark.parametrize(
    ("protocol", "answered", "unanswered", "unresponsive"),
    [
        ("tcp", "1122", "2", [False, True]),
        ("udp", "11", "122", [False, True]),
        ("udp", "1122", "2", [False, False]),  # not flagged: may be just one lost datagram
        ("udp", "", "1122", [False, False]),  # not flagged: the protocol may be one-way
    ],
)
def test_unanswered_connections_mark_an_endpoint_as_unresponsive(
    protocol: str, answered: str, unanswered: str, unresponsive: list[bool]
) -> None:
    row = row_with_failures(protocol, answered=answered, unanswered=unanswered)

    assert [endpoint.unresponsive for endpoint in row.endpoints] == unresponsive
    assert row.unanswered == len(unanswered)


@pytest.mark.parametrize(("protocol", "refusing"), [("tcp", [True, False]), ("udp", [False] * 2)])
def test_refusal_marks_only_its_tcp_port(protocol: str, refusing: list[bool]) -> None:
    row = row_with_failures(protocol, answered="", unanswered="")

    assert [endpoint.refusing for endpoint in row.endpoints] == refusing


def test_ejected_endpoint_has_a_row_but_no_share() -> None:
    """An endpoint is *ejected* (removed from the rules) when its node is unreachable.

    Its open connections are still shown, but it isn't expected to get a share of the new ones.
    """
    row = row_with_failures("tcp", answered="33", unanswered="", ejected="3")
    last = row.endpoints[-1]

    assert (last.endpoint, last.ejected, last.established) == ("10.64.0.3:81", True, 2)
    assert (row.expected, row.fair, row.established) == ("1/2", True, 2)
