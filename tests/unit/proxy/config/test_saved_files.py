"""Tests for configuration files as editors and shells leave them: empty, re-encoded or mistyped."""

from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import click
import pytest

from agent.proxy.config.loader import FileWatch, load

SETTING = "mode: nftables\n"


@pytest.fixture(name="file")
def _file(tmp_path: Path) -> Path:
    path = tmp_path / "config.yaml"
    path.write_text(SETTING, "utf-8")
    return path


@pytest.fixture(name="poll")
def _poll(file: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[int], list[str]]:
    """Return a function that watches ``file`` for some simulated seconds, and lists the changes."""
    clock = SimpleNamespace(monotonic=iter(range(1000)).__next__)
    monkeypatch.setattr("agent.proxy.config.loader.time", clock)
    watch = FileWatch(load(f"--config={file}"), lambda loaded: loaded)
    return lambda seconds: [key for _ in range(seconds) for key in watch.changed_settings()]


@pytest.mark.parametrize("text", ["", "\n \n", "# mode: nftables\n", "---\n# a\n---\n", "\ufeff"])
def test_a_file_without_settings_means_the_defaults(file: Path, text: str) -> None:
    file.write_text(text, "utf-8")
    assert load(f"--config={file}").config == load().config


@pytest.mark.parametrize(
    "content",
    [SETTING.encode("utf-16"), f"{SETTING}---\n".encode(), f"---\n# a\n---\n{SETTING}".encode()],
)
def test_utf16_and_empty_documents_change_nothing(file: Path, content: bytes) -> None:
    file.write_bytes(content)
    assert load(f"--config={file}").changed() == {"mode": "nftables"}


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("iptables:\n\tsyncPeriod: 1s", "line 2 is indented with a tab"),
        ("mode:\u00a0nftables", "line 1 has a no-break space"),
        ("iptables:\n\u00a0\u00a0syncPeriod: 1s", "line 2 has a no-break space"),
        (f"```yaml\n{SETTING}```", "line 1 is a Markdown code fence"),
    ],
)
def test_the_error_names_a_typing_mistake(file: Path, text: str, cause: str) -> None:
    file.write_text(text, "utf-8")
    with pytest.raises(click.UsageError, match=cause):
        load(f"--config={file}")


@pytest.mark.parametrize("header", ["", "kind: KubeProxyConfiguration\n"])
@pytest.mark.parametrize(
    ("text", "key"),
    [
        ("allowedLoadBalancerIPs: {10.0.0.0/8}", "allowedLoadBalancerIPs"),
        ("nodePortAddresses:\n  10.0.0.0/8:", "nodePortAddresses"),
        ("failover: {level: none}", "failover"),
        ("iptables: {masqueradeAll: {true}}", "iptables.masqueradeAll"),
        ("nftables: {masqueradeAll: {true}}", "nftables.masqueradeAll"),
    ],
)
def test_a_mapping_as_a_settings_value_is_an_error_that_shows_the_fix(
    file: Path, header: str, text: str, key: str
) -> None:
    file.write_text(header + text, "utf-8")
    with pytest.raises(click.UsageError, match=f'write "{key}: VALUE"'):
        load(f"--config={file}")


@pytest.mark.parametrize("text", ["kind: [a]", "apiVersion: {a}"])
def test_a_header_that_is_not_a_string_is_an_error(file: Path, text: str) -> None:
    file.write_text(text, "utf-8")
    with pytest.raises(click.UsageError, match="expected kind OnenthConfiguration"):
        load(f"--config={file}")


def test_a_file_that_is_empty_during_a_rewrite_changes_nothing(
    file: Path, poll: Callable[[int], list[str]]
) -> None:
    file.write_text("", "utf-8")
    assert poll(8) == []
    file.write_text(SETTING, "utf-8")
    assert poll(20) == []


def test_a_file_that_stays_empty_resets_the_settings(
    file: Path, poll: Callable[[int], list[str]]
) -> None:
    file.write_text("", "utf-8")
    assert poll(20) == ["mode"]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
def test_each_unicode_encoding_is_read(file: Path, encoding: str) -> None:
    file.write_text("\ufeff" + SETTING, encoding)
    assert load(f"--config={file}").changed() == {"mode": "nftables"}


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-32", "cp1252"])
def test_an_encoding_that_yaml_cannot_tell_is_named_as_the_cause(file: Path, encoding: str) -> None:
    file.write_text(f"# caf\u00e9\n{SETTING}", encoding)
    with pytest.raises(click.UsageError, match="save it as UTF-8"):
        load(f"--config={file}")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_tab_is_named_in_a_file_with_a_byte_order_mark(file: Path, encoding: str) -> None:
    file.write_text("iptables:\n\tsyncPeriod: 5s\n", encoding)
    with pytest.raises(click.UsageError, match="line 2 is indented with a tab"):
        load(f"--config={file}")


def test_an_escaped_surrogate_pair_is_named(file: Path) -> None:
    file.write_text(r'{"hostnameOverride": "\ud83d\ude00"}', "utf-8")
    with pytest.raises(click.UsageError, match="line 1 has an escaped surrogate pair"):
        load(f"--config={file}")
