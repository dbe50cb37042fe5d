"""Tests for how the diagnostic commands, such as ``verify``, read from the API server."""

from __future__ import annotations

import dataclasses
import json
from typing import TYPE_CHECKING

import pytest
from click.testing import CliRunner

from agent.cli.common import print_notes
from agent.cli.main import cli
from agent.config.loader import load
from agent.diagnostics.commands import desired_state, objects
from agent.diagnostics.commands.actual_state import RuleSource
from agent.diagnostics.commands.objects import has_source, node_name, read_objects
from agent.errors import InspectionError
from tests.support.fakes.apiserver import FakeAPIServer, Fault, write_kubeconfig
from tests.support.fakes.dumps import rules_for, sample_store, saved
from tests.support.objects import named_node, service

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from agent.config.settings import Config


@pytest.fixture(name="server")
def _server() -> Iterator[FakeAPIServer]:
    with FakeAPIServer() as server:
        server.put(
            named_node("here"),
            named_node("elsewhere"),
            service("one", "10.96.0.1"),
            service("two", "10.96.0.2"),
        )
        yield server


@pytest.fixture(name="config")
def _config(server: FakeAPIServer, tmp_path: Path) -> Config:
    kubeconfig = write_kubeconfig(tmp_path / "kubeconfig", server)
    return load(f"--kubeconfig={kubeconfig}", "--node-name=here").config


def test_services_and_only_the_local_node_are_read_from_the_api_server(config: Config) -> None:
    result = read_objects(config, print_notes)

    assert sorted(record.key.name for record in result.store) == ["one", "two"]
    assert result.node_names == ("here",)
    assert result.source == "the API server"


def test_denied_access_is_an_error(server: FakeAPIServer, config: Config) -> None:
    server.fail(Fault(status=403), times=None)

    with pytest.raises(InspectionError, match="does not let the agent list"):
        read_objects(config, print_notes)


def test_failing_api_server_is_an_error_after_the_timeout(
    server: FakeAPIServer,
    config: Config,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """Before the timeout, a notice on stderr tells the user what the command is waiting for."""
    monkeypatch.setattr(objects, "LIST_TIMEOUT", 1.5)
    monkeypatch.setattr(objects, "SLOW_NOTICE_SECONDS", 0.5)
    server.fail(Fault(status=500), times=None)

    with pytest.raises(
        InspectionError, match=r"did not respond within 1\.5 s: .*500.*--api-server"
    ):
        read_objects(config, print_notes)
    note = " ".join(capsys.readouterr().err.split())
    assert note.startswith(f"waiting for the API server at {server.url}: ")


def test_notice_about_a_stalled_api_server_says_that_it_has_not_responded(
    server: FakeAPIServer, config: Config, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(objects, "LIST_TIMEOUT", 0.5)
    monkeypatch.setattr(objects, "SLOW_NOTICE_SECONDS", 0)
    server.stall()
    notices: list[str] = []

    with pytest.raises(InspectionError):
        read_objects(config, notices.append)

    assert notices == [f"waiting for the API server at {server.url}: no response yet"]


def test_transient_failure_is_not_reported(
    server: FakeAPIServer, config: Config, capsys: pytest.CaptureFixture[str]
) -> None:
    server.fail(Fault(status=500), times=1)

    assert len(read_objects(config, print_notes).store) == 2
    assert capsys.readouterr().err == ""


def test_verify_compares_with_the_api_server(server: FakeAPIServer, tmp_path: Path) -> None:
    """Given an iptables dump without Service rules, ``verify`` reports every Service as missing."""
    kubeconfig = str(write_kubeconfig(tmp_path / "kubeconfig", server))
    flags = ["--kubeconfig", kubeconfig, "--node-name", "here"]
    empty = "*filter\nCOMMIT\n*nat\n:KUBE-SERVICES - [0:0]\nCOMMIT\n"
    argv = ["verify", "--from-file", "-", "--family", "IPv4", "-o", "json", *flags]
    result = CliRunner().invoke(cli, argv, input=empty)
    report = json.loads(result.output)

    assert result.exit_code == 1
    assert report["source"] == "the API server"
    missing = [
        finding["service"] for finding in report["findings"] if finding["kind"] == "service-missing"
    ]
    assert len(missing) == 2


def test_explain_works_without_the_api_server(
    server: FakeAPIServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """``explain`` warns that the API server timed out, and infers the endpoints from the rules."""
    monkeypatch.setattr(objects, "LIST_TIMEOUT", 0.5)
    server.fail(Fault(status=500), times=None)
    (tmp_path / "saved").write_text(saved(rules_for(sample_store())))
    kubeconfig = str(write_kubeconfig(tmp_path / "kubeconfig", server))
    argv = [
        "explain",
        "shop/web",
        "--from-file",
        str(tmp_path / "saved"),
        "--kubeconfig",
        kubeconfig,
    ]
    result = CliRunner().invoke(cli, argv)

    assert result.exit_code == 0
    assert "did not respond within 0.5 s" in " ".join(result.stderr.split())
    assert "passes to" in result.stdout


def test_reading_objects_requires_a_kubeconfig_an_api_server_or_manifests() -> None:
    config = load().config

    assert not has_source(config)
    assert has_source(dataclasses.replace(config, manifests=("a",)))
    assert has_source(dataclasses.replace(config, api_server="https://a"))
    # No node name needs to be configured, because it defaults to the lowercase hostname.
    assert node_name(config) == node_name(config).lower() != ""


def test_kubeconfig_variable_is_the_last_resort(
    config: Config, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KUBECONFIG", config.client_connection.kubeconfig)
    monkeypatch.setattr(desired_state, "read_actual", lambda *_: [])

    def reads_objects(dump: str = "") -> bool:
        _, found = desired_state.read_actual_and_desired(
            RuleSource(dump), load().config, print_notes
        )
        return found is not None

    assert reads_objects()
    assert not reads_objects("saved.txt")
    assert not objects.fallback_kubeconfig(load("--api-server=https://a").config)

    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "10.96.0.1")
    assert not reads_objects()
