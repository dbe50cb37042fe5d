"""Tests for the commands' help and usage errors."""

import json
import shlex
from pathlib import Path

import click
import pytest

from agent.cli.main import COMMANDS, load_command
from agent.proxy.config.click_options import SETTINGS
from agent.proxy.config.config_file import FileContent
from tests.support.commands import onenth
from tests.support.objects import service


def fits_80_columns(text: str) -> bool:
    return all(len(line) <= 80 for line in text.splitlines())


@pytest.mark.parametrize("command", COMMANDS)
def test_each_command_summary_matches_the_first_line_of_its_help(command: str) -> None:
    assert (load_command(command).help or "").startswith(f"{COMMANDS[command]}\n")


@pytest.mark.parametrize("command", COMMANDS)
def test_every_help_has_an_example_and_fits_80_columns(command: str) -> None:
    result = onenth(command, "--help")

    assert result.exit_code == 0
    assert f"Example: onenth {command}" in result.output or "| onenth" in result.output
    assert fits_80_columns(result.output)


def _examples() -> list[str]:
    """Return the arguments after ``onenth`` in every "Example:" line of the commands' help."""
    lines = [
        line.partition("Example: ")[2]
        for command in map(load_command, COMMANDS)
        for line in (command.help or "").splitlines()
        if "Example: " in line
    ]
    return sorted(line.partition("onenth ")[2].partition(" > ")[0] for line in lines)


@pytest.mark.parametrize("example", _examples())
def test_every_example_has_valid_options(example: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agent.proxy.config.loader.read_file", lambda _: FileContent({}, []))
    name, *words = shlex.split(example)
    command = load_command(name)

    with command.make_context(name, words):
        pass


@pytest.mark.parametrize("example", [text for text in _examples() if "render -f ./" in text])
def test_file_based_examples_run_successfully(
    example: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "manifests").mkdir()
    (tmp_path / "manifests/web.json").write_text(json.dumps(service("web", "10.96.0.1")), "utf-8")
    monkeypatch.chdir(tmp_path)

    result = onenth(*shlex.split(example))

    assert result.exit_code == 0, result.output
    assert result.output


@pytest.mark.parametrize(
    "target", ["svc/", "a/b/c", "1.2.3.4:0", "1.2.3.4:", "70000", "1.2.3.4:80/icmp", ""]
)
def test_an_invalid_target_is_a_usage_error(target: str) -> None:
    result = onenth("explain", target)

    assert (result.exit_code, repr(target) in result.stderr) == (2, True)


def test_kubeconfig_flag_can_precede_the_subcommand() -> None:
    assert "/etc/staging.conf" in onenth("--kubeconfig", "/etc/staging.conf", "config").stdout


def test_a_misspelled_command_gets_a_suggestion() -> None:
    assert "Did you mean 'status'?" in onenth("sttaus").stderr


@pytest.mark.parametrize("command", ["run", "config"])
def test_every_setting_is_listed_under_a_topic(command: str) -> None:
    own_options, _, topics = onenth(command, "--help").output.partition("\nSource of Services:\n")

    assert "--help" in own_options
    assert [key for key, setting in SETTINGS.items() if setting.opts[0] not in topics] == []


def test_command_summaries_are_not_truncated() -> None:
    listed = onenth("--help").output.partition("Commands:\n")[2]

    assert len(listed.splitlines()) == len(COMMANDS)
    assert all(line.endswith(".") and not line.endswith("..") for line in listed.splitlines())


def test_every_option_has_help_text() -> None:
    undocumented = [
        (name, option.opts)
        for name in COMMANDS
        for option in load_command(name).params
        if isinstance(option, click.Option) and not (option.help or option.hidden)
    ]

    assert undocumented == []


@pytest.mark.parametrize(
    ("command", "used", "unused"),
    [("init", "--conntrack-min", "--algorithm"), ("render", "--algorithm", "--kubeconfig")],
)
def test_help_lists_only_the_settings_that_matter(command: str, used: str, unused: str) -> None:
    output = onenth(command, "--help").output

    assert (used in output, unused in output) == (True, False)
