"""Hold the lock that all well-behaved writers of iptables-legacy's tables share."""

from __future__ import annotations

import contextlib
import fcntl
import os
import time
from pathlib import Path
from typing import TYPE_CHECKING

from agent.errors import RestoreError, RestoreErrorKind

if TYPE_CHECKING:
    from collections.abc import Iterator

#: The prefix for an iptables command that runs while we hold the lock, and so mustn't wait for it.
WITHOUT_LOCK = ("env", f"XTABLES_LOCKFILE={os.devnull}")
_POLL_SECONDS = 0.005


@contextlib.contextmanager
def xtables_lock(wait_seconds: float) -> Iterator[None]:
    """Hold the lock, or raise RestoreError if another program has it for ``wait_seconds``."""
    path = Path(os.environ.get("XTABLES_LOCKFILE", "/run/xtables.lock"))
    deadline = time.monotonic() + wait_seconds
    with path.open("rb") as file:
        while True:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError as error:
                if time.monotonic() > deadline:
                    message = f"another program has held {path} for {wait_seconds} s"
                    raise RestoreError(message, RestoreErrorKind.LOCKED) from error
                time.sleep(_POLL_SECONDS)
        yield
