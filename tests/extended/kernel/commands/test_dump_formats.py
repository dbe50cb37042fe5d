"""Test ``--from-file`` with dumps made by the real iptables-save and nft."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

import pytest

from tests.support.commands import onenth
from tests.support.kube_proxy_dumps import KUBE_PROXY_DUMPS, SERVICES
from tests.support.netns.other_programs import FIREWALLD

if TYPE_CHECKING:
    from agent.testbed.namespaces import Namespace


KUBE_PROXY = (KUBE_PROXY_DUMPS / "nftables-1.34.txt").read_text()


def as_json(namespace: Namespace, rules: str, *flags: str) -> str:
    """Load an nft script into the namespace, and return the output of ``nft -j list ruleset``."""
    namespace.run(["nft", "-f", "-"], stdin=rules)
    return namespace.run(["nft", "-j", *flags, "list", "ruleset"]).stdout


@pytest.mark.parametrize("argv", [("explain", "shop/web")])
def test_nft_dump_without_set_elements_is_rejected(
    namespace: Namespace, argv: tuple[str, ...]
) -> None:
    """Services are stored as map elements, so such a dump would seem to contain no Services."""
    listed = as_json(namespace, KUBE_PROXY, "--terse")

    result = onenth(*argv, "--from-file", "-", stdin=listed)

    assert result.exit_code == 2
    assert "terse output (nft -t)" in " ".join(result.output.split())


def test_explain_finds_the_rejecting_firewall_rule_next_to_an_iptables_table(
    namespace: Namespace,
) -> None:
    namespace.run(["iptables-nft", "-A", "FORWARD", "-m", "recent", "--rcheck", "-j", "DROP"])
    listed = as_json(namespace, KUBE_PROXY + FIREWALLD)

    result = onenth("explain", "30080", "--from-file", "-", stdin=listed)

    assert "shop/web:http = node port 30080/tcp" in result.stdout
    assert "1  is rejected by inet firewalld filter_FORWARD rule 3" in result.stdout
    assert "iptables tables (filter) are not" in " ".join(result.stderr.split())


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
