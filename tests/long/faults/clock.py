"""An adjustable wall clock for the agent's process, implemented by preloading clock.c.

The offset applies to the whole process, including OpenSSL. The monotonic clock, which timeouts use,
is unchanged because it can't be set on a real Linux host either.

libfaketime 0.9.10 (Debian 12) isn't an option: when told to leave the monotonic clock alone, it
makes Python's ``time.sleep`` fail with EINVAL. See
https://github.com/wolfcw/libfaketime/issues/426
"""

from pathlib import Path

from tests.support.preload import build_library

_SOURCE = Path(__file__).with_name("clock.c")


class WallClockOffset:
    """Shifts the wall clock of processes started with the variables from ``environment()``.

    Args:
        directory: Where to put the compiled preload library and the file that holds the offset.
    """

    def __init__(self, directory: Path) -> None:
        self._file = directory / "clock"
        self._library = build_library(_SOURCE, directory)
        self.set(0)

    def set(self, seconds: int) -> None:
        """Atomically set the offset from the real time. Running processes see it immediately."""
        new = self._file.with_suffix(".new")
        new.write_text(f"{seconds}\n")
        new.replace(self._file)

    def environment(self) -> dict[str, str]:
        """Return the environment variables that make a program use this clock."""
        return {"LD_PRELOAD": str(self._library), "FAULTS_CLOCK": str(self._file)}
