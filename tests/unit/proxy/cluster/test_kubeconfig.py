"""Tests for kubeconfig files as people type them."""

import json
import re
from pathlib import Path

import pytest

from agent.proxy.cluster.kubeconfig import read_files


@pytest.mark.parametrize(
    ("text", "line", "hint"),
    [
        ("users:\n\t- user: {token: secret}", 2, "line 2 is indented with a tab; use spaces"),
        (
            "token:\u00a0secret\nusers: []",
            2,
            "line 1 has a no-break space; replace it with an ordinary one",
        ),
        ("```secret\nusers: []\n```", 1, "line 1 is a Markdown code fence; remove it"),
    ],
)
def test_the_error_names_a_typing_mistake_without_quoting_the_file(
    tmp_path: Path, text: str, line: int, hint: str
) -> None:
    path = tmp_path / "kubeconfig"
    path.write_text(text, "utf-8")
    message = re.escape(f"it is invalid YAML on line {line} ({hint})")

    with pytest.raises(ValueError, match=f"^{message}$"):
        read_files([path])


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be", "utf-32"])
def test_an_encoding_that_yaml_cannot_tell_is_named(tmp_path: Path, encoding: str) -> None:
    path = tmp_path / "kubeconfig"
    path.write_text("kind: Config", encoding)

    with pytest.raises(ValueError, match="another encoding; save it as UTF-8"):
        read_files([path])


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_json_may_escape_an_emoji(tmp_path: Path, encoding: str) -> None:
    path = tmp_path / "kubeconfig"
    path.write_text(json.dumps({"current-context": "prod \N{ROCKET}"}), encoding)

    assert read_files([path]).current_context == "prod \N{ROCKET}"
