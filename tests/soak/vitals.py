"""Read memory, threads and open files of a process."""

from __future__ import annotations

import dataclasses

import psutil


@dataclasses.dataclass(frozen=True)
class Vitals:
    """The resource usage of a process at one time.

    Attributes:
        threads: number of threads.
        descriptors: number of open file descriptors.
        resident: resident memory in bytes.
        anonymous: resident memory that is not backed by a file, in bytes.
        cpu: CPU seconds, excluding child processes.
    """

    threads: int
    descriptors: int
    resident: int
    anonymous: int
    cpu: float

    def worse(self, other: Vitals) -> Vitals:
        """Return the maximum of each value."""
        pairs = zip(dataclasses.astuple(self), dataclasses.astuple(other), strict=True)
        return Vitals(*(max(pair) for pair in pairs))


def read(pid: int) -> Vitals:
    """Read a process's vitals.

    Raises:
        psutil.NoSuchProcess: the process has exited.
    """
    process = psutil.Process(pid)
    memory = process.memory_info()
    times = process.cpu_times()
    return Vitals(
        threads=process.num_threads(),
        descriptors=process.num_fds(),
        resident=memory.rss,
        anonymous=memory.rss - memory.shared,
        cpu=times.user + times.system,
    )
