"""The interface between the controller and a proxy mode.

The controller decides when to sync and to audit. A proxy mode decides what to write: one
``FamilySyncer`` keeps the rules of one IP family.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, Protocol

import msgspec

from agent.cluster.objects import Key
from agent.sync.kernel_interface import RestoreError
from agent.sync.quarantine import QuarantineEntry

if TYPE_CHECKING:
    from collections.abc import Mapping
    from collections.abc import Set as AbstractSet

    from agent.state.model import NodeConfig
    from agent.state.store import Store


class RulesSummary(NamedTuple):
    """Facts about the rules of a family, for metrics and for the status."""

    services: AbstractSet[Key]  # Services that have rules
    endpoints: int  # number of endpoints of all Service ports
    rules: Mapping[str, int]  # number of rules by table
    dispatch: str  # layout of the rules that select a Service
    no_local_internal: int  # number of Service ports whose internal traffic is dropped on this node
    no_local_external: int  # number of Service ports whose external traffic is dropped on this node
    quarantine: Mapping[Key, QuarantineEntry]  # Services whose rules the kernel rejected


class Outcome(msgspec.Struct):
    """Result of a sync that the kernel accepted."""

    full: bool  # all rules were compared with the kernel's, not only those that changed
    services: int = 0  # number of Services whose rules changed
    transactions: int = 0
    lines: dict[str, int] = {}  # number of lines of input, by table
    deleted: int = 0  # number of deleted chains
    #: Why unused chains could not be deleted. They are tried again.
    deletion_error: RestoreError | None = None
    quarantined: dict[Key, QuarantineEntry] = {}  # Services that were quarantined in this sync
    #: What another proxy had left, and the same transactions deleted.
    leftovers: tuple[str, ...] = ()


class Drift(msgspec.Struct, frozen=True):
    """A difference between the kernel's rules and those that it accepted.

    ``what`` is ``missing``, ``changed``, ``no jump`` (a built-in chain lacks a jump), ``jump
    twice``, ``jump order``, or ``stray`` (a chain of a Service that does not exist).
    """

    table: str
    chain: str
    what: str
    service: Key | None = None


class FamilySyncer(Protocol):
    """Keeps the rules of one IP family in the kernel."""

    needs_full: bool  # the next sync compares all rules with the kernel's

    @property
    def node(self) -> NodeConfig:
        """Facts about the node that rules depend on."""

    def set_node(self, store: Store, node: NodeConfig) -> None:
        """Replace the facts about the node. The next sync is full."""

    def sync(self, store: Store, *, full: bool = False) -> Outcome:
        """Write the rules that changed in the store; with ``full``, all that the kernel lacks.

        Raises:
            RestoreError: the kernel did not accept the rules. The next call writes them.
            ReadError: the kernel's rules could not be read. The next call writes them.
        """

    def audit(self) -> list[Drift]:
        """Compare the next part of the kernel's rules with those that it accepted.

        Raises:
            ReadError: the kernel's rules could not be read.
        """

    def due_at(self) -> float | None:
        """Return when a full sync is due although nothing changes, in clock seconds."""

    def summary(self) -> RulesSummary:
        """Return facts about the rules."""
