"""Run netlink requests with pyroute2, translating its exceptions into ``KernelError`` subclasses.

pyroute2 runs its own asyncio event loop, so the calling thread must not already be running one.
Requests go to the calling thread's network namespace.
"""

from collections.abc import Callable
from typing import Any

from pyroute2.netlink import exceptions

from agent.errors import DumpInterruptedError, as_kernel_error, error_from_errno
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
            with as_kernel_error(action), open_socket() as sock:
                return read(sock)
        except exceptions.NetlinkDumpInterrupted:
            continue
        except exceptions.NetlinkError as error:
            raise error_from_errno(action, error.code) from error
    raise DumpInterruptedError(f"{action}: the table keeps changing during the dump")
