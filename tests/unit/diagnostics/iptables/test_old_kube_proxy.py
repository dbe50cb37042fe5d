"""Tests for ``onenth verify`` and ``onenth explain`` on iptables dumps from older kube-proxies.

``verify`` doesn't support the rule layout of 1.25 and earlier, but ``explain`` does.
"""

from __future__ import annotations

import pytest

from tests.support.commands import onenth
from tests.support.kube_proxy_dumps import KUBE_PROXY_DUMPS

UNSUPPORTED = ["1.18", "1.21", "1.23", "1.24", "1.25"]


def recorded_dump(version: str) -> str:
    return (KUBE_PROXY_DUMPS / f"iptables-{version}.txt").read_text()


@pytest.fixture(name="dump", params=[*UNSUPPORTED, "1.29"])
def _dump(request: pytest.FixtureRequest) -> str:
    return recorded_dump(request.param)


def test_explain_handles_an_unnamed_port(dump: str) -> None:
    text = onenth("explain", "shop/cart", "--from-file", "-", stdin=dump).stdout

    assert "1/2  passes to 10.64.1.21:8080, source IP preserved" in text


def test_explaining_a_service_without_endpoints_requires_the_filter_table(dump: str) -> None:
    """Such a Service has only a REJECT rule, so it doesn't appear in a dump of the nat table."""
    nat = "".join(dump[dump.index("*nat") :].partition("COMMIT\n")[:2])

    result = onenth("explain", "shop/empty", "--from-file", "-", stdin=nat)

    assert "The dump is missing the filter table" in result.output
