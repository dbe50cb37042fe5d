"""List the tables and chains of iptables-legacy, whichever backend or mode the agent writes with.

Chains are listed by python-iptables, in a short-lived child process. The library keeps a copy of
the whole table in memory, and it loads libxtables, which exits the process on some errors.

Opening a missing legacy table creates it, and its hooks then slow down every packet. Merely
importing the library loads the ``ip_tables`` and ``ip6_tables`` kernel modules. Callers must
therefore check ``legacy_tables`` first.
"""

import errno
import sys
from collections.abc import Sequence
from pathlib import Path

import msgspec

from agent.addresses import Family
from agent.errors import KernelError, error_from_errno
from agent.linux.subprocess_runner import Runner

_PROGRAM = Path(__file__).with_name("legacy_chains_program.py")
_TIMEOUT_SECONDS = 60.0
#: Files that list the iptables-legacy tables in this thread's network namespace.
_TABLE_LISTS = {
    Family.V4: Path("/proc/thread-self/net/ip_tables_names"),
    Family.V6: Path("/proc/thread-self/net/ip6_tables_names"),
}


def legacy_tables(family: Family) -> set[str]:
    """Return the names of the existing tables. Only root can see any, as with iptables-legacy-save.

    Raises:
        KernelError: The list can't be read, for example for lack of file descriptors.
    """
    try:
        return set(_TABLE_LISTS[family].read_text("ascii").split())
    except FileNotFoundError, PermissionError:
        return set()
    except OSError as error:
        raise error_from_errno("listing legacy tables", error.errno or errno.EIO) from error


def legacy_chains(family: Family, tables: Sequence[str], runner: Runner) -> set[str]:
    """Return the names of all chains in ``tables``, which must exist.

    Raises:
        KernelError: python-iptables is missing or failed, as it does on a name that isn't UTF-8.
    """
    argv = [sys.executable, "-I", str(_PROGRAM), family.value, *tables]
    result = runner.run(argv, timeout=_TIMEOUT_SECONDS)
    if result.status != 0:
        exception = result.err.strip().rpartition("\n")[2]
        raise KernelError(exception or f"exit status {result.status}")
    try:
        return msgspec.json.decode(result.out, type=set[str])
    except msgspec.DecodeError as error:
        raise KernelError(f"unexpected output: {error}") from error
