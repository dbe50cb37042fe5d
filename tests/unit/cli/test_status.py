"""Tests for the agent's ``/statusz`` page and the ``onenth status`` command that displays it."""

import json
import urllib.request
from collections.abc import Iterator

import pytest
import structlog.testing
from aiohttp import web
from click.testing import CliRunner
from msgspec.structs import replace

from agent.cli.main import cli
from agent.cli.status import as_text
from agent.proxy.cluster.objects import Kind
from agent.proxy.cluster.source import ObjectRejected
from agent.proxy.sync.events import OversizedChanged
from agent.report.conditions import FailoverCondition
from agent.report.http.http_server import HttpServer
from agent.report.http.local_http import LocalHttpError, fetch
from agent.report.http.responses import constant, text
from agent.report.status.client import agent_url, decode
from agent.report.status.document import FamilyStatus, OtherNodes, UnprotectedNodes
from agent.report.status.page import status_routes
from tests.support import decoded as cluster
from tests.support.fakes.controller_harness import V4, dual
from tests.support.report.conditions import active
from tests.support.report.failures import failing
from tests.support.report.reporting_harness import ReportingHarness
from tests.support.report.serving import port_of


@pytest.fixture(name="harness")
def _harness() -> ReportingHarness:
    """Return an in-memory agent that has synced one dual-stack Service with two IPv4 endpoints."""
    harness = ReportingHarness()
    harness.list_all(dual(), cluster.endpoint_slice("10.64.0.1", "10.64.0.2"))
    return harness


# Over HTTP -----------------------------------------------------------------------------------


@pytest.fixture(name="server")
def _server(harness: ReportingHarness) -> Iterator[str]:
    """Serve the in-memory agent's ``/statusz`` page, and yield the server's base URL.

    The status lists one invalid Service, shop/bad.
    """
    harness.reporter.observe(ObjectRejected(Kind.SERVICE, cluster.key("bad"), "no good"))
    # Capture the server's logs so that they don't end up in the command's output.
    with structlog.testing.capture_logs():
        server = HttpServer("status", "127.0.0.1:0", status_routes(harness.reporter.status))
        server.start()
        assert port_of(server) is not None
        yield f"http://127.0.0.1:{port_of(server)}"
        server.stop()


def test_statusz_returns_json_by_default(server: str, harness: ReportingHarness) -> None:
    with urllib.request.urlopen(f"{server}/statusz") as response:  # noqa: S310 (http)
        body = response.read()

    assert json.loads(body)["facts"]["node"] == "node-a"
    assert decode(200, body).families == harness.status.families


# The command ---------------------------------------------------------------------------------


def test_status_labels_an_oversized_service(server: str, harness: ReportingHarness) -> None:
    harness.reporter.observe(OversizedChanged({cluster.key("big"): (frozenset({V4}), "too big")}))

    result = CliRunner().invoke(cli, ["status", "--url", server])

    assert "  oversized     shop/big is partially served: too big" in result.output


def test_status_shows_a_summary_within_80_columns(server: str) -> None:
    result = CliRunner().invoke(cli, ["status", "--url", server])

    assert result.exit_code == 0, result.output
    assert all(len(line) <= 80 for line in result.output.splitlines())
    assert "nft 1.8.9" in result.output
    assert "dispatch      flat (one list of rules, as in kube-proxy)" in result.output
    assert "pod traffic   not detected: no traffic is treated as" in result.output
    assert "initial list (3)" in " ".join(result.output.split())
    assert "Service shop/bad" in result.output
    assert "synced 2" in " ".join(result.output.split())


def test_status_prints_json(server: str) -> None:
    result = CliRunner().invoke(cli, ["status", "--url", f"{server}/statusz", "-o", "json"])

    assert json.loads(result.output)["facts"]["iptables"] == "nft 1.8.9"


def test_error_for_an_unreachable_agent_includes_the_url() -> None:
    result = CliRunner().invoke(cli, ["status", "--url", "http://127.0.0.1:9"])

    assert result.exit_code == 2
    assert "no response from http://127.0.0.1:9/statusz: Connection refused" in result.output


@pytest.mark.parametrize("url", ["127.0.0.1:9", "ftp://x", "http://x:notaport", "http://[x/"])
def test_an_invalid_url_is_an_error(url: str) -> None:
    with pytest.raises(LocalHttpError, match=r"not an HTTP URL|port|Invalid IPv6"):
        fetch(url, "/statusz", 0.1)


def test_a_response_that_is_not_an_agent_status_is_an_error(server: str) -> None:
    with pytest.raises(LocalHttpError, match="returned HTTP 404"):
        decode(*fetch(f"{server}/other", "/statusz", 2))
    with pytest.raises(LocalHttpError, match="not an agent's status"):
        decode(200, b'{"kind": "Pod"}')


