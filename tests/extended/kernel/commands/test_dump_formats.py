"""Test ``--from-file`` with dumps made by the real iptables-save and nft."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

import pytest

from agent.state.store import Store
from tests.support.commands import VALID_DUMP, onenth
from tests.support.fakes import dumps
from tests.support.kube_proxy_dumps import KUBE_PROXY_DUMPS, SERVICES
from tests.support.netns.other_programs import FIREWALLD

if TYPE_CHECKING:
    from agent.testbed.namespaces import Namespace


KUBE_PROXY = (KUBE_PROXY_DUMPS / "nftables-1.34.txt").read_text()


def as_json(namespace: Namespace, rules: str, *flags: str) -> str:
    """Load an nft script into the namespace, and return the output of ``nft -j list ruleset``."""
    namespace.run(["nft", "-f", "-"], stdin=rules)
    return namespace.run(["nft", "-j", *flags, "list", "ruleset"]).stdout


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        ("iptables-nft-save -t filter", "are in the nat table"),
        ("nft -j list ruleset", "the Services are in iptables tables"),
    ],
)
def test_incomplete_dump_is_rejected_with_a_hint_to_use_iptables_save(
    namespace: Namespace, command: str, reason: str
) -> None:
    namespace.run(["iptables-nft-restore"], stdin=VALID_DUMP)

    result = onenth("verify", "--from-file", "-", stdin=namespace.run(command.split()).stdout)

    assert result.exit_code == 2
    assert reason in result.output
    assert "'iptables-save > rules.txt'" in result.output


@pytest.mark.parametrize("argv", [("verify",), ("verify", *SERVICES), ("explain", "shop/web")])
def test_nft_dump_without_set_elements_is_rejected(
    namespace: Namespace, argv: tuple[str, ...]
) -> None:
    """Services are stored as map elements, so such a dump would seem to contain no Services."""
    listed = as_json(namespace, KUBE_PROXY, "--terse")

    result = onenth(*argv, "--from-file", "-", stdin=listed)

    assert result.exit_code == 2
    assert "terse output (nft -t)" in " ".join(result.output.split())


def test_verify_lists_what_a_dump_omits_as_not_checked(namespace: Namespace) -> None:
    """The dump has no filter table and no Services, and ``verify`` must point out both gaps."""
    namespace.run(
        ["iptables-nft-restore"], stdin=dumps.saved(dumps.rules_for(Store(node_name="node-a")))
    )
    nat = namespace.run(["iptables-nft-save", "-t", "nat"]).stdout

    result = onenth("verify", "--from-file", "-", "-o", "json", stdin=nat)

    assert json.loads(result.stdout)["not_checked"][-2:] == [
        "firewalls and Services without endpoints, which are in the filter table",
        "Services, because the file has none; it may be from an unused IP family or mode",
    ]


def test_explain_finds_the_rejecting_firewall_rule_next_to_an_iptables_table(
    namespace: Namespace,
) -> None:
    namespace.run(["iptables-nft", "-A", "FORWARD", "-m", "recent", "--rcheck", "-j", "DROP"])
    listed = as_json(namespace, KUBE_PROXY + FIREWALLD)

    result = onenth("explain", "30080", "--from-file", "-", stdin=listed)

    assert "shop/web:http = node port 30080/tcp" in result.stdout
    assert "1  is rejected by inet firewalld filter_FORWARD rule 3" in result.stdout
    assert "iptables tables (filter) are not" in " ".join(result.stderr.split())


@pytest.mark.parametrize("version", ["1.31", "1.34"])
def test_rulesets_from_older_kube_proxy_versions_pass_verify(
    namespace: Namespace, version: str
) -> None:
    listed = as_json(namespace, (KUBE_PROXY_DUMPS / f"nftables-{version}.txt").read_text())

    result = onenth("verify", "--from-file", "-", *SERVICES, stdin=listed)

    assert "5 Service ports" in result.output
    assert result.exit_code == 0


def test_truncated_json_is_rejected_with_the_command_to_run(namespace: Namespace) -> None:
    result = onenth("verify", "--from-file", "-", stdin=as_json(namespace, KUBE_PROXY)[:-100])

    assert result.exit_code == 2
    assert "invalid or truncated nft JSON" in result.output
    assert "'nft -j list ruleset > rules.txt'" in result.output


def test_base_chain_omitted_by_iptables_save_is_listed_as_not_checked() -> None:
    """iptables-save prints only a warning comment for base chains that it can't represent."""
    remark = "# Table `filter' contains incompatible base-chains, use 'nft' tool to list them.\n"

    assert (
        "is missing chains"
        in onenth("verify", "--from-file", "-", stdin=remark + VALID_DUMP).stdout
    )


def test_a_redacted_address_in_json_is_an_error(namespace: Namespace) -> None:
    """The error quotes the invalid address, and gives the command that produces a usable dump."""
    listed = as_json(namespace, KUBE_PROXY)

    result = onenth("verify", "--from-file", "-", stdin=listed.replace("10.64.2.13", "x.x.x.x"))

    assert result.exit_code == 2
    assert "x.x.x.x" in result.output
    assert "'nft -j list ruleset > rules.txt'" in result.output


@pytest.mark.parametrize(
    ("policy", "objects", "result", "hint"),
    [
        ("accept", SERVICES, "passes", "The proxy itself serves"),
        ("drop", SERVICES, "fails", "The proxy itself serves"),
        ("accept", (), "depends", "This may be a health check node port"),
    ],
)
def test_explain_recognizes_health_check_node_ports_that_have_no_rule(
    namespace: Namespace, policy: str, objects: tuple[str, ...], result: str, hint: str
) -> None:
    """In nftables mode, no rule reveals that port 32000 is a health check node port.

    ``explain`` identifies the port if it is given the Service objects, and otherwise only guesses.
    """
    chain = f"chain input {{\ntype filter hook input priority 0; policy {policy};\n\t}}"
    rules = as_json(namespace, f"{KUBE_PROXY}table ip wall {{\n{chain}\n}}")

    output = onenth("explain", "32000", "-4", "--from-file=-", "-o", "json", *objects, stdin=rules)

    (explanation,) = json.loads(output.stdout)
    assert explanation["result"] == result
    assert explanation["destination"]["is_health_check"] == bool(objects)
    assert explanation["hints"][-1].startswith(hint)
