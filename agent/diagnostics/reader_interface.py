"""The interfaces through which the diagnostic commands read rules in either proxy mode.

Each mode (iptables or nftables) has a ``ModeReader``, which produces ``ActualRules`` from the
kernel or from a dump. "The proxy" is whichever of onenth and kube-proxy wrote the Service rules.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, NamedTuple, Protocol

from agent.errors import InspectionError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from agent.diagnostics.checks.service_index import IndexedEndpoint, ServiceIndex
    from agent.diagnostics.trace.path import BaseChain
    from agent.modes.interface import ProxyMode
    from agent.state.model import Family
    from agent.state.node import KernelFacts

#: iptables-save prints a table, such as ``*nat``, after any comments, or nothing if there is none.
_IPTABLES_SAVE_START = re.compile(r"(?:#.*\n|\s)*(?:\*[a-z]+\n|\Z)")
#: Matching that pattern takes memory for each leading comment or blank character.
_MAX_HEADER_CHARS = 65_536
_NFT_JSON_START = re.compile(r'\s*\{\s*"nftables"')


class Dump(NamedTuple):
    """Rules that were saved to a file for offline inspection.

    Attributes:
        text: The output of a command such as iptables-save.
        name: The file name to show in messages.
        family: The IP family that the user selected, or None for every family in the dump.
    """

    text: str
    name: str
    family: Family | None = None

    @property
    def is_iptables_save(self) -> bool:
        """Whether the text starts like the output of ``iptables-save``."""
        return _IPTABLES_SAVE_START.match(self.text[:_MAX_HEADER_CHARS]) is not None

    @property
    def is_nft_json(self) -> bool:
        """Whether the text starts like the output of ``nft -j list``."""
        return _NFT_JSON_START.match(self.text) is not None

    def error(self, reason: str, *, command: str) -> InspectionError:
        """Build the error for an unusable dump, suggesting ``command`` to create a valid one."""
        return InspectionError(
            f"{self.name}: {reason}. Run '{command} > rules.txt' on the node to get a usable dump"
        )


class KernelTables(NamedTuple):
    """The nftables tables whose rules have already been read with iptables-save.

    iptables-nft stores its rules in nftables, where both readers can see them. The nftables reader
    uses this record to avoid reading the same rules a second time.

    Attributes:
        names: The ``ip`` or ``ip6`` tables whose built-in chains, such as ``INPUT``, were read.
        incomplete: The subset of ``names`` that also have other base chains, which only nft shows.
        has_unreadable_rules: Whether the tables contain rules that iptables-save can't print.
    """

    names: frozenset[str]
    incomplete: frozenset[str] = frozenset()
    has_unreadable_rules: bool = False


NO_TABLES = KernelTables(frozenset())


class ActualRules(Protocol):
    """A snapshot of the iptables or nftables rules for one IP family, from the kernel or a dump.

    It includes the rules of other programs, such as firewalls, as well as the proxy's.
    """

    @property
    def mode(self) -> str:
        """The proxy mode: ``iptables`` or ``nftables``."""

    @property
    def family(self) -> Family:
        """The IP family. A dual-stack node has a separate snapshot for each."""

    @property
    def where(self) -> str:
        """A label for messages that says where the rules came from: ``IPv4, iptables-nft``."""

    @property
    def backend(self) -> str:
        """The iptables backend, ``legacy`` or ``nft``. Empty for a dump and in nftables mode."""

    @property
    def services(self) -> ServiceIndex:
        """The Services in the rules. ``services.proxy`` is None if no proxy uses this mode."""

    @property
    def warnings(self) -> Sequence[str]:
        """Messages about rules that can affect packets but are missing from this snapshot."""

    @property
    def unused_chains(self) -> int:
        """The number of stale endpoint chains that the proxy has yet to delete."""

    @property
    def kernel_tables(self) -> KernelTables:
        """The nftables tables read through iptables-save, which the nftables reader can skip."""

    def base_chains(self) -> Sequence[BaseChain]:
        """Return the chains attached to netfilter hooks, where packet traces start."""

    def has_firewall(self) -> bool:
        """Return whether another program's rules or chain policies might block packets."""

    def count_rules(self) -> int:
        """Count the proxy's rules, in the same way that the agent does for its status report."""

    def endpoints(self) -> Sequence[IndexedEndpoint]:
        """Return the endpoints that the proxy's rules DNAT to, in no particular order."""

    def kernel_facts(self, facts: KernelFacts) -> KernelFacts:
        """Return ``facts``, updated to say which of this mode's optional kernel features exist.

        An example is the nfacct counters that iptables mode uses. The result describes the node
        that the rules came from, which for a dump may not be this machine.
        """


class ModeReader(Protocol):
    """Read-only access to one proxy mode's rules and counters.

    Constructing a reader performs no I/O. The commands query every mode's reader, even if its
    binaries aren't installed. In that case, methods return an empty result unless documented to
    raise.
    """

    @property
    def mode(self) -> ProxyMode:
        """The agent's implementation of this proxy mode.

        With ``iptables.backend: auto``, the returned ``ProxyMode`` switches to the backend (legacy
        or nft) that holds the Service rules once they have been read, either by this reader's
        ``read`` or by ``ProxyMode.proxies``.
        """

    def read(
        self, families: Sequence[Family], known: Sequence[ActualRules] = (), /
    ) -> Sequence[ActualRules]:
        """Read the rules currently in the kernel.

        Args:
            families: The IP families to read. Unsupported ones are skipped.
            known: The results of earlier readers, so that no rules are read twice.

        Returns:
            One snapshot per family. May be empty if the mode's binaries aren't installed.

        Raises:
            InspectionError: The rules can't be read or parsed.
            HostError: A required binary or privilege is missing.
        """

    def parse(self, dump: Dump) -> Sequence[ActualRules]:
        """Parse a dump into one snapshot per IP family, or none if it isn't in this mode's format.

        Raises:
            InspectionError: The dump is invalid.
        """
