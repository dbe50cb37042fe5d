"""The status page in a browser, on a node with real connections."""

from __future__ import annotations

import json
import sys
from typing import TYPE_CHECKING

from hack.browser import Browser
from tests import programs
from tests.kernel.running import environment, fetch
from tests.kernel.shapes import endpoint, endpoint_slice, service

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.kernel.smallcluster import SmallCluster

PAGE = "http://127.0.0.1:10249/statusz"
VIP = "10.96.3.1"
ROW = "#list a[href='#default%2Fpage']"


def test_the_page_shows_shares_and_traces(
    clusters: Callable[[str, str], SmallCluster],
) -> None:
    """It shows where 1,000 connections went. A click shows the output of ``onenth explain``."""
    programs.require("chromium")
    cluster = clusters("nft", "flat")
    bed = cluster.bed
    endpoints = [endpoint(pod.ips[0]) for pod in bed.pods]
    with (
        cluster.putting(service("page", VIP), endpoint_slice("page", *endpoints)),
        Browser(bed.node.popen) as browser,
    ):
        browser.open(PAGE)
        browser.wait(f'document.querySelector("{ROW}")')

        answers = bed.connect(bed.client, VIP, 80, count=1000).answers
        browser.wait(f'document.querySelector("{ROW}").innerText.includes("1,000")')
        row = browser.run(f'document.querySelector("{ROW}").innerText').split("\n")
        assert sorted(row[-3:]) == sorted(f"{count / 10:.1f}%" for count in answers.values())

        browser.click(ROW)
        browser.wait("document.querySelector('pre').innerText.includes('Each new connection')")
        command = [sys.executable, "-m", "agent", "explain", "default/page"]
        variables = [f"{name}={value}" for name, value in environment().items()]
        trace = bed.node.run(["env", *variables, *command]).stdout
        assert browser.run("document.querySelector('pre').textContent") == trace
        assert browser.errors == []


def test_requests_share_a_reading(clusters: Callable[[str, str], SmallCluster]) -> None:
    """The second request, a moment later, does not read the counters again."""
    cluster = clusters("nft", "flat")
    bed = cluster.bed
    endpoints = [endpoint(pod.ips[0]) for pod in bed.pods]
    with cluster.putting(service("page", VIP), endpoint_slice("page", *endpoints)):
        bodies = []
        for _ in range(3):  # the first reading can be an earlier test's, and expire
            bodies.append(fetch(bed.node, f"{PAGE}/connections", timeout=60).body)
            bed.connect(bed.client, VIP, 80, count=1)

    assert json.loads(bodies[-1])["rows"]
    assert len(set(bodies)) < 3
