"""Run netlink requests with pyroute2, translating its exceptions into ``KernelError`` subclasses.

pyroute2 runs its own asyncio event loop, so the calling thread must not already be running one.
Requests go to the calling thread's network namespace.
"""

import errno
from collections.abc import Callable
from typing import Any

from pyroute2.netlink import exceptions

from agent.errors import DumpInterruptedError, error_from_errno
from agent.linux.netlink import DUMP_ATTEMPTS


def query[Result](
    action: str, open_socket: Callable[[], Any], read: Callable[[Any], Result]
) -> Result:
    """Call ``read`` with a new socket and return its result, retrying if a dump is interrupted.

    The socket is closed on return, so ``read`` must consume any generators that pyroute2 gives it.
    ``action`` is a prefix for error messages, such as "listing interfaces".

    Raises:
        PrivilegeError: The process is missing a capability.
        UnsupportedError: The kernel reports the request as unsupported.
        NetlinkError: The request failed for another reason, or every attempt was interrupted.
    """
    for _ in range(DUMP_ATTEMPTS):
        try:
            with open_socket() as sock:
                return read(sock)
        except exceptions.NetlinkDumpInterrupted:
            continue
        except exceptions.NetlinkError as error:
            raise error_from_errno(action, error.code) from error
        except OSError as error:
            raise error_from_errno(action, error.errno or errno.EIO) from error
    raise DumpInterruptedError(f"{action}: the table keeps changing during the dump")


def as_text(name: str | bytes) -> str:
    """Convert a string attribute to ``str``, escaping invalid UTF-8 that pyroute2 left as bytes."""
    return name if isinstance(name, str) else name.decode(errors="backslashreplace")
