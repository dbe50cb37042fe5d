"""Build onenth's and kube-proxy's nftables rules for a parity case, and load them into the kernel.

A parity case is a cluster state for which the rules of a real kube-proxy were recorded (see
``tests.support.parity_cases``).
"""

from typing import Any

from agent.diagnostics.testbed.namespaces import Namespace
from agent.nftables.rules.table_content import DesiredTable
from agent.proxy.state.model import NodeConfig
from agent.proxy.state.node import PRIMARY
from tests.support.parity_cases import (
    Case,
    build,
    case_node,
)
from tests.support.paths import ROOT

RECORDED_NFTABLES = ROOT / "tests/parity/recorded/nftables.jsonl.gz"


def node_of(case: Case) -> NodeConfig:
    """Return a case's node configuration, adjusted for nftables mode.

    Node ports default to the node's primary IP, and localhost node ports are disabled.
    """
    config = case["config"]
    addresses = config["nodePortAddresses"] or [PRIMARY]
    return case_node(config | {"nodePortAddresses": addresses, "localhostNodePorts": False})


def compile_case(case: Case) -> DesiredTable:
    """Return the nftables table that onenth generates for a case."""
    rules, (store, _) = DesiredTable(node_of(case)), build(case)
    rules.update(store)
    return rules


def kube_proxy_commands(ip: str, expected: dict[str, Any]) -> str:
    """Return an nft script that recreates kube-proxy's table from the recording ``expected``.

    ``ip`` is the table's family: ``ip`` or ``ip6``.
    """
    commands = [
        f"add {kind} {ip} kube-proxy {content}"
        for kind, _, content in (text.partition(" ") for text in reversed(expected["objects"]))
    ]
    commands += [
        f"add rule {ip} kube-proxy {chain} {rule}"
        for chain, rules in expected["rules"].items()
        for rule in rules
    ]
    commands += [f"add element {ip} kube-proxy {element}" for element in expected["elements"]]
    return "\n".join(commands)


def replace_ruleset(namespace: Namespace, commands: str) -> None:
    """Replace a namespace's ruleset with an nft script."""
    namespace.run(["nft", "-f", "-"], stdin=f"flush ruleset\n{commands}")
