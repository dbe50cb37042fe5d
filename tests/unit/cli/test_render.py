"""Tests for ``onenth render``, which prints the rules for manifests and reports what it skips."""

import json
from pathlib import Path
from typing import Any

import pytest
import yaml
from click.testing import CliRunner, Result

from agent.cli.main import cli
from tests.support.objects import service_cidr

WEB: dict[str, Any] = {
    "apiVersion": "v1",
    "kind": "Service",
    "metadata": {"namespace": "shop", "name": "web"},
    "spec": {"clusterIP": "10.96.0.1", "ports": [{"name": "http", "port": 80}]},
}
#: Appears in the output if rules were generated for shop/web.
WEB_RULE_PREFIX = '-A KUBE-SERVICES -m comment --comment "shop/web:http'


def render(*paths: Path, strict: bool = False, allow_external_ips: bool = True) -> Result:
    """Run ``onenth render`` for IPv4 on the given manifest files."""
    flags = [f"--manifests={path}" for path in paths] + ["--strict"] * strict
    flags += ["--allowed-external-ips=all"] * allow_external_ips
    return CliRunner().invoke(cli, ["render", "--family", "IPv4", "--node-name", "n", *flags])


def write(path: Path, *objects: object) -> Path:
    path.write_text(yaml.safe_dump_all(objects), "utf-8")
    return path


def changed(path: str, value: object, name: str = "other") -> dict[str, Any]:
    """Return a copy of ``WEB`` named ``name``, with the field at the dotted ``path`` replaced."""
    copy: dict[str, Any] = json.loads(json.dumps(WEB))
    copy["metadata"]["name"] = name
    target = copy
    *sections, last = path.split(".")
    for section in sections:
        target = target[section]
    target[last] = value
    return copy


def test_valid_manifests_exit_with_status_0_and_no_warning(tmp_path: Path) -> None:
    """Standard output is complete ``iptables-restore`` input, so it ends with COMMIT."""
    result = render(write(tmp_path / "web.yaml", WEB))

    assert (result.exit_code, result.stderr) == (0, "")
    assert WEB_RULE_PREFIX in result.stdout
    assert result.stdout.splitlines()[-1] == "COMMIT"


def test_an_unknown_field_is_only_a_warning(tmp_path: Path) -> None:
    path = write(tmp_path / "web.yaml", changed("spec.externalIps", ["192.0.2.1"], "web"))
    result = render(path)

    assert (result.exit_code, WEB_RULE_PREFIX in result.stdout) == (0, True)
    assert f"{path}: Service shop/web: ignoring unknown field `externalIps`" in result.stderr


def test_malformed_yaml_exits_with_status_1(tmp_path: Path) -> None:
    """The error gives the file and line, and the rules for the other files are still printed."""
    good = write(tmp_path / "web.yaml", WEB)
    broken = tmp_path / "broken.yaml"
    broken.write_text("kind: Service\nmetadata: {name: x\n", "utf-8")
    result = render(good, broken)

    assert result.exit_code == 1
    assert f"{broken}: line 3: did not find expected" in result.stderr
    assert result.stderr.splitlines()[-1] == ("Error: the rules are incomplete: 1 problem")
    assert WEB_RULE_PREFIX in result.stdout


@pytest.mark.parametrize(
    ("document", "output"),
    [
        (changed("spec.clusterIP", []), "Service shop/other: Expected"),
        (changed("spec.ports", [{"port": 99999}]), "99999, which is not between 1 and 65535"),
        ("just text", "Expected `object`, got `str`"),
    ],
)
def test_invalid_document_exits_with_status_1(
    tmp_path: Path, document: object, output: str
) -> None:
    """The error names the file or the object."""
    result = render(write(tmp_path / "all.yaml", WEB, document))

    assert result.exit_code == 1
    assert output in result.stderr
    assert str(tmp_path) in result.stderr or "shop/other" in result.stderr
    assert WEB_RULE_PREFIX in result.stdout


