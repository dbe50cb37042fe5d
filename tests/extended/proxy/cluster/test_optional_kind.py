"""Tests for watching ServiceCIDRs, an optional kind that the agent can work without."""

from collections.abc import Callable
from typing import Any

import pytest

from agent.proxy.cluster.api_source import ApiSource
from agent.proxy.cluster.objects import Kind
from agent.proxy.cluster.source import ListReplaced
from tests.extended.proxy.cluster.api_client import Sink
from tests.support.fakes.apiserver import FakeAPIServer, Fault
from tests.support.objects import service_cidr


@pytest.mark.parametrize("status", [401, 403, 404])
def test_failure_to_list_service_cidrs_is_not_fatal(
    server: FakeAPIServer, source: Callable[..., tuple[ApiSource, Sink]], status: int
) -> None:
    """``ApiSource`` retries promptly, and delivers the ServiceCIDRs once a request succeeds."""
    server.put(service_cidr("kubernetes", "10.96.0.0/16"))
    server.fail(Fault(status=status), plural="servicecidrs", times=3)
    _, sink = source(service_cidrs=True, unavailable_cap=3600.0)
    sink.wait(lambda: sink.names(Kind.SERVICE_CIDR) == {"kubernetes"})


@pytest.mark.parametrize("status", [403, 404])
def test_unavailable_service_cidrs_cause_one_empty_list_and_one_warning(
    server: FakeAPIServer,
    source: Callable[..., tuple[ApiSource, Sink]],
    logs: list[Any],
    status: int,
) -> None:
    server.fail(Fault(status=status), plural="servicecidrs", times=None)
    _, sink = source(service_cidrs=True)
    sink.wait(lambda: len(server.seen("list", "servicecidrs")) >= 4)

    assert sink.of(Kind.SERVICE_CIDR) == [ListReplaced(Kind.SERVICE_CIDR, ())]
    assert [line["log_level"] for line in logs if line.get("kind") == "ServiceCIDR"] == ["warning"]


def test_brief_denial_keeps_the_known_service_cidrs(
    server: FakeAPIServer, source: Callable[..., tuple[ApiSource, Sink]]
) -> None:
    """A restarting API server denies a few requests, which must not deliver an empty list."""
    server.put(service_cidr("kubernetes", "10.96.0.0/16"))
    _, sink = source(service_cidrs=True)
    sink.wait(lambda: server.watching("servicecidrs"))
    server.fail(Fault(status=403), plural="servicecidrs", times=3)
    server.cut()
    sink.wait(lambda: sink.lists(Kind.SERVICE_CIDR) == 2)

    first, second = sink.of(Kind.SERVICE_CIDR)
    assert second == first
