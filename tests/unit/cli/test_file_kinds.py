"""Passing a file to the wrong option produces an error that names the right option.

``--from-file`` takes a dump of iptables or nftables rules, whereas ``-f`` (``--manifests``) takes
Kubernetes objects.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

import pytest
import yaml

from agent.cluster.manifest_parser import parse_manifest
from tests.support.commands import VALID_DUMP, onenth
from tests.support.kube_proxy_dumps import KUBE_PROXY_DUMPS
from tests.support.objects import service

if TYPE_CHECKING:
    from pathlib import Path

INSPECTING = ["explain shop/web"]
RULES = {
    "iptables-save": VALID_DUMP,
    "iptables -S": "-P INPUT ACCEPT\n-N KUBE-SERVICES\n",
    "iptables -L": "Chain INPUT (policy ACCEPT 0 packets, 0 bytes)\n",
    "nft": (KUBE_PROXY_DUMPS / "nftables-1.34.txt").read_text("utf-8"),
    "nft -j": json.dumps({"nftables": [{"table": {"family": "ip", "name": "onenth"}}]}),
}
WEB = service("web", "10.96.0.1")
MANIFESTS = {
    "yaml": yaml.safe_dump(WEB),
    "json": json.dumps({"kind": "List", "items": [WEB]}),
    "indented json": json.dumps(WEB, indent=4),
}


@pytest.mark.parametrize("kind", RULES)
@pytest.mark.parametrize("command", [*INSPECTING, "render"])
def test_a_dump_passed_as_manifests_is_rejected(tmp_path: Path, command: str, kind: str) -> None:
    """The error for ``-f DUMP`` suggests ``--from-file``.

    Commands that inspect rules also get a valid dump on stdin, so that they don't read the kernel.
    """
    (tmp_path / "saved.txt").write_text(RULES[kind], "utf-8")
    rules = ("--from-file", "-") if command in INSPECTING else ()

    result = onenth(*command.split(), "-f", str(tmp_path / "saved.txt"), *rules, stdin=VALID_DUMP)

    assert result.exit_code == (2 if command in INSPECTING else 1)
    assert "saved.txt: it is a rule dump" in result.stderr
    assert "with --from-file" in result.stderr


@pytest.mark.parametrize("kind", MANIFESTS)
@pytest.mark.parametrize("command", INSPECTING)
def test_manifests_passed_as_a_dump_are_rejected(command: str, kind: str) -> None:
    result = onenth(*command.split(), "--from-file", "-", stdin=MANIFESTS[kind])

    assert result.exit_code == 2
    assert "contains Kubernetes objects" in result.stderr
    assert "with --manifests" in result.stderr


@pytest.mark.parametrize(
    "text",
    [
        pytest.param(RULES["iptables -S"], id="iptables -S"),
        pytest.param(RULES["iptables -L"], id="iptables -L"),
        pytest.param(RULES["nft"], id="nft"),
        pytest.param('table ip a {\ninclude \\\n#\n"/etc/passwd"\n}\n', id="nft include"),
        pytest.param(f"# My rules\n\n```\n{VALID_DUMP}```\n", id="Markdown"),
        pytest.param(f"$ iptables-save\n{VALID_DUMP}", id="prompt"),
    ],
)
def test_other_formats_are_rejected_with_the_commands_to_run(text: str) -> None:
    result = onenth("explain", "web", "--from-file", "-", stdin=text)

    message = " ".join(result.stderr.split())
    assert result.exit_code == 2
    assert "'iptables-save > rules.txt'" in message
    assert "'nft -j list ruleset > rules.txt'" in message


def test_a_directory_passed_as_a_dump_suggests_the_manifests_option(tmp_path: Path) -> None:
    assert "with --manifests" in onenth("explain", "web", "--from-file", str(tmp_path)).stderr


@pytest.mark.parametrize("kind", RULES)
def test_a_config_map_containing_rules_is_not_mistaken_for_a_dump(kind: str) -> None:
    config_map = {"kind": "ConfigMap", "metadata": {"name": "a"}, "data": {"rules": RULES[kind]}}

    objects = parse_manifest("a.yaml", yaml.safe_dump(config_map).encode())

    assert [obj.kind for obj in objects] == ["ConfigMap"]
