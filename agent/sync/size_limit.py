"""Learn how large a transaction may be from the ones that turn out too large or too slow.

An nf_tables transaction is sent as one netlink message, which must fit in the socket's send buffer.
In a user namespace, the buffer can't be forced beyond ``net.core.wmem_max``. The message size can't
be computed from the text passed to ``nft`` or ``iptables-restore``, so we limit the length of that
text instead, and halve the limit after each rejection.

A transaction's CPU time can also grow much faster than its length. The *batch size* is a second,
soft limit that keeps it in check, and is halved after each timeout. In iptables mode, one Service's
chains are only split to satisfy the hard limit.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from agent.errors import RestoreError

T = TypeVar("T")

#: A transaction shorter than this should fit any send buffer, so splitting it further won't help.
MIN_TRANSACTION_CHARS = 4096
#: A transaction of this length, about 800 chains, takes a fraction of a second.
BATCH_CHARS = 250_000


class SizeLimit:
    """Adaptive limits on the length of a transaction's text, used to split large updates.

    Attributes:
        characters: The hard limit. Infinite until a transaction is rejected as too large.
        batch_characters: The batch size.
        error: The most recent error that lowered a limit, or None if there was none.
    """

    def __init__(self, batch_characters: float = math.inf) -> None:
        self.characters = math.inf
        self.batch_characters = self._initial_batch_characters = batch_characters
        self.error: RestoreError | None = None

    def fits(self, length: int) -> bool:
        """Return whether a transaction of ``length`` characters is within both limits."""
        return length <= self.characters and length <= self.batch_characters

    def shrink_batches(self, length: int, error: RestoreError) -> None:
        """Cap the batch size at half of ``length``, the size of a transaction that timed out."""
        self.batch_characters = min(self.batch_characters, length // 2)
        self.error = error

    def reset_batches(self) -> None:
        """Go back to the initial batch size, because the timeouts had another cause than size."""
        self.batch_characters = self._initial_batch_characters

    def sync_succeeded(self) -> None:
        """Reset a batch size that is too small to have been the cure for a timeout."""
        if self.batch_characters < BATCH_CHARS:
            self.reset_batches()

    def lower(self, length: int, error: RestoreError) -> None:
        """Cap the hard limit at half of ``length``, a rejected transaction's size in characters.

        Raises:
            RestoreError: ``error`` is re-raised, and the limit is removed, if the transaction was
                shorter than ``MIN_TRANSACTION_CHARS``.
        """
        if length < MIN_TRANSACTION_CHARS:
            self.characters = math.inf
            self.error = None
            raise error
        self.characters = min(self.characters, length // 2)
        self.error = error

    def batches(self, items: Iterable[T], size: Callable[[T], int]) -> Iterator[list[T]]:
        """Split ``items`` into batches that fit the current limits, preserving their order.

        ``size`` returns an item's length in characters. An item that exceeds a limit by itself
        gets its own batch.
        """
        batch: list[T] = []
        total = 0
        for item in items:
            characters = size(item)
            if batch and not self.fits(total + characters):
                yield batch
                batch = []
                total = 0
            batch.append(item)
            total += characters
        if batch:
            yield batch
