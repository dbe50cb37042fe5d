"""Tests for detecting other programs' rule changes.

nftables and iptables-nft changes arrive as netlink notifications. iptables-legacy has no
notifications, so onenth reads the size of the table instead.
"""

from __future__ import annotations

import contextlib
import errno
import socket
import subprocess
from typing import TYPE_CHECKING

import pytest
from structlog.testing import capture_logs

from agent.kernel.netlink import NetlinkSocket
from agent.kernel.nftables_netlink import generation
from agent.kernel.subprocess_runner import SubprocessRunner
from agent.kernel.table_monitor import TableMonitor, TableWatch
from agent.modes.iptables.kernel.backend_choice import Backend, available_tools
from agent.modes.iptables.kernel.iptables import Iptables
from agent.modes.iptables.kernel.legacy_monitor import LegacyMonitor, read_size
from agent.nft.runner import find_program
from agent.state.model import Family
from agent.sync.foreign_changes import ForeignChanges
from tests.support.netns.other_programs import InterferingRunner, restore

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from agent.testbed.namespaces import Namespace


@pytest.fixture
def monitor() -> Iterator[TableMonitor]:
    with contextlib.closing(TableMonitor()) as created:
        yield created


def watch_nat(namespace: Namespace, monitor: TableMonitor, family: Family) -> TableWatch:
    """Create a nat table with a chain named KUBE-SEP-A, and start watching the KUBE-* chains."""
    table = f"{family.nft_name} nat"
    namespace.run(["nft", f"add table {table}; add chain {table} KUBE-SEP-A"])
    watch = TableWatch(monitor, family, ["nat"], chain_prefixes=("KUBE-",))
    namespace.call(watch.take_changes)
    return watch


def test_large_set_in_another_table_is_ignored(
    namespace: Namespace, monitor: TableMonitor, tmp_path: Path
) -> None:
    """The monitor filters out notifications about tables that it doesn't watch.

    Without the filter, adding 150,000 set elements would overflow the monitor's socket buffer.
    """
    addresses = ", ".join(f"10.{n >> 16}.{n >> 8 & 255}.{n & 255}" for n in range(150_000))
    file = tmp_path / "set.nft"
    file.write_text(
        f"table ip other {{ set s {{ type ipv4_addr; elements = {{ {addresses} }}; }}; }}"
    )
    watch = watch_nat(namespace, monitor, Family.V4)
    namespace.run(["nft", "--file", str(file)])

    assert watch.take_changes() == ForeignChanges()


@pytest.mark.parametrize(("family", "ip"), [(Family.V4, "ip"), (Family.V6, "ip6")])
def test_change_is_detected_after_changes_to_other_tables(
    namespace: Namespace, monitor: TableMonitor, family: Family, ip: str
) -> None:
    """The monitor finds a change to onenth's chain at the end of a batch of unrelated changes.

    The batch also adds a DOCKER chain to the watched nat table. That chain isn't onenth's, so it
    isn't reported.
    """
    others = "".join(f"add chain ip other c{number}; " for number in range(20))
    own = f"add chain {ip} nat DOCKER; add chain {ip} nat KUBE-SEP-B"
    watch = watch_nat(namespace, monitor, family)
    namespace.run(["nft", f"add table ip other; {others}{own}"])

    assert watch.take_changes() == ForeignChanges(chains={("nat", "KUBE-SEP-B")})


def test_chains_that_another_program_writes_with_iptables_are_ignored(
    namespace: Namespace, monitor: TableMonitor
) -> None:
    """Creating, rewriting and deleting a chain, as Calico does, isn't mistaken for a rename."""
    watch = watch_nat(namespace, monitor, Family.V4)
    for last in ("-A cali-a -j RETURN", "-A cali-a -j ACCEPT", "-X cali-a"):
        restore(namespace, "nft", "nat", ":cali-a - [0:0]", last)

    assert watch.take_changes() == ForeignChanges()


