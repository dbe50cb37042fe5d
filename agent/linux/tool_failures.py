"""Diagnose iptables and nft failures that are caused by the environment rather than a bad rule.

Failures are recognized by phrases in stderr, taken from iptables 1.8.9, nft 1.0.6, and glibc's
``strerror`` and dynamic linker.
"""

import signal
from typing import NamedTuple

from agent.errors import RestoreErrorKind


class Cause(NamedTuple):
    """Why iptables or nft failed.

    Attributes:
        kind: The category, which determines whether a retry makes sense.
        advice: An explanation and a suggested fix, to append to the error message.
    """

    kind: RestoreErrorKind
    advice: str


#: The ``strerror`` messages for EAGAIN, EINTR and ENOMEM, after which a retry may succeed.
TRANSIENT_ERRORS = (
    "Resource temporarily unavailable",
    "Interrupted system call",
    "Cannot allocate memory",
)
#: What iptables-legacy prints when it gives up waiting for the xtables lock.
LOCKED = ("holding the xtables lock", "Stopped waiting after")
OWNED_TABLE = Cause(
    RestoreErrorKind.BROKEN,
    "another process owns the table (flag 'owner'): find it with 'nft list ruleset' and stop it",
)
#: Advice for a rule that uses a feature unknown to the kernel, iptables or nft.
MISSING_MODULE = (
    "a kernel module or an extension for this rule may be missing: load the module on the node"
    " (dmesg may name it), or reinstall the iptables or nftables package"
)
_TOO_LARGE = Cause(
    RestoreErrorKind.TOO_LARGE,
    "the transaction exceeds the netlink socket buffers, which a process in a user namespace"
    " cannot enlarge: raise net.core.wmem_default, wmem_max, rmem_default and rmem_max on the host,"
    " then restart the agent",
)
_NO_FILES = Cause(
    RestoreErrorKind.BUSY,
    "out of file descriptors: raise the open file limit (ulimit -n, fs.file-max)",
)
_NO_MEMORY = Cause(
    RestoreErrorKind.BUSY,
    "out of memory: raise the agent's memory limit, or free memory on the node",
)
_NO_LOCK_FILE = Cause(
    RestoreErrorKind.BROKEN,
    "the lock file is not writable: mount the node's /run/xtables.lock as a writable file",
)
_NO_LIBRARY = Cause(
    RestoreErrorKind.BROKEN,
    "a shared library is missing: reinstall the iptables or nftables package",
)
_NO_PROTOCOLS = Cause(
    RestoreErrorKind.BROKEN, "/etc/protocols is missing or unreadable: install the netbase package"
)
_CRASHED = Cause(
    RestoreErrorKind.BROKEN,
    "the binary crashed (Segmentation fault): upgrade it. nft must be 1.1.3 or newer if another"
    " program on the node uses 1.1.2 or newer",
)
_KILLED = Cause(
    RestoreErrorKind.BROKEN,
    "the process was killed, probably by the OOM killer: raise the agent's memory limit",
)
#: Phrases to look for in stderr, in order. The first match wins.
_CAUSES = {
    "Message too long": _TOO_LARGE,  # EMSGSIZE
    "Message too large": _TOO_LARGE,  # EMSGSIZE in musl
    "No buffer space available": _TOO_LARGE,  # ENOBUFS: the kernel's replies do not fit
    "Too many open files": _NO_FILES,
    "shared object file: Error 23": _NO_FILES,  # the linker prints ENFILE and EMFILE as numbers
    "shared object file: Error 24": _NO_FILES,
    "annot allocate memory": _NO_MEMORY,  # strerror says "Cannot", the linker "cannot"
    "Out of memory": _NO_MEMORY,
    "Memory allocation": _NO_MEMORY,
    "can't alloc memory": _NO_MEMORY,
    "failed to map segment from shared object": _NO_MEMORY,
    "cannot create shared object descriptor": _NO_MEMORY,
    "cannot map zero-fill pages": _NO_MEMORY,
    "can't open lock file": _NO_LOCK_FILE,
    "error while loading shared libraries": _NO_LIBRARY,
    "Could not resolve protocol name": _NO_PROTOCOLS,
}


def is_transient_failure(status: int, stderr: str) -> bool:
    """Return the ``KernelError.is_transient`` of a failed run, given as for ``find_cause``."""
    is_busy = any(phrase in stderr for phrase in (*TRANSIENT_ERRORS, *LOCKED))
    return is_busy or find_cause(status, stderr) in {_NO_FILES, _NO_MEMORY, _KILLED}


def find_cause(status: int, stderr: str) -> Cause | None:
    """Return the cause of a failed iptables or nft run, or None if it isn't recognized.

    ``status`` is the exit status, or -N if the process was killed by signal N.
    """
    if status == -signal.SIGKILL:
        return _KILLED
    if status == -signal.SIGSEGV:
        return _CRASHED
    for phrase, cause in _CAUSES.items():
        if phrase in stderr:
            return cause
    if status < 0:
        advice = f"the binary was terminated by a signal ({signal.strsignal(-status)}): upgrade it"
        return Cause(RestoreErrorKind.BROKEN, advice)
    return None
