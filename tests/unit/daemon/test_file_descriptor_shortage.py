"""The main loop's periodic checks must survive running out of file descriptors."""

from __future__ import annotations

import contextlib
import resource
from typing import TYPE_CHECKING

import pytest
import structlog

from agent.daemon.settings_check import KernelCheck
from agent.errors import KernelError
from agent.kernel.interface_addresses import has_interface
from agent.modes.iptables.kernel.legacy_chains import legacy_tables
from agent.state.model import Family
from agent.state.store import Store

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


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


@pytest.mark.parametrize(
    "look",
    [lambda: has_interface("kube-ipvs0"), lambda: legacy_tables(Family.V4)],
    ids=["interfaces", "legacy tables"],
)
def test_looking_for_leftovers_raises_a_kernel_error(look: Callable[[], object]) -> None:
    with pytest.raises(KernelError, match="Too many open files"), no_file_descriptors():
        look()


def test_the_settings_check_warns_and_waits_for_its_next_turn() -> None:
    check = KernelCheck(Store("node"), {}, lambda _: None, masquerade_all=False, pod_ranges=())

    with structlog.testing.capture_logs() as logged, no_file_descriptors():
        check.step()
        check.step()

    (entry,) = logged
    assert "Too many open files" in entry["error"]
