"""Read memory, threads and open files of a process from /proc."""

from __future__ import annotations

import dataclasses
from pathlib import Path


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
        OSError: it has ended.
    """
    folder = Path("/proc", str(pid))
    fields = dict(
        line.split(":", 1) for line in (folder / "status").read_text("utf-8").splitlines()
    )
    stat = (folder / "stat").read_text("utf-8").rpartition(")")[2].split()
    return Vitals(
        threads=int(fields["Threads"]),
        descriptors=sum(1 for _ in (folder / "fd").iterdir()),
        resident=_kilobytes(fields["VmRSS"]),
        anonymous=_kilobytes(fields["RssAnon"]),
        cpu=(int(stat[11]) + int(stat[12])) / 100,
    )


def _kilobytes(text: str) -> int:
    return int(text.split(maxsplit=1)[0]) * 1024
