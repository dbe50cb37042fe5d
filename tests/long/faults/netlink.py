"""Make the agent's nftables requests over netlink fail.

No wrapper script can intercept these, so ``install`` patches the agent's process. The patches look
for control files, which the test's process creates with ``switched_on``.
"""

import contextlib
import errno
import os
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from agent.errors import NetlinkError
from agent.linux import netlink, nftables_netlink

#: The names of the control files.
READS, WRITES = "netlink-reads", "netlink-writes"
_ONCE = "once"
_NFTABLES_SUBSYSTEM = 10


@contextlib.contextmanager
def switched_on(control: Path, *, once: bool = False) -> Iterator[None]:
    """Create a control file for the duration of the block, or with ``once``, until it is used."""
    new = control.with_suffix(".new")
    new.write_text(_ONCE if once else "", "ascii")
    new.replace(control)
    try:
        yield
    finally:
        control.unlink(missing_ok=True)


def _fail_if_asked(control: Path, action: str) -> None:
    if threading.current_thread() is threading.main_thread():
        with contextlib.suppress(FileNotFoundError):
            if control.read_text("ascii") == _ONCE:
                control.unlink()
            raise NetlinkError(f"{action}: {os.strerror(errno.EIO)}", errno.EIO)


def install(directory: Path) -> None:
    """Patch this process to obey the control files in ``directory``, on its main thread."""
    send = netlink.NetlinkSocket._send
    query = vars(nftables_netlink)["query"]

    def failing_send(self: netlink.NetlinkSocket, action: str, data: bytes) -> None:
        kind = netlink.HEADER.unpack_from(data)[1]
        if self._socket.proto == netlink.NETLINK_NETFILTER:
            if kind == netlink._NFNL_MSG_BATCH_BEGIN:
                _fail_if_asked(directory / WRITES, action)
            elif kind >> 8 == _NFTABLES_SUBSYSTEM:
                _fail_if_asked(directory / READS, action)
        send(self, action, data)

    def failing_query(action: str, *args: Any) -> Any:
        _fail_if_asked(directory / READS, action)
        return query(action, *args)

    for owner, name, function in (
        (netlink.NetlinkSocket, "_send", failing_send),
        (nftables_netlink, "query", failing_query),
    ):
        setattr(owner, name, function)
