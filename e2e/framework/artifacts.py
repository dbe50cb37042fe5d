"""Save each node's rules, conntrack entries, logs, metrics and routes after a test fails."""

from pathlib import Path

from e2e.framework.agents import METRICS_PORT, SELECTOR
from e2e.framework.cluster import Cluster
from e2e.framework.kubectl import SYSTEM
from e2e.framework.shell import CommandError, run

#: Commands to run in each node's network namespace, keyed by output file.
_NODE_COMMANDS = {
    "nft-ipv4.rules": ("xtables-nft-multi", "iptables-save", "-c"),
    "nft-ipv6.rules": ("xtables-nft-multi", "ip6tables-save", "-c"),
    "legacy-ipv4.rules": ("xtables-legacy-multi", "iptables-save", "-c"),
    "legacy-ipv6.rules": ("xtables-legacy-multi", "ip6tables-save", "-c"),
    "nftables.rules": ("nft", "list", "ruleset"),
    "addresses.txt": ("cat", "/proc/net/fib_trie", "/proc/net/if_inet6", "/proc/net/dev"),
    "routes.txt": ("cat", "/proc/net/route", "/proc/net/ipv6_route"),
}
_DUMP_CONNTRACK = """
from pyroute2.netlink.nfnetlink.nfctsocket import NFCTSocket
with NFCTSocket() as socket:
    for entry in socket.dump():
        print(entry)
"""
#: kubectl arguments for the cluster-wide diagnostics, keyed by output file.
_KUBECTL_COMMANDS = {
    "objects.txt": ("get", "all,endpointslices,configmaps", "-A", "-o", "wide"),
    "nodes.txt": ("describe", "nodes"),
    "pods.txt": ("describe", "pods", "-A"),
    "events.txt": ("get", "events", "-A", "--sort-by=.lastTimestamp"),
    "agents.log": ("-n", SYSTEM, "logs", "-l", SELECTOR, "--prefix", "--tail=-1"),
}


def collect(cluster: Cluster, directory: Path) -> None:
    """Write cluster-wide diagnostics to ``directory``, and each node's to a subdirectory.

    If a diagnostic command fails, its error message is saved in place of its output.
    """
    directory.mkdir(parents=True, exist_ok=True)
    cluster.export_logs(directory)
    for name, arguments in _KUBECTL_COMMANDS.items():
        _save_output(directory / name, *cluster.kubectl.prefix, *arguments)
    for node in cluster.nodes:
        node_directory = directory / node.name
        node_directory.mkdir(exist_ok=True)
        for name, argv in _NODE_COMMANDS.items():
            _save_output(node_directory / name, *node.prefix, *argv)
        _save_output(
            node_directory / "conntrack.txt", *node.prefix, node.python, "-c", _DUMP_CONNTRACK
        )
        try:
            _, metrics = node.get(METRICS_PORT, "/metrics")
        except OSError as error:
            metrics = f"{error}\n"
        (node_directory / "metrics.txt").write_text(metrics, "utf-8")


def _save_output(path: Path, *argv: str) -> None:
    try:
        text = run(*argv, timeout=30).stdout
    except CommandError as error:
        text = f"{error}\n"
    path.write_text(text, "utf-8")
