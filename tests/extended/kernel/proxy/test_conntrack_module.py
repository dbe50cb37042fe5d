"""Test the conntrack settings that affect the whole kernel, with the privileges of the agent's pod.

These tests unload modules and write to the initial network namespace, so only ``make vm`` runs
them. They come first there, before other tests load modules that depend on conntrack.
"""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.linux.sysctl import read_int
from tests.support.netns.pod_sandbox import pod_prefix

pytestmark = pytest.mark.skipif(not os.environ.get("DISPOSABLE_KERNEL"), reason="needs make vm")

CONNTRACK = "net/netfilter/nf_conntrack_"


def run(*argv: str) -> None:
    subprocess.run(argv, check=True)


def write_settings_in_pod(directory: Path, *flags: str) -> None:
    run(*pod_prefix(directory), sys.executable, "-m", "agent", "run", "--init-only", *flags)


@pytest.fixture(autouse=True)
def _unload_conntrack() -> Iterator[None]:
    """Start from a kernel without conntrack, and reload IPVS afterward for the other tests."""
    run("modprobe", "--remove", "ip_vs", "nf_conntrack_netlink", "nf_conntrack")
    yield
    run("modprobe", "ip_vs")


def test_the_table_and_its_hash_are_enlarged(tmp_path: Path) -> None:
    run("modprobe", "nf_conntrack", "hashsize=1024")

    write_settings_in_pod(tmp_path, "--conntrack-min=2097152")

    assert (read_int(f"{CONNTRACK}max"), read_int(f"{CONNTRACK}buckets")) == (2097152, 524288)


def test_conntrack_is_loaded_so_that_its_settings_can_be_written(tmp_path: Path) -> None:
    assert read_int(f"{CONNTRACK}max") is None

    write_settings_in_pod(tmp_path, "--conntrack-min=2097152")

    names = ("max", "tcp_timeout_established", "tcp_timeout_close_wait")
    assert [read_int(CONNTRACK + name) for name in names] == [2097152, 86400, 3600]
