"""Learn the maximum transaction size from the transactions that the kernel rejects as too large.

An nf_tables transaction is sent as one netlink message, which must fit in the socket's send buffer.
In a user namespace, the buffer can't be forced beyond ``net.core.wmem_max``. The message size can't
be computed from the text passed to ``nft`` or ``iptables-restore``, so we limit the length of that
text instead, and halve the limit after each rejection.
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


class SizeLimit:
    """An adaptive limit on transaction size, used to split large updates into batches.

    Attributes:
        characters: The maximum length of a transaction's text. Infinite until one is rejected.
        error: The most recent rejection, or None while there is no limit.
    """

    def __init__(self) -> None:
        self.characters = math.inf
        self.error: RestoreError | None = None

    def lower(self, length: int, error: RestoreError) -> None:
        """Cap the limit at half of ``length``, a rejected transaction's size in characters.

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
        """Split ``items`` into batches that fit the current limit, preserving their order.

        ``size`` returns an item's length in characters. An item that exceeds the limit by itself
        gets its own batch.
        """
        batch: list[T] = []
        total = 0
        for item in items:
            characters = size(item)
            if batch and total + characters > self.characters:
                yield batch
                batch = []
                total = 0
            batch.append(item)
            total += characters
        if batch:
            yield batch
