"""A table that protects loopback addresses while onenth's own table does not exist.

It is written before ``route_localnet`` is turned on, and before onenth's table is deleted while
that setting is on. Like KUBE-FIREWALL in iptables mode, it stays as long as the setting is on.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.modes.nftables.kernel.program import Nft
from agent.modes.nftables.rules.chains import GUARD_TABLE, loopback_guard
from agent.nft.runner import find_program
from agent.state.model import Family

if TYPE_CHECKING:
    from agent.kernel.subprocess_runner import Runner


def write_guard_table(runner: Runner) -> None:
    """Create or replace the table in one transaction.

    Raises:
        ToolMissingError: nft is not installed.
        RestoreError: nft failed.
    """
    table = f"ip {GUARD_TABLE}"
    lines = [f"{verb} table {table}" for verb in ("add", "delete", "add")]
    for name, chain in loopback_guard().items():
        hook = f" {{ {chain.hook} ; }}" if chain.hook else ""
        lines.append(f"add chain {table} {name}{hook}")
        lines += [f"add rule {table} {name} {rule}" for rule in chain.rules]
    Nft(find_program(), Family.V4, runner).apply("\n".join([*lines, ""]))
