"""Tests for how ``onenth verify`` treats a missing ``onenth-failover`` nftables table.

The table holds the rules for retrying failed connections on another endpoint. It should exist
unless the ``failover`` setting (the *failover level*) is ``none``. If an agent is running,
``verify`` takes the level from the agent's status instead of from the configuration.
"""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING

import msgspec
import pytest

from agent.config.click_options import default_config
from agent.diagnostics.commands.failover import check_missing_table
from agent.serve.agent_status import FamilyStatus
from agent.serve.http_server import HttpServer
from agent.serve.responses import constant
from agent.state.model import FailoverLevel, Family

if TYPE_CHECKING:
    from collections.abc import Iterator

    from agent.config.settings import Config


@pytest.fixture(name="config")
def _config(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Config]:
    """Start a fake agent status server, and yield a configuration that points to it.

    The server's ``/statusz`` reports a single IP family, whose status is the fixture's parameter.
    """
    monkeypatch.setattr("agent.diagnostics.commands.failover.agent_is_running", lambda: True)
    body = msgspec.json.encode({"families": [request.param]}).decode()
    server = HttpServer("status", "127.0.0.1:0", {"/statusz": constant(body)})
    server.start()
    yield dataclasses.replace(default_config(), metrics_bind_address=f"127.0.0.1:{server.port}")
    server.stop()


@pytest.mark.parametrize(
    ("config", "findings", "warnings"),
    [
        (
            FamilyStatus("IPv4", failover="eject"),
            ["the table is missing, but failover is eject"],
            [],
        ),
        (FamilyStatus("IPv4", failover="none"), [], []),
        (FamilyStatus("IPv6", failover="retry"), [], []),
        (
            FamilyStatus("IPv4", failover="retry", failover_error="no nft"),
            [],
            ["IPv4 failover is unavailable: no nft"],
        ),
    ],
    indirect=["config"],
)
def test_agent_status_overrides_the_configured_failover_level(
    config: Config, findings: list[str], warnings: list[str]
) -> None:
    result = check_missing_table(Family.V4, config, FailoverLevel.RETRY)

    assert [finding.text for finding in result.findings] == findings
    assert list(result.warnings) == warnings
