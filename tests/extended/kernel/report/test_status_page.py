"""Test the agent's /statusz web page and its connection counts, on a node with real traffic."""

import json
from collections.abc import Callable

from playwright.sync_api import expect

from tests.support.netns.connections import call
from tests.support.netns.running import fetch
from tests.support.netns.small_cluster import SmallCluster
from tests.support.objects import endpoint, endpoint_slice, service
from tests.support.report import chromium
from tests.support.wait import until

PAGE = "http://127.0.0.1:10249/statusz"
VIP = "10.96.3.1"
ROW = "#list a[href='#default%2Fpage']"


def test_page_shows_connection_distribution_and_explain_command(
    clusters: Callable[[str, str], SmallCluster],
) -> None:
    """In Chromium, the Service's row shows each endpoint's share of 1,000 connections.

    Clicking the row shows the command that explains the Service.
    """
    cluster = clusters("nft", "flat")
    testbed = cluster.testbed
    endpoints = [endpoint(pod.ips[0]) for pod in testbed.pods]

    def browse() -> None:
        with chromium.open_page(PAGE) as page:
            row = page.locator(ROW)
            row.wait_for()

            answers = testbed.connect(testbed.client, VIP, 80, count=1000).answers
            expect(row).to_contain_text("1,000")
            shares = row.inner_text().split("\n")[-3:]
            assert sorted(shares) == sorted(f"{count / 10:.1f}%" for count in answers.values())

            row.click()
            expect(page.locator("pre")).to_have_text(
                "kubectl onenth explain svc/page -n default --connect"
            )
            assert chromium.errors(page) == []

    with cluster.putting(service("page", VIP), endpoint_slice("page", *endpoints)):
        testbed.node.call(browse)


def test_consecutive_requests_get_cached_connection_counts(
    clusters: Callable[[str, str], SmallCluster],
) -> None:
    """A connection made between two back-to-back requests doesn't show in the second response."""
    cluster = clusters("nft", "flat")
    testbed = cluster.testbed
    endpoints = [endpoint(pod.ips[0]) for pod in testbed.pods]
    with cluster.putting(service("page", VIP), endpoint_slice("page", *endpoints)):

        def cached_response() -> str:
            """Fetch the counts before and after a connection, and return them if they are equal.

            If the cache expired in between or doesn't include the Service yet, return an empty
            string so that ``until`` tries again.
            """
            first = fetch(testbed.node, f"{PAGE}/connections").body
            assert testbed.client.call(call, (VIP, 80)).startswith("pod-")
            second = fetch(testbed.node, f"{PAGE}/connections").body
            return first if first == second and "default/page" in first else ""

        assert json.loads(until(cached_response))["rows"]