def test_own_write_is_not_reported_to_any_watch_even_if_it_overflows_the_socket(
    namespace: Namespace, monitor: TableMonitor, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("agent.kernel.table_monitor._RECEIVE_BUFFER_BYTES", 4096)
    other = TableWatch(monitor, Family.V4, ["other"])
    watch = watch_nat(namespace, monitor, Family.V4)
    other.take_changes()

    def write() -> None:
        with watch.writing(lines=500):
            restore(namespace, "nft", "nat", *["-A KUBE-SEP-A -j RETURN"] * 500)

    namespace.call(write)

    assert (watch.take_changes(), other.take_changes()) == (ForeignChanges(), ForeignChanges())


def test_own_write_is_told_apart_from_a_simultaneous_one(
    namespace: Namespace, monitor: TableMonitor
) -> None:
    runner = InterferingRunner("iptables-nft", "-A", "FORWARD", "-j", "RETURN")
    tool = next(tool for tool in available_tools(SubprocessRunner()) if tool.backend is Backend.NFT)
    kernel = Iptables(tool, Family.V4, runner=runner, monitor=monitor)
    namespace.call(kernel.take_changes)

    namespace.call(kernel.restore, "*nat\n:KUBE-SEP-A - [0:0]\nCOMMIT\n")

    assert kernel.take_changes().chains == {("filter", "FORWARD")}


def test_flush_is_reported_if_our_write_begins_while_it_is_being_committed(
    namespace: Namespace, monitor: TableMonitor, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Since Linux 5.12, closing a socket waits for the commit too, so this test closes none."""
    watch = watch_nat(namespace, monitor, Family.V4)
    restore(namespace, "nft", "nat", *["-A KUBE-SEP-A -j RETURN"] * 20_000)
    watch.take_changes()

    def write_during_flush(channel: NetlinkSocket) -> None:
        shared = contextlib.nullcontext(channel)
        monkeypatch.setattr("agent.kernel.nftables_netlink.NetlinkSocket", lambda: shared)
        before = generation()
        with subprocess.Popen([find_program(), "flush table ip nat"]) as flush:
            while generation() == before and flush.poll() is None:
                pass
            with watch.writing(lines=1):
                restore(namespace, "nft", "filter", ":OURS - [0:0]")

    with namespace.call(NetlinkSocket) as channel:
        namespace.call(write_during_flush, channel)

    assert ("nat", "KUBE-SEP-A") in watch.take_changes().chains


def test_monitor_that_cannot_be_opened_warns_once_and_reports_losses_until_it_can(
    namespace: Namespace, monitor: TableMonitor, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    watch = TableWatch(monitor, Family.V4, ["onenth"])
    with monkeypatch.context() as patch, capture_logs() as logged:
        patch.setattr(socket, "socket", fail)
        losses = [watch.take_changes().is_incomplete for _ in range(2)]
    losses += [namespace.call(watch.take_changes).is_incomplete for _ in range(2)]

    assert losses == [True, True, True, False]
    assert [line["log_level"] for line in logged] == ["warning"]


@pytest.mark.parametrize(
    ("family", "program"), [(Family.V4, "iptables-legacy"), (Family.V6, "ip6tables-legacy")]
)
@pytest.mark.parametrize(
    ("commands", "flushed"),
    [
        (["-A POSTROUTING -j RETURN", "-F CNI"], set()),
        (["-F OUTPUT"], {"OUTPUT"}),
        (["-F PREROUTING"], {"PREROUTING"}),
        (["-D POSTROUTING 1"], {"POSTROUTING"}),
        (["-F PREROUTING", "-A PREROUTING -p tcp -j REDIRECT"], {"PREROUTING"}),
        (["-F KUBE-SERVICES"], {"KUBE-SERVICES"}),
    ],
)
def test_legacy_flush_is_detected_from_the_sizes(
    namespace: Namespace, family: Family, program: str, commands: list[str], flushed: set[str]
) -> None:
    """Just before, a CNI plugin has added a rule to its own chain."""
    monitor = LegacyMonitor(lambda table: read_size(family, table))

    def change(*lines: str) -> ForeignChanges:
        text = "\n".join(["*nat", *lines, "COMMIT", ""])
        namespace.run([f"{program}-restore", "--noflush", "-w"], stdin=text)
        return namespace.call(monitor.take_changes)

    chains = ("PREROUTING", "OUTPUT", *["POSTROUTING", "KUBE-SERVICES"] * 2)
    change("-N CNI", "-N KUBE-SERVICES", *(f"-A {chain} -j RETURN" for chain in chains))
    change("-A CNI -j RETURN")

    assert {chain for _, chain in change(*commands).chains} == flushed
