"""The main loop's periodic checks must survive running out of file descriptors."""

import contextlib
import errno
import resource
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest import mock

import pytest
import structlog

from agent.addresses import Family
from agent.errors import KernelError, LeftoverError
from agent.linux.interface_addresses import has_interface
from agent.linux.subprocess_runner import SubprocessRunner
from agent.linux.sysctl import tcp_timeouts
from agent.linux.worker import run_in_background
from agent.nftables.kernel.program import list_table
from agent.proxy.iptables.kernel.backend_choice import Backend, Tool
from agent.proxy.iptables.kernel.iptables import Iptables
from agent.proxy.iptables.kernel.legacy_chains import legacy_tables
from agent.proxy.state.store import Store
from agent.proxy.sync.events import ConditionChecked
from agent.proxy.sync.takeover import Leftover, LeftoverList
from agent.report.checks.settings_check import KernelCheck


@contextlib.contextmanager
def no_file_descriptors() -> Iterator[None]:
    """Lower this process's limit to the three standard streams, so that nothing can be opened.

    A limit of 0 would kill the server threads of shared fixtures, because poll(2) fails if it is
    given more descriptors than the limit.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def iptables(backend: Backend) -> Iptables:
    return Iptables(Tool(backend, Path("/bin/true"), ""), Family.V4, runner=SubprocessRunner())


@pytest.mark.parametrize(
    "look",
    [
        lambda: has_interface("kube-ipvs0"),
        lambda: legacy_tables(Family.V4),
        tcp_timeouts,
        lambda: iptables(Backend.NFT).read_chains("nat", ["OUTPUT"]),
        lambda: iptables(Backend.NFT).use_counts("nat", ["OUTPUT"]),
        lambda: iptables(Backend.LEGACY).read_chains("nat", ["OUTPUT"]),
        lambda: iptables(Backend.LEGACY).use_counts("nat", ["OUTPUT"]),
        lambda: list_table(Family.V4, SubprocessRunner()),
    ],
    ids=[
        "interfaces",
        "legacy tables",
        "conntrack timeouts",
        "nft chains",
        "nft use counts",
        "legacy chains",
        "legacy use counts",
        "nftables table",
    ],
)
def test_a_periodic_read_raises_a_transient_error(look: Callable[[], object]) -> None:
    with pytest.raises(KernelError, match="Too many open files") as caught, no_file_descriptors():
        look()

    assert caught.value.is_transient


def test_the_settings_check_warns_and_waits_for_its_next_turn() -> None:
    check = KernelCheck(Store("node"), {}, lambda _: None, masquerade_all=False, pod_ranges=())

    with structlog.testing.capture_logs() as logged, no_file_descriptors():
        check.step()
        check.step()

    (entry,) = logged
    assert "Too many open files" in entry["error"]


def test_a_failed_settings_check_is_a_kernel_problem() -> None:
    report = mock.Mock()
    check = KernelCheck(Store("node"), {Family.V4: mock.Mock()}, report, masquerade_all=False)

    with no_file_descriptors():
        check.step()

    (event,) = report.call_args.args
    assert isinstance(event, ConditionChecked)
    assert "Too many open files" in str(event.cases)


def fail() -> list[Leftover]:
    raise OSError(errno.ENFILE, "Too many open files in system")


def test_an_os_error_fails_the_search_for_leftovers() -> None:
    with pytest.raises(LeftoverError, match="Too many open files"):
        LeftoverList(fail).find()


def test_an_os_error_fails_a_background_task_but_not_its_thread() -> None:
    assert isinstance(run_in_background("task", fail).exception(10), KernelError)
