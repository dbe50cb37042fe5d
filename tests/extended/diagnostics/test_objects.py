"""Tests for how the diagnostic commands, such as ``verify``, read from the API server."""

from __future__ import annotations

import dataclasses
import secrets
import shutil
from typing import TYPE_CHECKING

import pytest
from click.testing import CliRunner

from agent.cli.common import print_notes
from agent.cli.main import cli
from agent.cluster import credentials
from agent.config.loader import load
from agent.diagnostics.commands import desired_state, objects
from agent.diagnostics.commands.actual_state import RuleSource
from agent.diagnostics.commands.objects import has_source, node_name, read_objects
from kubectl_onenth.api.kubeconfig import load_context
from agent.errors import InspectionError
from tests.support.fakes.apiserver import FakeAPIServer, Fault, write_kubeconfig
from tests.support.fakes.dumps import rules_for, sample_store, saved
from tests.support.objects import named_node, service
from tests.support.paths import ROOT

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


def test_kubeconfig_variable_alone_is_ignored_for_a_dump(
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


def test_kubeconfig_variable_can_list_several_files(
    config: Config, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As in kubectl, missing files are skipped and the first current context wins."""
    last = tmp_path / "last"
    last.write_text("current-context: another", "utf-8")
    paths = f"{tmp_path}/missing:{config.client_connection.kubeconfig}:{last}"
    monkeypatch.setenv("KUBECONFIG", paths)

    assert read_objects(load().config, print_notes).has_services


def test_kubeconfig_defaults_to_the_one_in_the_home_directory(
    server: FakeAPIServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / ".kube").mkdir()
    write_kubeconfig(tmp_path / ".kube/config", server)
    monkeypatch.setenv("HOME", str(tmp_path))

    assert read_objects(load().config, print_notes).has_services


def test_kubeconfig_flag_overrides_the_variable(
    config: Config, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KUBECONFIG", "missing")

    assert read_objects(config, print_notes).has_services


def test_kubeconfig_variable_overrides_the_service_account(
    config: Config, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KUBECONFIG", config.client_connection.kubeconfig)
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    monkeypatch.setenv("KUBERNETES_SERVICE_PORT", "1")

    assert read_objects(load().config, print_notes).has_services


def test_api_server_flag_overrides_the_server_in_the_default_kubeconfig(
    config: Config, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KUBECONFIG", config.client_connection.kubeconfig)

    with FakeAPIServer() as other:
        other.put(service("three", "10.96.0.3"))
        result = read_objects(load(f"--api-server={other.url}").config, print_notes)

    assert [record.key.name for record in result.store] == ["three"]


def test_default_credentials_are_not_sent_to_an_http_api_server(
    server: FakeAPIServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = write_kubeconfig(tmp_path / "config", server, token=secrets.token_hex())
    path.write_text(path.read_text("utf-8").replace("http://", "https://"), "utf-8")
    monkeypatch.setenv("KUBECONFIG", str(path))

    assert load_context("", "").log_in(server.url).configuration.api_key == {}


@pytest.mark.parametrize("kubeconfig", ["", "missing", "/dev/null"])
def test_in_a_pod_the_rules_are_compared_with_the_cluster_by_default(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kubeconfig: str
) -> None:
    """Observe mode depends on this, because it doesn't set ``apiServer``."""
    tls = ROOT / "tests/data/tls"
    shutil.copy(tls / "ca.pem", tmp_path / "ca.crt")
    (tmp_path / "token").write_text("pod", "utf-8")
    monkeypatch.setattr(credentials, "SERVICE_ACCOUNT", tmp_path)
    monkeypatch.setattr(desired_state, "read_actual", lambda *_: [])
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("KUBECONFIG", kubeconfig)
    config = load("--tls-server-name=kubernetes.default.svc").config

    with FakeAPIServer(tls=(tls / "server.pem", tls / "server.key")) as server:
        server.put(service("one", "10.96.0.1"))
        monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
        monkeypatch.setenv("KUBERNETES_SERVICE_PORT", server.url.rpartition(":")[2])
        _, found = desired_state.read_actual_and_desired(RuleSource(""), config, print_notes)

    assert found is not None
    assert found.has_services


def test_kubeconfig_flag_can_precede_the_subcommand() -> None:
    result = CliRunner().invoke(cli, ["--kubeconfig", "/etc/staging.conf", "config"])

    assert "/etc/staging.conf" in result.stdout
