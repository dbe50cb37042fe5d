"""Tests ``onenth top`` against real connections and conntrack entries.

The ``node`` fixture has the iptables rules for default/web, a dual-stack Service with three
endpoints whose cluster IPs are ``VIPS``. No agent is running.
"""

import json
import os
import pty
import re
import signal
import subprocess
import sys
from typing import Any
from unittest import mock

import pytest

from agent.addresses import Family
from agent.cli.top import lines
from agent.diagnostics.readers.iptables import find_iptables_rules
from agent.diagnostics.top.meter import ConnectionMeter
from agent.linux.conntrack import ConntrackEntry, client_of, seconds_left
from agent.linux.subprocess_runner import SubprocessRunner
from tests.support.commands import onenth
from tests.support.netns.connections import no_connection_fails
from tests.support.netns.node_with_rules import VIPS, Node
from tests.support.paths import ROOT


def _rows_by_family(screen: dict[str, Any]) -> dict[str, dict[str, Any]]:
    return {row["family"]: row for row in screen["rows"]}


def _meter(node: Node) -> ConnectionMeter:
    reader = node.namespace.call(find_iptables_rules, node.backend, SubprocessRunner())
    assert reader
    return ConnectionMeter(reader, [Family.V4])


def _call(node: Node, count: int) -> None:
    assert node.testbed.connect(node.testbed.client, VIPS[0], 80, count=count).answered == count


@pytest.fixture(autouse=True)
def _empty_conntrack(node: Node) -> None:
    """Keep ``top`` from taking an earlier test's connections as proof that an endpoint replies."""
    node.namespace.run(["conntrack", "-F"])


def test_top_counts_connections_by_endpoint(node: Node) -> None:
    client = node.testbed.start_client(node.testbed.client, VIPS[1], 80, count=30, hold=True)
    tally = client.tally()
    screen = json.loads(node.onenth("top", "--once", "--interval", "0.1", "-o", "json").stdout)
    client.close()

    names = {f"[{pod.ips[1]}]:8080": pod.name for pod in node.testbed.pods}
    parts = _rows_by_family(screen)["IPv6"]["endpoints"]
    assert screen["backend"] == node.backend
    for field in ("total", "established"):
        assert {names[e["endpoint"]]: e[field] for e in parts if e[field]} == tally.answers


@pytest.mark.parametrize(
    ("before", "after", "total"),
    [
        (("TIME_WAIT", 100), ("TIME_WAIT", 119), 2),
        (("TIME_WAIT", 100), ("ESTABLISHED", 90), 2),
        (("TIME_WAIT", 100), ("TIME_WAIT", 40), 1),
        (("ESTABLISHED", 100), ("TIME_WAIT", 119), 1),
    ],
    ids=["closed again", "reopened", "still closed", "has just closed"],
)
def test_top_counts_a_connection_that_reuses_a_closed_ones_port(
    node: Node, before: tuple[str, int], after: tuple[str, int], total: int
) -> None:
    """Each conntrack entry is ``(TCP state, seconds until expiry)``."""
    meter = _meter(node)
    totals = []
    for state, left in (before, after):
        entry = f"-I -p tcp --state {state} -s 192.0.2.9 -d {VIPS[0]} --sport 1 --dport 80"
        entry += f" --dst-nat {node.testbed.pods[0].ips[0]}:8080 -t {left} -u SEEN_REPLY"
        node.namespace.run(["conntrack", "-F"])
        node.namespace.run(["conntrack", *entry.split()])
        totals += [row.total for row in node.namespace.call(meter.read).rows]

    assert totals == [1, total]


def test_busy_client_marks_the_rate_for_one_reading_and_the_total_for_good(node: Node) -> None:
    meter = _meter(node)
    node.namespace.call(meter.start)
    marks = []
    for count in (100, 1500, 0):
        _call(node, count)
        marks += [row.lower_bounds for row in node.namespace.call(meter.read).rows]

    assert marks == [(), ("per_second", "total"), ("total",)]


def test_client_with_few_ports_marks_the_figures_in_the_table(node: Node) -> None:
    meter = _meter(node)
    for pod in node.testbed.pods[:2]:
        entry = f"-I -p tcp --state TIME_WAIT -s 192.0.2.9 -d {VIPS[0]} --sport 1 --dport 80"
        entry += f" --dst-nat {pod.ips[0]}:8080 -t 100 -u SEEN_REPLY"
        node.namespace.run(["conntrack", "-F"])
        node.namespace.run(["conntrack", *entry.split()])
        reading = node.namespace.call(meter.read)

    _, (line, _) = lines(reading, endpoints=False)
    assert re.match(r"default/web:http +≥[\d.]+ +≥2 +0 ", line)


