"""Tests for CLI-wide behavior: Ctrl-C handling, command aliases and shared options."""

import signal
import subprocess
import sys
from importlib import metadata

import click
import pytest
from click.testing import CliRunner

from agent.cli.common import Seconds, family_option
from agent.cli.main import cli

#: A script that starts onenth but stalls while importing ``agent.cli``, so that a test can
#: interrupt the import.
SLOW_IMPORT_SCRIPT = """
import sys, time, types
class Slow:
    def find_spec(self, name, *_):
        if name == "agent.cli":
            print("importing", flush=True)
            time.sleep(60)
sys.meta_path.insert(0, Slow())
from agent.__main__ import main
main()
"""


def test_interrupted_command_exits_with_status_130(monkeypatch: pytest.MonkeyPatch) -> None:
    """Ctrl-C prints a one-line error and exits with the conventional status, 128 + SIGINT."""

    @click.command
    def work() -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("agent.cli.main.load_command", lambda _: work)
    done = CliRunner().invoke(cli, ["version"])

    assert done.exit_code == 130
    assert done.output == "Error: interrupted\n"


def test_interrupt_during_imports_prints_no_traceback() -> None:
    with subprocess.Popen(
        [sys.executable, "-c", SLOW_IMPORT_SCRIPT],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        assert process.stdout is not None
        process.stdout.readline()
        process.send_signal(signal.SIGINT)
        _, stderr = process.communicate(timeout=20)

    assert process.returncode == 130
    assert stderr == ""


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("3", 3.0), ("0.5", 0.5), ("30s", 30.0), ("1m30s", 90.0), ("24h", 86400.0)],
)
def test_time_option_accepts_a_duration_or_plain_seconds(text: str, seconds: float) -> None:
    assert Seconds(0.1).convert(text, None, None) == seconds


@pytest.mark.parametrize("text", ["", "nan", "-1", "3x", "50ms", "24h1s"])
def test_invalid_or_out_of_range_time_is_an_error(text: str) -> None:
    with pytest.raises(click.BadParameter):
        Seconds(0.1).convert(text, None, None)


@pytest.mark.parametrize(
    ("arguments", "family"),
    [([], "None"), (["-4"], "IPv4"), (["-6"], "IPv6"), (["--family", "IPv6"], "IPv6")],
)
def test_short_options_select_an_ip_family(arguments: list[str], family: str) -> None:
    @click.command
    @family_option
    def show(family: str | None) -> None:
        click.echo(family or "None")

    assert CliRunner().invoke(show, arguments).output == f"{family}\n"


@pytest.mark.parametrize(
    "url",
    [
        "https://me:secret@api:6443",
        "me:secret@api:6443",
        "https://me:secret/@secret@api",
        "ftp://me:secret@api",
        "https://me:secret@api\tx",
    ],
)
@pytest.mark.parametrize("flags", [[], ["--api-server=other"]], ids=["used", "overridden"])
def test_config_omits_the_password_in_the_api_servers_url(url: str, flags: list[str]) -> None:
    output = CliRunner().invoke(cli, ["config", *flags], env={"ONENTH_API_SERVER": url}).output

    assert "api" in output
    assert "secret" not in output


def test_an_at_sign_in_the_api_servers_path_is_kept() -> None:
    url = "https://gateway:8443/clusters/me@prod"

    assert url in CliRunner().invoke(cli, ["config", f"--api-server={url}"]).output


def test_version_lists_python_iptables() -> None:
    done = CliRunner().invoke(cli, ["version"])

    assert f"python-iptables {metadata.version('python-iptables')}" in done.output.splitlines()
