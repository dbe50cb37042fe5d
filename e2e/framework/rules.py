"""Read a node's iptables or nftables rules, to tell when a Service has been programmed."""

import functools
import re
from collections.abc import Sequence

from agent.diagnostics.readers.nftables import Table, read_destinations
from agent.proxy.iptables.rules import chain_names
from e2e.framework.cluster import Cluster
from e2e.framework.host import Family, Host
from e2e.framework.services import Service
from e2e.framework.shell import run, wait_for

TOOLS: dict[Family, str] = {"IPv4": "iptables", "IPv6": "ip6tables"}


def backend(node: Host) -> str:
    """Return the iptables backend that a node's kubelet uses: ``legacy`` or ``nft``."""
    mangle = node.run("xtables-nft-multi", "iptables-save", "-t", "mangle")
    return "nft" if "KUBE-IPTABLES-HINT" in mangle else "legacy"


def save(node: Host, family: Family, table: str = "nat") -> str:
    """Dump a table with iptables-save, using the same backend as the node's kubelet."""
    return node.run(f"xtables-{backend(node)}-multi", f"{TOOLS[family]}-save", "-t", table)


def nftables_table(node: Host, family: Family) -> str:
    """Return ``nft list table`` output for the ``onenth`` table, or "" if it can't be listed."""
    argv = "nft", "list", "table", "ip" if family == "IPv4" else "ip6", "onenth"
    return run(*node.prefix, *argv, check=False).stdout


def endpoints_of(service: Service, node: Host, family: Family) -> list[int]:
    """Count the endpoints in a node's rules for each port in ``service.ports``.

    A port's count is 0 until its cluster IP is programmed. In iptables mode, its node port (if any)
    must be programmed too.
    """
    if table := nftables_table(node, family):
        return _endpoints_in_table(table, service, family)
    text = save(node, family)
    counts = []
    for port in service.ports:
        key = f"{service.namespace}/{service.name}" + (f":{port.name}" if port.name else "")
        chain_hash = chain_names.service_hash(key, port.protocol.lower())
        chains = (chain_names.SVC + chain_hash, chain_names.SVL + chain_hash)
        targets: set[str] = set()
        for chain in chains:
            targets |= set(re.findall(rf"^-A {chain} .*-j (KUBE-SEP-\w+)$", text, re.MULTILINE))
        is_reachable = _has_jump(text, f"-d {re.escape(service.ips[family])}/", *chains)
        if port.port in service.node_ports:
            is_reachable = is_reachable and _has_jump(
                text, f"--dport {service.node_ports[port.port]} ", chain_names.EXT + chain_hash
            )
        counts.append(len(targets) if is_reachable else 0)
    return counts


def _endpoints_in_table(text: str, service: Service, family: Family) -> list[int]:
    """Count each Service port's endpoints in the output of ``nft list table``."""
    found = read_destinations(Table(text), None)
    names = {(each.protocol, each.address, each.port): each.service for each in found}
    ports = [names.get((p.protocol.lower(), service.ips[family], p.port)) for p in service.ports]
    return [
        len({e for d in found if d.service == port for e in d.endpoints | d.local_endpoints})
        for port in ports
    ]


def _has_jump(text: str, match: str, *chains: str) -> bool:
    """Return whether any rule in ``text`` matches the regex and jumps to one of ``chains``."""
    wanted = "|".join(chains)
    return re.search(rf"^-A .*{match}.*-j ({wanted})$", text, re.MULTILINE) is not None


def wait_programmed(
    cluster: Cluster, service: Service, endpoints: int, nodes: Sequence[Host] = ()
) -> None:
    """Wait until every port of a Service has exactly the given number of endpoints in the rules.

    Checks each of the Service's IP families on ``nodes``, or by default on every node.
    """
    for node in nodes or cluster.nodes:
        for family in service.ips:
            wait_for(
                f"{endpoints} endpoints of {service.name} on {node.name} ({family})",
                functools.partial(endpoints_of, service, node, family),
                accept=lambda counts: set(counts) == {endpoints},
            )
