"""Create and read nfacct counters: named packet counters that iptables updates with ``-m nfacct``.

The message format is defined in ``linux/netfilter/nfnetlink_acct.h``.
"""

import errno
from functools import partial
from typing import Any

from pyroute2.netlink import NETLINK_NETFILTER, NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REQUEST
from pyroute2.netlink.nfnetlink import NFNL_SUBSYS_ACCT, nfgen_msg
from pyroute2.netlink.nlsocket import NetlinkSocket

from agent.errors import NetlinkError, PrivilegeError, UnsupportedError
from agent.linux.pyroute2_query import query

_NFNL_MSG_ACCT_NEW = NFNL_SUBSYS_ACCT << 8 | 0
_NFNL_MSG_ACCT_GET = NFNL_SUBSYS_ACCT << 8 | 1


class _NfacctMessage(nfgen_msg):
    """The layout of an nfacct message, which pyroute2 doesn't define."""

    nla_map = (("NFACCT_UNSPEC", "none"), ("NFACCT_NAME", "asciiz"), ("NFACCT_PKTS", "be64"))


def ensure(name: str) -> None:
    """Create a counter if it is missing. An existing counter keeps its value.

    Raises:
        UnsupportedError: The kernel has no nfacct support.
        KernelError: The request failed for another reason.
    """
    flags = NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL
    try:
        _request(
            action=f"creating nfacct counter {name}",
            name=name,
            kind=_NFNL_MSG_ACCT_NEW,
            flags=flags,
        )
    except NetlinkError as error:
        if error.number == errno.EINVAL:  # nfnetlink's error for an unknown subsystem
            raise UnsupportedError(
                f"{error}; this kernel has no nfacct counters (CONFIG_NETFILTER_NETLINK_ACCT)",
                error.number,
            ) from error
        if error.number != errno.EEXIST:
            raise


def read_packets(name: str) -> int | None:
    """Return a counter's packet count, or None if the counter is missing or can't be read."""
    try:
        (counter,) = _request(f"reading nfacct counter {name}", name, _NFNL_MSG_ACCT_GET)
    except NetlinkError, PrivilegeError:
        return None
    return int(counter.get_attr("NFACCT_PKTS"))


def _request(action: str, name: str, kind: int, flags: int = 0) -> list[Any]:
    message = _NfacctMessage()
    message["attrs"] = [("NFACCT_NAME", name)]

    def send(sock: NetlinkSocket) -> list[Any]:
        sock.register_policy(_NFNL_MSG_ACCT_NEW, _NfacctMessage)
        # The kernel flags its only reply as multipart, so without ``terminate`` pyroute2 would keep
        # waiting for more.
        replies = sock.nlm_request(message, kind, NLM_F_REQUEST | flags, terminate=lambda _: True)
        return list(replies)

    return query(action, partial(NetlinkSocket, family=NETLINK_NETFILTER), send)
