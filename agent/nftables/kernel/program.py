"""Read and write onenth's nftables table.

Writes and full listings use the ``nft`` binary. Simpler queries use netlink directly.
"""

import ipaddress
import sys
from collections.abc import Iterable
from concurrent.futures import Future

from agent.addresses import PROTOCOL_NUMBERS, Family
from agent.linux import nftables_netlink
from agent.linux.nft.runner import NftRunner
from agent.linux.nftables_outline import TableOutline
from agent.linux.ruleset import RulesetPoller
from agent.linux.subprocess_runner import Runner, SubprocessRunner
from agent.linux.worker import run_in_background
from agent.nftables.kernel import calico
from agent.nftables.rules.chains import AFFINITY_OVERFLOWS, TABLE, endpoint_maps
from agent.nftables.sync.kernel_interface import ExistingTable

#: The timeout for a listing in the background. nft starts over whenever anyone commits a change, so
#: on a busy node it may never finish.
_LISTING_TIMEOUT_SECONDS = 20.0


class Nft:
    """Reads and writes one IP family's ``onenth`` table. Implements ``NftablesKernel``.

    Methods that read from the kernel raise KernelError on failure.
    """

    def __init__(self, family: Family, runner: Runner, ruleset: RulesetPoller) -> None:
        self.commits = ruleset
        self._nft = NftRunner(runner)
        self._table = f"{family.nft_name} {TABLE}"
        self._family = family
        self._runner = runner

    def apply(self, commands: str) -> None:
        """Apply an nft script in one transaction. Raises RestoreError on failure."""
        total = self.commits.total()
        self._nft.write(commands, table=self._table)
        self.commits.record_own_commit(total)

    def check(self, commands: str) -> None:
        """Have the kernel validate a script without applying it. Raises RestoreError on failure."""
        self._nft.write(commands, table=self._table, check=True)

    def existing(self) -> ExistingTable:
        """Return the names of the table's chains, sets and maps, read over netlink."""
        chains = nftables_netlink.use_counts(self._family, TABLE)
        return ExistingTable(chains, nftables_netlink.set_names(self._family, TABLE))

    def listing(self) -> str:
        """Return the output of ``nft list table``, or "" if the table doesn't exist."""
        return list_table(self._family, self._runner)

    def start_listing(self) -> Future[str]:
        """Like ``listing``, but in a background thread."""

        def listing() -> str:
            return list_table(self._family, SubprocessRunner(), timeout=_LISTING_TIMEOUT_SECONDS)

        return run_in_background("nft-listing", listing)

    def has_kube_proxy_table(self) -> bool:
        """Return whether kube-proxy's nftables mode has a table in this IP family.

        Returns False if the ``kube-proxy`` table is only the stub that onenth keeps so that Calico
        auto-detects nftables.
        """
        return calico.has_kube_proxy_table(self._family)

    def outline(self, chains: Iterable[str]) -> TableOutline:
        """Return the outline of the table and the named chains."""
        return self.commits.outline(self._family, TABLE, chains)

    def has_element(self, name: str, key: str) -> bool:
        """Return whether a set or map exists and has this key, which is in nft syntax."""
        return nftables_netlink.has_element(self._family, TABLE, name, encode_key(name, key))

    def set_size(self, name: str, limit: int) -> int:
        """Count the elements of a set or map, but stop at ``limit``. A missing set has none."""
        return len(nftables_netlink.set_keys(self._family, TABLE, name, limit))

    def affinity_overflows(self) -> set[int]:
        """Return the elements of the set ``AFFINITY_OVERFLOWS``, or none if it is missing."""
        keys = nftables_netlink.set_keys(self._family, TABLE, AFFINITY_OVERFLOWS)
        return {int.from_bytes(key, sys.byteorder) for key in keys}


def encode_key(name: str, key: str) -> bytes:
    """Encode a key like ``10.96.0.1 . tcp . 80`` for the kernel, padding each field to 4 bytes."""
    fields = key.partition(" comment ")[0].split(" . ")
    slot = int(fields.pop()).to_bytes(4, sys.byteorder) if endpoint_maps([name]) else b""
    return b"".join(_encode_field(field).ljust(4, b"\0") for field in fields) + slot


def _encode_field(field: str) -> bytes:
    if field in PROTOCOL_NUMBERS:
        return bytes([PROTOCOL_NUMBERS[field]])
    return int(field).to_bytes(2, "big") if field.isdigit() else ipaddress.ip_address(field).packed


def list_table(
    family: Family, runner: Runner, name: str = TABLE, timeout: float | None = None
) -> str:
    """Return the output of ``nft list table``, or "" if the table doesn't exist.

    Raises:
        ReadError: nft exited with an error.
        HostError: nft is not installed, or a privilege is missing.
        KernelError: The netlink request failed, or nft could not be started or timed out.
    """
    if not nftables_netlink.has_table(family, name):
        return ""
    return NftRunner(runner).output("list", "table", family.nft_name, name, timeout=timeout)
