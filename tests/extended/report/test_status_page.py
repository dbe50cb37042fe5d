"""Tests for the ``/statusz`` page: security headers, access control and rendering in Chromium."""

import asyncio
import contextlib
import json
import re
from collections.abc import Iterator
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request
from playwright.sync_api import Page, expect

from agent.addresses import Family
from agent.proxy.cluster.objects import Kind
from agent.proxy.cluster.source import ObjectRejected
from agent.proxy.state.failures import Failure, Reason
from agent.proxy.sync.events import FailuresCounted
from agent.report.conditions import CONDITIONS
from agent.report.http.http_server import HttpServer
from agent.report.http.responses import constant
from agent.report.status.page import status_routes
from tests.support import decoded as cluster
from tests.support.report import chromium
from tests.support.report.conditions import provoke
from tests.support.report.reporting_harness import ReportingHarness
from tests.support.report.serving import port_of

HTML = "<img/src=x/onerror=document.title='broken'>&amp;"


def get_response(path: str, client: str, **headers: str) -> web.Response:
    """Call the GET handler for ``path`` with a mock request from the IP ``client``."""

    async def respond() -> web.StreamResponse:
        request = make_mocked_request("GET", path, headers).clone(remote=client)
        return await status_routes(ReportingHarness().reporter.status)[request.path](request)

    response = asyncio.run(respond())
    assert isinstance(response, web.Response)
    return response


def test_the_page_loads_no_external_resources() -> None:
    """The Content Security Policy allows only the page's own inline script and style.

    The script may send requests to the agent, but nowhere else.
    """
    response = get_response(
        "/statusz", "127.0.0.1", host="localhost", accept="text/html,application/xhtml+xml"
    )
    page = response.text

    digest = r"'sha256-[\w+/]{43}='"
    assert re.fullmatch(
        rf"default-src 'none'; connect-src 'self'; style-src {digest}; script-src {digest};"
        r" frame-ancestors 'none'",
        response.headers["Content-Security-Policy"],
    )
    assert page
    assert not re.search(r"(src|href)=|url\(|@import|innerHTML", page)


@pytest.mark.parametrize("path", ["/statusz", "/statusz/connections"])
@pytest.mark.parametrize("client", ["192.0.2.1", "::ffff:192.0.2.1", "2001:db8::1"])
def test_remote_clients_cannot_read_the_status(path: str, client: str) -> None:
    assert get_response(path, client, host="localhost").status == 403


@pytest.mark.parametrize("path", ["/statusz", "/statusz/connections"])
def test_a_website_cannot_read_the_status(path: str) -> None:
    """The Host header check prevents DNS rebinding.

    A malicious site could point its domain at 127.0.0.1 and reach the agent through the browser of
    someone who is running ``kubectl port-forward``.
    """
    for host in ("example.com:10249", "localhost.example.com", "127.0.0.1.example.com:10249"):
        assert get_response(path, "127.0.0.1", host=host).status == 403


def top_row(number: int, name: str = "", shares: tuple[int, ...] = (50, 50)) -> dict[str, Any]:
    """Build one Service port's row in the JSON output of ``onenth top``.

    ``number`` determines the endpoint IP and the default name. ``shares`` holds the connection
    count of each endpoint.
    """
    total = sum(shares)
    return {
        "family": "IPv4",
        "service": name or f"shop/service-{number}:http",
        "protocol": "tcp",
        "total": total,
        "algorithm": "random",
        "unanswered": 0,
        "established": 0,
        "endpoints": [
            {"endpoint": f"10.64.{number // 250}.{number % 250}:{port}", "total": share,
             "unanswered": 0,
             "proportion": share / total, "established": 0, "unresponsive": False, "ejected": False}
            for port, share in enumerate(shares)
        ],
    }  # fmt: skip


