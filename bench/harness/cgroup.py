"""Measure a group of processes with a cgroup, as the kubelet measures a container.

A cgroup is charged for the memory of all its processes, and for the kernel memory that they
allocate. Since Linux 5.18, that includes nftables rules. A file's page cache is charged to the
cgroup that reads it first, so binaries and libraries that are already cached don't count.

Both cgroup v1 and v2 are supported, if they are mounted at ``/sys/fs/cgroup``.
"""

import contextlib
import os
import signal
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple, Self

from agent.diagnostics.testbed.namespaces import owned_name
from bench.harness.empty_testbed import TIMEOUT
from tests.support.wait import until

_MOUNT = Path("/sys/fs/cgroup")
_MIB = 2**20
#: A cgroup has settled once it uses no more CPU than this for ``_SETTLE_SECONDS``.
_SETTLED_MILLICORES = 50
_SETTLE_SECONDS = 0.5


class CgroupError(Exception):
    """This machine can't provide a cgroup that accounts for memory and CPU time."""


class Memory(NamedTuple):
    """A cgroup's memory in MiB.

    Attributes:
        working_set: The current usage minus inactive page cache. This is what ``kubectl top`` shows
            and what the kubelet bases evictions on.
        kernel: The part of the working set that is kernel memory.
        peak: The highest usage so far, which is what counts against a memory limit. The kernel
            tracks it, so even the shortest spike is included.
    """

    working_set: float
    kernel: float
    peak: float


class _MemoryFiles(NamedTuple):
    """The names of the memory controller's files, and of one key in ``memory.stat``."""

    usage: str
    peak: str
    inactive_file: str


_V1 = _MemoryFiles("memory.usage_in_bytes", "memory.max_usage_in_bytes", "total_inactive_file")
_V2 = _MemoryFiles("memory.current", "memory.peak", "inactive_file")


class Cgroup(contextlib.ExitStack):
    """A context manager that creates a cgroup. On exit, it kills its processes and removes it.

    Entering it raises ``CgroupError`` if the cgroup can't be created.
    """

    def __init__(self) -> None:
        super().__init__()
        self._is_v2 = (_MOUNT / "cgroup.controllers").exists()
        self._files = _V2 if self._is_v2 else _V1
        self._memory: Path
        self._cpu: Path

    def __enter__(self) -> Self:
        try:
            if self._is_v2:
                self._memory = self._cpu = self._create(_v2_parent())
            else:
                self._memory = self._create(_v1_parent("memory"))
                self._cpu = self._create(_v1_parent("cpuacct"))
            self.memory()  # fail early before Linux 5.19, where cgroup v2 has no memory.peak
        except OSError as error:
            self.close()
            raise CgroupError(f"needs a cgroup that tracks peak memory usage: {error}") from error
        return self

    def command(self, argv: Sequence[str]) -> list[str]:
        """Return a command line that joins the cgroup and then executes ``argv``."""
        script = 'echo $$ >"$1" && echo $$ >"$2" && shift 2 && exec "$@"'
        members = [str(directory / "cgroup.procs") for directory in (self._memory, self._cpu)]
        return ["sh", "-c", script, "sh", *members, *argv]

    def memory(self) -> Memory:
        """Return the current and peak memory usage."""
        stat = _read_keyed(self._memory / "memory.stat")
        usage = _read_int(self._memory / self._files.usage)
        if self._is_v2:
            kernel = stat["kernel"]
        else:
            kernel = _read_int(self._memory / "memory.kmem.usage_in_bytes")
        return Memory(
            working_set=(usage - stat[self._files.inactive_file]) / _MIB,
            kernel=kernel / _MIB,
            peak=_read_int(self._memory / self._files.peak) / _MIB,
        )

    def cpu_seconds(self) -> float:
        """Return the CPU time of all processes that have ever run in the cgroup."""
        if self._is_v2:
            return _read_keyed(self._cpu / "cpu.stat")["usage_usec"] / 1e6
        return _read_int(self._cpu / "cpuacct.usage") / 1e9

    def millicores(self, seconds: float) -> float:
        """Wait for ``seconds``, and return the CPU usage during that time."""
        before = self.cpu_seconds()
        time.sleep(seconds)
        return 1000 * (self.cpu_seconds() - before) / seconds

    def settle(self) -> None:
        """Wait for the work that follows a sync, such as writing the failover table."""
        deadline = time.monotonic() + TIMEOUT
        while self.millicores(_SETTLE_SECONDS) > _SETTLED_MILLICORES:
            if time.monotonic() > deadline:
                raise TimeoutError(f"the proxy is still busy after {TIMEOUT:.0f} s")

    def _create(self, parent: Path) -> Path:
        directory = parent / owned_name("bench")
        directory.mkdir()
        self.callback(directory.rmdir)
        self.callback(_kill_members, directory)
        return directory


def missing_cgroup() -> str:
    """Return why this machine can't provide a ``Cgroup``, or "" if it can."""
    try:
        with Cgroup():
            return ""
    except CgroupError as error:
        return str(error)


def _own_cgroups() -> dict[str, str]:
    """Map each controller to this process's cgroup, relative to the root of its hierarchy.

    The key for cgroup v2 is the empty string, as in ``/proc/self/cgroup``.
    """
    paths: dict[str, str] = {}
    for line in Path("/proc/self/cgroup").read_text("utf-8").splitlines():
        _, controllers, path = line.split(":", 2)
        paths |= dict.fromkeys(controllers.split(","), path.lstrip("/"))
    return paths


def _v1_parent(controller: str) -> Path:
    """Return this process's own cgroup, so that its limits also apply to the new one."""
    paths = _own_cgroups()
    if controller not in paths:
        raise FileNotFoundError(f"the {controller} controller is not mounted")
    return _MOUNT / controller / paths[controller]


def _v2_parent() -> Path:
    """Return the closest cgroup that enables the memory controller for its children.

    This is usually an ancestor of this process's cgroup, because only the root cgroup can both
    contain processes and enable that controller.
    """
    own = Path(_own_cgroups()[""])
    for path in (own, *own.parents):
        if "memory" in (_MOUNT / path / "cgroup.subtree_control").read_text("ascii").split():
            return _MOUNT / path
    raise FileNotFoundError(f"the memory controller is not enabled in {_MOUNT}")


def _kill_members(directory: Path) -> None:
    def is_empty() -> bool:
        pids = (directory / "cgroup.procs").read_text("ascii").split()
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)
        return not pids

    until(is_empty, what=lambda: f"{directory} still has processes")


def _read_int(path: Path) -> int:
    return int(path.read_text("ascii"))


def _read_keyed(path: Path) -> dict[str, int]:
    """Parse a file that has a key and a number on each line."""
    lines = path.read_text("ascii").splitlines()
    return {key: int(value) for key, value in map(str.split, lines)}
