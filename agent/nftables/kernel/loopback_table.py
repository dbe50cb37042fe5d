"""The ``onenth-loopback`` table keeps other hosts from reaching 127.0.0.0/8 (CVE-2020-8558).

The ``route_localnet`` sysctl exposes loopback addresses to the network. onenth's main nftables
table, which holds the Service rules, blocks such traffic. The loopback table does the same job when
the main table doesn't exist.

The loopback table is written just before the sysctl is enabled, and again before the main table is
deleted with the sysctl still on. Like KUBE-FIREWALL in iptables mode, the loopback table stays for
as long as the sysctl is on.
"""

from collections.abc import Iterator

from agent.linux.nft.runner import NftRunner
from agent.linux.subprocess_runner import Runner
from agent.nftables.rules.chains import loopback_guard
from agent.proxy.state.model import LOOPBACK_TABLE


def write_loopback_table(runner: Runner) -> None:
    """Create or replace the table in one transaction.

    Raises:
        ToolMissingError: nft is not installed.
        RestoreError: nft failed.
    """
    table = f"ip {LOOPBACK_TABLE}"
    # Deleting a missing table is an error, so add it first.
    lines = [f"{verb} table {table}" for verb in ("add", "delete", "add")]
    NftRunner(runner).write("\n".join([*lines, *_chain_commands(table), ""]), table=table)


def rewrite_guard(runner: Runner, name: str) -> None:
    """Replace the guard's rules in the table ``name``. Raises like ``write_loopback_table``."""
    table = f"ip {name}"
    NftRunner(runner).write("\n".join([*_chain_commands(table), ""]), table=table)


def _chain_commands(table: str) -> Iterator[str]:
    for name, chain in loopback_guard().items():
        hook = f" {{ {chain.hook} ; }}" if chain.hook else ""
        yield f"add chain {table} {name}{hook}"
        yield f"flush chain {table} {name}"
        yield from (f"add rule {table} {name} {rule}" for rule in chain.rules)
