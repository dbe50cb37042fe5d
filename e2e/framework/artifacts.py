"""Save rules, connections, logs, metrics and routes of each node when a test fails."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from e2e.framework.shell import CommandError, run

if TYPE_CHECKING:
    from pathlib import Path

    from e2e.framework.interface import Cluster

#: Commands to run in each node's network namespace, by output file.
_COMMANDS = {
    "nft-ipv4.rules": ("xtables-nft-multi", "iptables-save", "-c"),
    "nft-ipv6.rules": ("xtables-nft-multi", "ip6tables-save", "-c"),
    "legacy-ipv4.rules": ("xtables-legacy-multi", "iptables-save", "-c"),
    "legacy-ipv6.rules": ("xtables-legacy-multi", "ip6tables-save", "-c"),
    "nftables.rules": ("nft", "list", "ruleset"),
    "addresses.txt": ("cat", "/proc/net/fib_trie", "/proc/net/if_inet6", "/proc/net/dev"),
    "routes.txt": ("cat", "/proc/net/route", "/proc/net/ipv6_route"),
}
_CONNTRACK = """
from pyroute2.netlink.nfnetlink.nfctsocket import NFCTSocket
with NFCTSocket() as socket:
    for entry in socket.dump():
        print(entry)
"""


def collect(cluster: Cluster, folder: Path) -> None:
    """Write the diagnostics of all nodes to ``folder``. A failed command leaves its error there."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "cluster.txt").write_text(cluster.description + "\n", "utf-8")
    for node in cluster.nodes:
        node_folder = folder / node
        node_folder.mkdir(exist_ok=True)
        place = cluster.node(node)
        for name, argv in _COMMANDS.items():
            _write(node_folder / name, [*place.prefix, *argv])
        _write(node_folder / "conntrack.txt", place.command("-c", _CONNTRACK))
        with contextlib.suppress(CommandError, OSError):
            (node_folder / "agent.log").write_text(cluster.agents.logs(node), "utf-8")
        try:
            (node_folder / "metrics.txt").write_text(cluster.agents.metrics(node), "utf-8")
        except (CommandError, OSError) as error:
            (node_folder / "metrics.txt").write_text(f"none: {error}\n", "utf-8")
    cluster.collect(folder)


def _write(path: Path, argv: list[str]) -> None:
    try:
        result = run(*argv, timeout=30, check=False)
    except CommandError as error:
        path.write_text(f"{error}\n", "utf-8")
    else:
        path.write_text(result.stdout + result.stderr, "utf-8")
