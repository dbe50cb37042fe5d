"""Hold the lock that all well-behaved writers of iptables-legacy's tables share."""

import contextlib
import fcntl
import os
import time
from collections.abc import Iterator
from pathlib import Path

from agent.errors import TRANSIENT_ERRNOS, RestoreError, RestoreErrorKind, as_kernel_error

#: The prefix for an iptables command that runs while we hold the lock, and so mustn't wait for it.
WITHOUT_LOCK = ("env", f"XTABLES_LOCKFILE={os.devnull}")
_POLL_SECONDS = 0.005


@contextlib.contextmanager
def xtables_lock(wait_seconds: float) -> Iterator[None]:
    """Hold the lock, or raise RestoreError if another program has it for ``wait_seconds``."""
    path = Path(os.environ.get("XTABLES_LOCKFILE", "/run/xtables.lock"))
    deadline = time.monotonic() + wait_seconds
    try:
        file = path.open("rb")
    except OSError as error:
        is_transient = error.errno in TRANSIENT_ERRNOS
        raise RestoreError(
            str(error), RestoreErrorKind.BROKEN, is_transient=is_transient
        ) from error

    with file, as_kernel_error(f"locking {path}"):
        while True:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError as error:
                if time.monotonic() > deadline:
                    message = f"another program has held {path} for {wait_seconds} s"
                    raise RestoreError(
                        message, RestoreErrorKind.LOCKED, is_transient=True
                    ) from error
                time.sleep(_POLL_SECONDS)
        yield