@pytest.fixture(name="page")
def _page() -> Iterator[Page]:
    """Serve a status page with 5,000 Services, and open it in Chromium.

    One Service has failing endpoints. Another has HTML in its name and the most connections.
    The same HTML also appears in the error message for an invalid object.
    """
    rows = [
        *map(top_row, range(4999)),
        top_row(5000, f"shop/{HTML}", (600, 300, 100)),
    ]
    rows[7]["endpoints"][0]["ejected"] = rows[7]["endpoints"][1]["unresponsive"] = True
    harness = ReportingHarness()
    harness.list_all(
        cluster.service(
            "local",
            type="NodePort",
            externalTrafficPolicy="Local",
            ports=[{"port": 80, "nodePort": 30080}],
        )
    )
    with contextlib.ExitStack() as stack:
        harness.reporter.observe(ObjectRejected(Kind.SERVICE, cluster.key("bad"), HTML))
        refused = Failure(cluster.key("db"), "5432/TCP", Reason.REFUSED)
        harness.reporter.observe(FailuresCounted(Family.V4, {refused: 3}))
        connections = constant(json.dumps({"rows": rows, "hidden": 70}))
        routes = status_routes(harness.reporter.status) | {"/statusz/connections": connections}
        server = HttpServer("status", "127.0.0.1:0", routes)
        server.start()
        stack.callback(server.stop)
        page = stack.enter_context(
            chromium.open_page(f"http://127.0.0.1:{port_of(server)}/statusz")
        )
        page.locator("#list a").first.wait_for()
        yield page


def test_html_in_names_and_errors_is_shown_as_text(page: Page) -> None:
    """Markup in a Service name or an error message must not create elements or run scripts.

    The test also checks the row order: Services with failing endpoints come first,
    then the busiest.
    """
    failing, busiest = (page.locator("#list a").nth(n).inner_text().split("\n") for n in (0, 1))

    assert failing[1] == "1 unresponsive · 1 ejected · 2 endpoints, tcp, IPv4"
    assert busiest[:2] == [f"shop/{HTML}", "3 endpoints, tcp, IPv4"]
    assert busiest[-3:] == ["60.0%", "30.0%", "10.0%"]
    expect(page.locator("#problems")).to_contain_text(HTML)
    expect(page).to_have_title("onenth on node-a")
    expect(page.locator("img")).to_have_count(0)
    assert chromium.errors(page) == []


def test_the_page_stays_usable_with_thousands_of_services(page: Page) -> None:
    """Only rows in or near the viewport are rendered. Scrolling or searching reveals the others."""
    services = page.locator("#list a")
    assert services.count() < 30

    page.evaluate("scrollTo(0, document.body.scrollHeight)")
    expect(page.locator("#list")).to_contain_text("shop/service-4998:http")

    page.get_by_role("searchbox").fill("service-4321")
    expect(services).to_have_count(1)
    expect(services).to_contain_text("shop/service-4321:http")


def test_the_page_says_how_many_idle_ports_it_leaves_out(page: Page) -> None:
    expect(page.locator("#numbers")).to_contain_text("70idle ports not shown")


def test_a_link_cannot_add_to_the_suggested_command(page: Page) -> None:
    page.evaluate("location.hash = 'shop/web;reboot'")

    expect(page.locator("dialog h1")).to_have_text("shop/web;reboot")
    expect(page.locator("pre")).to_have_text(
        "kubectl onenth explain svc/NAME -n NAMESPACE --connect"
    )


def test_the_page_names_local_services_if_pods_are_not_recognized(page: Page) -> None:
    expect(page.locator("#problems")).to_contain_text("shop/local: pods are not recognized")


def test_the_page_names_a_failing_service(page: Page) -> None:
    text = "shop/db 5432/TCP: refused, 3 connections since 20"
    expect(page.locator("#problems")).to_contain_text(text)


def test_the_page_shows_every_condition() -> None:
    harness = ReportingHarness()
    for condition in CONDITIONS:
        provoke(harness, condition)
    status = harness.status
    routes = status_routes(lambda _: status) | {"/statusz/connections": constant('{"rows": []}')}
    server = HttpServer("status", "127.0.0.1:0", routes)
    server.start()
    try:
        with chromium.open_page(f"http://127.0.0.1:{port_of(server)}/statusz") as page:
            assert len({each.reason for each in status.conditions}) == len(CONDITIONS)
            for each in status.conditions:
                expect(page.locator("#problems")).to_contain_text(each.summary + each.details[0])
    finally:
        server.stop()
