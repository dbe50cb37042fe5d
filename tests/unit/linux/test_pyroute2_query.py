"""Tests for error handling in pyroute2 requests. Mocks raise errors that are hard to provoke."""

import contextlib
import errno
from unittest.mock import Mock

import pytest
from pyroute2.netlink import exceptions

from agent.errors import DumpInterruptedError, NetlinkError, UnsupportedError
from agent.linux import nfacct
from agent.linux.pyroute2_query import query


def test_an_interrupted_dump_is_retried() -> None:
    read = Mock(side_effect=[exceptions.NetlinkDumpInterrupted] * 2 + ["table"])

    assert query("listing", contextlib.nullcontext, read) == "table"


def test_a_dump_that_is_always_interrupted_eventually_fails() -> None:
    read = Mock(side_effect=exceptions.NetlinkDumpInterrupted)

    with pytest.raises(DumpInterruptedError, match="listing: the table keeps changing"):
        query("listing", contextlib.nullcontext, read)


def test_a_kernel_without_the_netlink_protocol_is_unsupported() -> None:
    open_socket = Mock(side_effect=OSError(errno.EPROTONOSUPPORT, ""))

    with pytest.raises(UnsupportedError, match="listing: Protocol not supported"):
        query("listing", open_socket, list)


def reject_counters(monkeypatch: pytest.MonkeyPatch, number: int) -> None:
    """Make every nfacct netlink request fail with the errno ``number``."""
    error = exceptions.NetlinkError(number)
    monkeypatch.setattr("agent.linux.nfacct.NetlinkSocket.nlm_request", Mock(side_effect=error))


def test_a_kernel_without_nfacct_is_unsupported(monkeypatch: pytest.MonkeyPatch) -> None:
    """The kernel returns EINVAL for an nfnetlink subsystem that it doesn't have."""
    reject_counters(monkeypatch, errno.EINVAL)

    with pytest.raises(UnsupportedError, match="CONFIG_NETFILTER_NETLINK_ACCT"):
        nfacct.ensure("name")


def test_a_counter_that_cannot_be_created_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    """``ensure`` tolerates a counter that already exists, but must not hide other errors."""
    reject_counters(monkeypatch, errno.EIO)

    with pytest.raises(NetlinkError, match="creating nfacct counter name: Input/output error"):
        nfacct.ensure("name")
