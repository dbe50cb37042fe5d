"""The table ``onenth-failover`` of one IP family in the kernel."""

from __future__ import annotations

import math
import time
from typing import TYPE_CHECKING

from agent.errors import KernelError, ToolMissingError
from agent.failover import rules
from agent.failover.actual_table import ActualTable, by_cluster_ip
from agent.failover.elements import by_set
from agent.kernel import nftables_netlink, sysctl
from agent.kernel.netlink import Channel
from agent.kernel.nftables_sets import NftSet, SetKey
from agent.kernel.tool_failures import find_cause
from agent.nft.runner import NftRunner, is_installed
from agent.state.model import FAILOVER_TABLE, FailoverLevel

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from agent.failover.elements import Element
    from agent.kernel.subprocess_runner import Runner
    from agent.state.model import Family

#: Seconds. Changes of Services wait for as long as nft runs.
TIMEOUT = 20.0
_REQUIREMENTS = (
    "failover needs nft 1.0.6, and Linux 5.13 with CONFIG_NF_CONNTRACK_TIMEOUT: upgrade them, or"
    " set failover to none"
)


class FailoverTable:
    """Implements ``TableKernel``. Rules are written with nft, and elements over netlink."""

    def __init__(self, family: Family, runner: Runner) -> None:
        self.family = family
        self._runner = runner

    def replace(self, commands: str) -> None:
        """Apply the input of ``nft --file`` in one transaction. Raises KernelError."""
        if not is_installed():
            raise ToolMissingError(
                "nft is not installed: install the package nftables, or set failover to none"
            )
        finished = NftRunner(self._runner).run("--file", "-", stdin=commands, timeout=TIMEOUT)
        if finished.status != 0:
            cause = find_cause(finished.status, finished.err)
            reason = finished.err.strip().partition("\n")[0][:200] or "no error message"
            advice = cause.advice if cause else _REQUIREMENTS
            table = rules.table_name(self.family)
            raise KernelError(f"nft cannot write the table {table}: {reason}; {advice}")

    def change(self, *, added: Collection[Element], removed: Collection[Element]) -> None:
        """Add and delete elements. Raises KernelError."""
        with Channel() as channel:
            for name, keys in by_set(added).items():
                self._set(name).add(channel, keys)
            for name, keys in by_set(removed).items():
                self._set(name).delete(channel, keys)

    def exists(self) -> bool:
        """Return whether the table exists. Raises KernelError."""
        return nftables_netlink.has_table(self.family, FAILOVER_TABLE)

    def delete(self) -> None:
        """Delete the table if it exists. Raises KernelError."""
        if self.exists():
            nftables_netlink.delete_table(self.family, FAILOVER_TABLE)

    def read(self) -> ActualTable | None:
        """Return the table for the commands; None if it does not exist. Raises KernelError."""
        if not self.exists():
            return None
        return ActualTable(
            family=self.family,
            sets=frozenset(nftables_netlink.set_names(self.family, FAILOVER_TABLE)),
            comments=nftables_netlink.rule_comments(self.family, FAILOVER_TABLE),
            elements=frozenset(self.elements()),
            is_dormant=nftables_netlink.is_dormant(self.family, FAILOVER_TABLE),
        )

    def rules_hash(self) -> bytes | None:
        """Return a hash of the rules; None if the table is missing or dormant."""
        chains = rules.chains(self.family, FailoverLevel.EJECT)
        base_chains = [name for name, chain in chains.items() if chain.hook]
        return nftables_netlink.table_hash(self.family, FAILOVER_TABLE, base_chains)

    def elements(self) -> set[Element]:
        """Return the elements of the sets that the agent fills. Raises KernelError."""
        with Channel() as channel:
            return {
                (name, key) for name in rules.STATIC_SETS for key in self._set(name).read(channel)
            }

    def generation(self) -> int | None:
        """Return the number that rises with each change of any table."""
        return nftables_netlink.generation()

    def timeouts(self) -> dict[str, int]:
        """Return conntrack's timeouts for TCP in seconds."""
        return sysctl.tcp_timeouts()

    def retries(self) -> float | None:
        """Return the number of retried connects since the table was written; None without it."""
        return nftables_netlink.read_counter([self.family], FAILOVER_TABLE, rules.RETRIES_COUNTER)

    def _set(self, name: str) -> NftSet:
        return NftSet(self.family, FAILOVER_TABLE, name, fields=rules.STATIC_SETS[name])


def ejected_endpoints(family: Family) -> dict[str, list[str]]:
    """Return the addresses of the ejected endpoints by cluster IP. Raises KernelError."""
    return by_cluster_ip(_read_keys(family, rules.EJECTED, rules.STATIC_SETS[rules.EJECTED]))


def refusing_endpoints(family: Family) -> Collection[SetKey]:
    """Return address and port of the endpoints that have just refused. Raises KernelError."""
    return _read_keys(family, rules.REFUSING.name, (str, int))


def retried_connects(family: Family) -> Collection[SetKey]:
    """Return client and destination of the connects with a short timeout. Raises KernelError."""
    return _read_keys(family, rules.CONNECTING.name, (str, int, str, int))


def fast_open_connects(family: Family) -> Collection[SetKey]:
    """Return client and destination of the unanswered SYNs with data. Raises KernelError."""
    return _read_keys(family, rules.FAST_OPEN.name, (str, int, str, int))


def _read_keys(family: Family, name: str, fields: Sequence[type]) -> Collection[SetKey]:
    if not nftables_netlink.has_table(family, FAILOVER_TABLE):
        return ()
    with Channel() as channel:
        return NftSet(family, FAILOVER_TABLE, name, fields).read(channel)


class Sensor:
    """Reads what the rules have recorded about endpoints. All methods raise KernelError."""

    def __init__(self, family: Family, channel: Channel) -> None:
        self._family = family
        self._channel = channel

    def silent(self) -> dict[str, float]:
        """Return the addresses that owe an answer, each with the seconds for which it has."""
        elements = self._set(rules.SILENT).read(self._channel)
        return {str(key[0]): rules.SILENT.seconds - left for key, left in elements.items() if key}

    def due(self) -> list[str]:
        """Return the addresses that have just answered and are due for a routine probe."""
        return [str(key[0]) for key in self._set(rules.DUE).read(self._channel) if key]

    def answered_at(self, ip: str) -> float:
        """Return the monotonic time of an address's last answer to a client, up to 0.2 s early."""
        left = self._set(rules.ANSWERED).expiration(self._channel, (ip,))
        if left is None:
            return -math.inf
        return time.monotonic() - (rules.ANSWERED.seconds - left)

    def _set(self, declaration: rules.DynamicSet) -> NftSet:
        return NftSet(self._family, FAILOVER_TABLE, declaration.name, fields=(str,))