def test_interval_that_outlasts_closed_connections_marks_the_figures(node: Node) -> None:
    meter = _meter(node)
    node.namespace.call(meter.start)
    _call(node, 3)

    with mock.patch("agent.linux.sysctl.tcp_timeouts", return_value={"time_wait": 0, "close": 0}):
        (row,) = node.namespace.call(meter.read).rows

    assert row.lower_bounds == ("per_second", "total")


def test_top_shows_the_rate_of_new_connections(node: Node) -> None:
    """Under continuous traffic, the endpoints' rates add up to the Service port's rate."""
    with no_connection_fails(node.testbed, (VIPS[0], 80)):
        screen = node.onenth("top", "--once", "--interval", "2", "-o", "json").stdout
    row = _rows_by_family(json.loads(screen))["IPv4"]

    assert row["per_second"] > 0
    assert (
        abs(sum(endpoint["per_second"] for endpoint in row["endpoints"]) - row["per_second"]) < 0.1
    )


def test_top_fits_80_columns_and_can_be_filtered(node: Node) -> None:
    """Piped output has no color codes. If the filter matches no Service, ``top`` says so."""
    shown = node.onenth("top", "--once", "--interval", "0.1", "--filter", "def*web*").stdout
    nothing = node.onenth("top", "--once", "--interval", "0.1", "--filter", "other").stdout

    assert all(len(line) <= 80 for line in shown.splitlines())
    assert "\x1b" not in shown
    assert shown.count("default/web:http") == 2
    assert "none of 2 Services matches the filter" in nothing


def test_json_output_has_one_line_per_interval(node: Node) -> None:
    command = ["env", f"PYTHONPATH={ROOT}", sys.executable, "-m", "agent", "top", "-o", "json"]
    with node.namespace.popen([*command, "--interval", "0.1"], stdout=subprocess.PIPE) as watching:
        assert watching.stdout is not None
        screens = [json.loads(watching.stdout.readline()) for _ in range(2)]
        watching.terminate()

    assert [len(screen["rows"]) for screen in screens] == [2, 2]


def test_top_redraws_a_terminal_and_restores_it_on_ctrl_c(node: Node) -> None:
    """Two Services and their endpoints need nine lines, so five lines don't suffice."""
    command = ["env", f"PYTHONPATH={ROOT}", "TERM=xterm", "LINES=5", sys.executable, "-m", "agent"]
    ours, theirs = pty.openpty()
    shown = b""
    with node.namespace.popen([*command, "top", "--interval", "0.1"], stdout=theirs) as watching:
        while shown.count(b"Services in total") < 2:
            shown += os.read(ours, 4096)
        watching.send_signal(signal.SIGINT)
        while not shown.endswith(b"\x1b[?1049l"):  # leaves the alternate screen
            shown += os.read(ours, 4096)
    os.close(ours)
    os.close(theirs)

    start, first, *_ = shown.split(b"\x1b[H")  # moves to the top left corner
    assert watching.returncode == 0
    assert start.startswith(b"\x1b[?1049h")
    assert first.count(b"\n") == 4


def test_top_flags_an_unresponsive_endpoint(node: Node) -> None:
    """A pod that drops all packets is flagged ``NO ANSWER``, and so is its Service port."""
    dead = node.testbed.pods[0]
    drop = "table ip f { chain c { type filter hook input priority 0; policy drop; }; }"
    dead.namespace.run(["nft", drop])
    try:
        client = node.testbed.client
        tally = node.testbed.connect(client, VIPS[0], 80, count=60, concurrency=60, timeout=0.9)
        shown = node.onenth("top", "--once", "--interval", "0", "-4").stdout
    finally:
        dead.namespace.run(["nft", "delete table ip f"])
        node.namespace.run(["conntrack", "-F"])
    marked = [line.split() for line in shown.splitlines() if line.endswith("NO ANSWER")]

    assert [columns[0] for columns in marked] == ["default/web:http", f"{dead.ips[0]}:8080"]
    assert int(marked[1][4]) == 60 - tally.answered


