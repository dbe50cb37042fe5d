"""A base class for tests that intercept some of the agent's iptables operations."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Collection

    from agent.modes.iptables.sync.kernel_interface import Kernel


class KernelWrapper:
    """Delegates to another ``Kernel``. Subclasses override the operations to intercept."""

    def __init__(self, kernel: Kernel) -> None:
        self._kernel = kernel
        self.chains = kernel.chains
        self.take_changes = kernel.take_changes
        self.has_notifications = kernel.has_notifications
        self.is_dormant = kernel.is_dormant
        self.check_rules = kernel.check_rules
        self.wake = kernel.wake

    def restore(self, text: str) -> None:
        self._kernel.restore(text)

    def save(self, table: str) -> str:
        return self._kernel.save(table)

    def chain(self, table: str, chain: str) -> list[str] | None:
        return self._kernel.chain(table, chain)

    def save_chains(self, table: str, chains: Collection[str]) -> str:  # noqa: ARG002
        return self.save(table)