def test_the_agent_url_is_derived_from_the_bind_address() -> None:
    """A wildcard IP is replaced with the loopback IP of the same family."""
    addresses = ["192.0.2.1:10249", "0.0.0.0:9999", "[::]:9999", "[2001:db8::]:1"]

    assert [agent_url(address, "metricsBindAddress") for address in addresses] == [
        "http://192.0.2.1:10249",
        "http://127.0.0.1:9999",
        "http://[::1]:9999",
        "http://[2001:db8::]:1",
    ]
    with pytest.raises(LocalHttpError, match="metricsBindAddress is empty"):
        agent_url("", "metricsBindAddress")


@pytest.fixture(name="probes")
def _probes() -> Iterator[str]:
    """Run a health server on which /livez passes and /readyz fails, and yield its ``ip:port``."""

    async def not_ready(_: object) -> web.Response:
        return text(503, "not yet")

    routes = {"/livez": constant("ok\n"), "/readyz": not_ready}
    server = HttpServer("health", "127.0.0.1:0", routes)
    server.start()
    yield f"127.0.0.1:{port_of(server)}"
    server.stop()


@pytest.mark.parametrize(
    ("probe", "status", "response"), [("livez", 0, "ok\n"), ("readyz", 1, "not yet\n")]
)
def test_probe_exits_with_0_if_healthy_and_1_otherwise(
    probes: str, probe: str, status: int, response: str
) -> None:
    """Without ``--url``, the command finds the server through the healthzBindAddress setting."""
    env = {"ONENTH_HEALTHZ_BIND_ADDRESS": probes}
    result = CliRunner().invoke(cli, ["status", "--probe", probe], env=env)

    assert (result.exit_code, result.output) == (status, response)


def test_probe_exits_with_1_if_the_agent_is_unreachable() -> None:
    """``--probe`` avoids the usual exit code 2, because Docker's HEALTHCHECK reserves it."""
    result = CliRunner().invoke(cli, ["status", "--probe", "livez", "--url", "http://127.0.0.1:9"])

    assert result.exit_code == 1


def test_long_list_of_problems_is_truncated(harness: ReportingHarness) -> None:
    for number in range(50):
        harness.reporter.observe(ObjectRejected(Kind.SERVICE, cluster.key(f"s{number}"), "no good"))
    lines = list(as_text(harness.status))

    assert "  ... and 45 more" in lines
    assert len(lines) < 60


def test_status_reports_a_conflict_with_another_proxy(harness: ReportingHarness) -> None:
    """The agent suspects another proxy if three periodic checks in a row find its rules changed.

    Each IP family gets its own warning. The test flushes only IPv4 rules, so it expects just one.
    """
    for _ in range(3):
        harness.kernels[V4].flush("nat")
        harness.later(1)
        harness.later(30)

    lines = as_text(harness.status)
    assert sum("another program keeps changing these rules" in line for line in lines) == 1


def test_status_shows_the_failover_state(harness: ReportingHarness) -> None:
    ejected: dict[str, tuple[str, ...]] = {f"shop/web{n}": ("10.64.0.1",) for n in range(7)}
    family = FamilyStatus("IPv4", failover="eject", ejected=ejected)
    conditions = active(FailoverCondition.UNAVAILABLE, error="no nft")
    lines = list(as_text(replace(harness.status, families=(family,), conditions=conditions)))

    assert "  failover      eject, but unavailable: no nft" in lines
    assert "  ejected       shop/web0: 10.64.0.1" in lines
    assert "  ejected       endpoints of 2 more Services (-o json shows all)" in lines


def test_status_names_ejected_and_unanswered_nodes(harness: ReportingHarness) -> None:
    """The agent probes other nodes, and *ejects* dead ones: it stops using their endpoints.

    A node is *unanswered* if it has never replied to a probe, or a firewall blocks the probes.
    """
    nodes = OtherNodes(answering=2, ejected=("w1",), unanswered=7, unanswered_names=(*"abcdef",))
    text = " ".join(" ".join(as_text(replace(harness.status, other_nodes=nodes))).split())

    assert (
        "other nodes 2 of 10 answer probes ejected w1 unanswered a, b, c, d, e and 2 more" in text
    )


def test_status_names_unprotected_nodes(harness: ReportingHarness) -> None:
    """A node is *unprotected* if the agent has no address at which to check that it is alive."""
    nodes = OtherNodes(answering=1, unprotected=(UnprotectedNodes(2, ("a", "b"), "no address"),))
    text = " ".join(" ".join(as_text(replace(harness.status, other_nodes=nodes))).split())

    assert "other nodes 1 of 3 answer probes unprotected a, b: no address" in text


@pytest.mark.parametrize(
    ("fields", "line"),
    [
        ({}, "Healthy: rules are up to date"),
        ({"failing_services": (failing("a/b", "recovered"),)}, "Healthy: rules are up to date"),
        ({"failing_services": (failing("a/b"),)}, "connections fail to a/b: no ready endpoints"),
        ({"other_nodes": OtherNodes(ejected=("w1",))}, "w1 is unreachable"),
    ],
)
def test_the_first_line_says_healthy_only_if_nothing_contradicts_that(
    harness: ReportingHarness, fields: dict[str, object], line: str
) -> None:
    assert next(as_text(replace(harness.status, **fields))) == line
