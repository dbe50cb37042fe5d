"""Read and write onenth's nftables table.

Writes and full listings use the ``nft`` binary. Simpler queries use netlink directly.
"""

import socket
import sys
from collections.abc import Iterable, Mapping
from concurrent.futures import Future

from agent.addresses import PROTOCOL_NUMBERS, Family
from agent.linux import nftables_netlink
from agent.linux.netlink import NetlinkSocket
from agent.linux.nft.runner import NftRunner
from agent.linux.nftables_netlink import Element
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
        """Like ``listing``, but in a background thread, and without the elements of named sets."""

        def listing() -> str:
            runner = SubprocessRunner()
            return list_table(self._family, runner, terse=True, timeout=_LISTING_TIMEOUT_SECONDS)

        return run_in_background("nft-listing", listing)

    def has_kube_proxy_table(self) -> bool:
        """Return whether kube-proxy's nftables mode has a table in this IP family.

        Returns False if the ``kube-proxy`` table is only the placeholder that onenth keeps so that
        Calico auto-detects nftables.
        """
        return calico.has_kube_proxy_table(self._family)

    def outline(self, chains: Iterable[str]) -> TableOutline:
        """Return the outline of the table and the named chains."""
        return self.commits.outline(self._family, TABLE, chains)

    def has_element(self, name: str, key: str) -> bool:
        """Return whether a set or map exists and has this key, which is in nft syntax."""
        return nftables_netlink.has_element(self._family, TABLE, name, encode_key(name, key))

    def differing_keys(self, name: str, elements: Mapping[str, str]) -> list[str]:
        """Return the keys of those ``elements`` that a set or map lacks, or has in another form."""
        has_slots = bool(endpoint_maps([name]))
        wanted = {_encode(key, has_slot=has_slots): key for key in elements}
        with NetlinkSocket() as channel:
            found = nftables_netlink.find_elements(channel, self._family, TABLE, name, wanted)

        for element in found:
            key = wanted[element.key]
            if _is_same(element, key, elements[key], has_endpoint=has_slots):
                del wanted[element.key]
        return list(wanted.values())

    def set_size(self, name: str, limit: int) -> int:
        """Count the elements of a set or map, but stop at ``limit``. A missing set has none."""
        return len(nftables_netlink.set_keys(self._family, TABLE, name, limit))

    def affinity_overflows(self) -> set[int]:
        """Return the elements of the set ``AFFINITY_OVERFLOWS``, or none if it is missing."""
        keys = nftables_netlink.set_keys(self._family, TABLE, AFFINITY_OVERFLOWS)
        return {int.from_bytes(key, sys.byteorder) for key in keys}


def encode_key(name: str, key: str) -> bytes:
    """Encode a key of the set or map ``name`` for the kernel."""
    return _encode(key, has_slot=bool(endpoint_maps([name])))


def _is_same(element: Element, key: str, value: str, *, has_endpoint: bool) -> bool:
    """Return whether an element has ``value``, which is empty in a set, and the key's comment."""
    if has_endpoint:
        return element.value == _encode(value)
    comment = key.partition(" comment ")[2].strip('"')
    return element.comment == comment and (not value or element.verdict == value)


def _encode(text: str, *, has_slot: bool = False) -> bytes:
    """Encode a key or value like ``10.96.0.1 . tcp . 80``, padding each field to 4 bytes."""
    fields = text.partition(" comment ")[0].split(" . ")
    slot = int(fields.pop()).to_bytes(4, sys.byteorder) if has_slot else b""
    return b"".join(_encode_field(field).ljust(4, b"\0") for field in fields) + slot


def _encode_field(field: str) -> bytes:
    if field in PROTOCOL_NUMBERS:
        return bytes([PROTOCOL_NUMBERS[field]])
    if field.isdigit():
        return int(field).to_bytes(2, "big")
    return socket.inet_pton(socket.AF_INET6 if ":" in field else socket.AF_INET, field)


def list_table(
    family: Family,
    runner: Runner,
    name: str = TABLE,
    *,
    terse: bool = False,
    timeout: float | None = None,
) -> str:
    """Return the output of ``nft list table``, or "" if the table doesn't exist.

    ``terse`` leaves out the elements of named sets and maps.

    Raises:
        ReadError: nft exited with an error.
        HostError: nft is not installed, or a privilege is missing.
        KernelError: The netlink request failed, or nft could not be started or timed out.
    """
    if not nftables_netlink.has_table(family, name):
        return ""
    command = ["list", "table", family.nft_name, name]
    if terse:
        # For a table alone, nft 1.0.6 still loads the elements, at 2 KB each. Asking for a ruleset
        # prevents that. It prints nothing, because nft loads only the last command's table.
        command = ["--terse", "list ruleset arp;", *command]
    return NftRunner(runner).output(*command, timeout=timeout)
