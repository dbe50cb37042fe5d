"""Sample a process's memory, thread, file descriptor and CPU usage."""

import dataclasses

import psutil


@dataclasses.dataclass(frozen=True)
class Vitals:
    """A snapshot of a process's resource usage.

    Attributes:
        threads: Number of threads.
        descriptors: Number of open file descriptors.
        resident: Resident memory, in bytes.
        anonymous: Resident memory that is not backed by a file, in bytes.
        cpu: User and system CPU time in seconds, excluding child processes.
    """

    threads: int
    descriptors: int
    resident: int
    anonymous: int
    cpu: float

    def worse(self, other: Vitals) -> Vitals:
        """Combine two snapshots, keeping the larger value of each field."""
        pairs = zip(dataclasses.astuple(self), dataclasses.astuple(other), strict=True)
        return Vitals(*(max(pair) for pair in pairs))


def read(pid: int) -> Vitals:
    """Return a process's current resource usage.

    Raises:
        psutil.NoSuchProcess: The process has exited.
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