@pytest.mark.parametrize(
    ("obj", "reason"),
    [
        (changed("spec.clusterIP", None), "Service shop/other: it has no clusterIP"),
        (changed("kind", "Endpoints"), "Endpoints shop/other: onenth reads EndpointSlices"),
        (changed("apiVersion", "apps/v1"), "Service shop/other: apps/v1 Service is not supported"),
        (changed("spec.clusterIP", "10.96.0.9", "web"), "Service shop/web: "),
    ],
)
def test_objects_without_rules_are_errors_in_strict_mode(
    tmp_path: Path, obj: dict[str, Any], reason: str
) -> None:
    """Skipped objects are always listed, but only ``--strict`` makes the command exit with 1."""
    path = write(tmp_path / "all.yaml", obj, WEB)
    lenient, strict = render(path), render(path, strict=True)

    assert (lenient.exit_code, strict.exit_code) == (0, 1)
    assert lenient.stderr.startswith(f"no rules for {path}: {reason}")
    assert strict.stderr == f"{lenient.stderr}Error: 1 object produces no rules (--strict)\n"
    assert WEB_RULE_PREFIX in strict.stdout


@pytest.mark.parametrize(
    ("name", "warning"),
    [
        ("onenth.dev/failover", "unknown value 'off'"),
        ("onenth.dev/failovr", "annotation 'onenth.dev/failovr' is unknown"),
    ],
)
def test_an_ignored_annotation_is_a_warning(tmp_path: Path, name: str, warning: str) -> None:
    annotated = changed("metadata.annotations", {name: "off", "example.com/failover": "off"})
    result = render(write(tmp_path / "all.yaml", annotated))

    (line,) = result.stderr.splitlines()
    assert result.exit_code == 0
    assert warning in line


def test_external_ips_and_localhost_get_no_rules_by_default(tmp_path: Path) -> None:
    path = write(tmp_path / "all.yaml", changed("spec.externalIPs", ["192.0.2.1"]))
    rules = render(path, allow_external_ips=False).stdout

    assert "192.0.2.1" not in rules
    assert "--dst-type LOCAL ! -d 127.0.0.0/8" in rules


def test_an_address_conflict_is_a_warning(tmp_path: Path) -> None:
    """If two Services share an external IP and port, only one gets it, as in ``onenth run``."""
    first, second = (changed("spec.externalIPs", ["192.0.2.1"], name) for name in ("a", "b"))
    second["spec"]["clusterIP"] = "10.96.0.2"
    result = render(write(tmp_path / "all.yaml", first, second))

    assert result.exit_code == 0
    assert "Service shop/b: " in result.stderr
    assert "192.0.2.1" in result.stderr
    assert result.stdout.count("-d 192.0.2.1 ") == 1


def test_manifests_without_a_service_are_reported(tmp_path: Path) -> None:
    """The base chains, such as ``KUBE-SERVICES``, are still printed."""
    result = render(write(tmp_path / "empty.yaml", {"kind": "Deployment", "apiVersion": "apps/v1"}))

    assert result.exit_code == 0
    assert "the manifests contain no Services\n" in result.stderr
    assert ":KUBE-SERVICES" in result.stdout


@pytest.mark.parametrize("is_open", [True, False])
def test_the_failover_table_has_loopback_only_if_node_ports_are_open_there(
    tmp_path: Path, *, is_open: bool
) -> None:
    ports = [{"name": "http", "port": 80, "nodePort": 30080}]
    service = WEB | {"spec": WEB["spec"] | {"type": "NodePort", "ports": ports}}
    flags = [
        f"--manifests={write(tmp_path / 'web.yaml', service)}",
        f"--iptables-localhost-nodeports={is_open}",
    ]

    result = CliRunner().invoke(cli, ["render", "--failover-table", "--node-name=n", *flags])

    assert result.exit_code == 0
    assert ("127.0.0.1" in result.stdout) is is_open


def test_the_failover_table_has_the_service_cidrs_that_the_agent_would_watch(tmp_path):
    manifest = write(tmp_path / "web.yaml", WEB, service_cidr("kubernetes", "10.96.0.0/16"))
    flags = [f"--manifests={manifest}", "--proxy-mode=nftables", "--node-name=n"]

    result = CliRunner().invoke(cli, ["render", "--failover-table", *flags])

    assert "10.96.0.0/16" in result.stdout