@pytest.mark.parametrize(
    ("entries", "is_marked"),
    [
        ([("SYN_SENT", 9, 119)], True),
        ([("SYN_SENT", 9, 119), ("TIME_WAIT", 8, 119)], False),
        ([("SYN_SENT", 9, 119), ("TIME_WAIT", 8, 100)], True),
        ([("SYN_SENT", 9, 119), ("TIME_WAIT", 8, 119), ("TIME_WAIT", 9, 119)], True),
        ([("ESTABLISHED", 9, 299)], False),
    ],
    ids=["silent", "denied", "answered long ago", "has just died", "forgotten connection"],
)
def test_top_flags_an_endpoint_only_if_it_ignores_syns_from_allowed_clients(
    node: Node, entries: list[tuple[str, int, int]], *, is_marked: bool
) -> None:
    """``top`` flags an endpoint as ``NO ANSWER`` if conntrack shows an unanswered SYN to it.

    There is one exception. If the endpoint has replied in the last 10 s, but only to other clients,
    then a NetworkPolicy is probably blocking this client, and the endpoint isn't flagged.

    An ESTABLISHED entry without a reply doesn't count as an unanswered SYN. It is a connection that
    conntrack picked up midstream.

    Each conntrack entry is ``(TCP state, last octet of the client IP, seconds until expiry)``.
    TIME_WAIT entries represent connections that got a reply. SYN_SENT and TIME_WAIT both time out
    after 120 s, so an entry with 119 s left is 1 s old, and one with 100 s left is 20 s old.
    """
    node.namespace.run(["conntrack", "-F"])
    try:
        for port, (state, client, left) in enumerate(entries, 1):
            entry = f"-I -p tcp --state {state} -s 192.0.2.{client} -d {VIPS[0]} --sport {port}"
            entry += f" --dport 80 --dst-nat {node.testbed.pods[0].ips[0]}:8080 -t {left}"
            entry += " -u SEEN_REPLY" if state == "TIME_WAIT" else ""
            node.namespace.run(["conntrack", *entry.split()])
        shown = node.namespace.call(lambda: onenth("top", "--once", "--interval=0", "-4"))
    finally:
        node.namespace.run(["conntrack", "-F"])

    assert ("NO ANSWER" in shown.stdout) is is_marked


def test_top_ignores_old_unanswered_entries(node: Node) -> None:
    """``top`` flags an endpoint as ``NO ANSWER`` only if the unanswered SYN is recent.

    ``top`` infers a conntrack entry's age from the time left until it expires. However, onenth
    shortens the timeout of connection attempts that it may retry, which makes them look old. Such
    attempts are listed in the nftables set ``connecting``, so ``top`` treats that set's members as
    recent.

    Here, each of the three endpoints has one entry. The first entry is a minute old, and the other
    two are about to expire. Only the third is in ``connecting``, so only its endpoint is flagged.
    """
    first, second, third = (pod.ips[0] for pod in node.testbed.pods)
    entry = f"-I -p tcp --state SYN_SENT -s 192.0.2.9 -d {VIPS[0]} --sport {{0}} --dport 80"
    entry += " --dst-nat {1}:8080 -t {2}"
    retried = (
        "table ip onenth-failover { set connecting { typeof ip saddr . tcp sport . ip daddr"
        f" . tcp dport; elements = {{ 192.0.2.9 . 3 . {VIPS[0]} . 80 }}; }}; }}"
    )
    node.namespace.run(["nft", retried])
    try:
        for port, ip in enumerate((first, second, third), 1):
            node.namespace.run(["conntrack", *entry.format(port, ip, 60).split()])
        with mock.patch(
            "agent.linux.conntrack.seconds_left",
            side_effect=_fake_seconds_left,
        ):
            shown = node.namespace.call(lambda: onenth("top", "--once", "--interval=0", "-4"))
    finally:
        node.namespace.run(["nft", "delete table ip onenth-failover"])
        node.namespace.run(["conntrack", "-F"])
    rows = [line.split() for line in shown.stdout.splitlines()[2:]]

    assert [(row[4], "ANSWER" in row) for row in rows] == [("1", False), ("1", False), ("1", True)]


def _fake_seconds_left(entry: ConntrackEntry) -> int:
    """Make every conntrack entry appear about to expire, except the one from client port 1."""
    return seconds_left(entry) if client_of(Family.V4, entry)[1] == 1 else 0
