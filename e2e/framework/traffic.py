"""Generate test traffic: batches of connections, and continuous background load."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import select
import subprocess
from typing import TYPE_CHECKING, Any, Self

from e2e.framework.docker import ROOT
from e2e.framework.shell import CommandError, run

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path
    from types import TracebackType

    from e2e.framework.interface import Place

_LOAD = ROOT / "e2e/pods/load.py"
_RESOLVE = ROOT / "e2e/pods/resolve.py"


@dataclasses.dataclass(frozen=True)
class Tally:
    """The results of a batch of connections from ``agent.testbed.load_client``."""

    answers: Mapping[str, int]
    peers: Mapping[str, int]
    failures: Mapping[str, int]

    @property
    def answered(self) -> int:
        """The number of connections that got a response."""
        return sum(self.answers.values())


def connect(place: Place, address: str, port: int, count: int = 1, **options: Any) -> Tally:
    """Open connections and count the responses. ``options`` are passed to the load client."""
    argv = ["-m", "agent.testbed.load_client", address, str(port), "--count", str(count)]
    for name, value in options.items():
        argv += [f"--{name.replace('_', '-')}", str(value)]
    result = run(*place.command(*argv), timeout=120, cwd=ROOT)
    report = json.loads(result.stdout)
    return Tally(report["answers"], report["peers"], report["failures"])


class Background:
    """A background program that runs until its standard input closes, then prints a report."""

    def __init__(self, place: Place, source: Path, options: Mapping[str, Any]) -> None:
        self.place = place
        self.report: dict[str, Any] = {}
        self._process = subprocess.Popen(
            place.command("-c", source.read_text("utf-8"), json.dumps(options)),
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=ROOT,
        )  # fmt: skip

    def __enter__(self) -> Self:
        if self._line(60.0) != "started\n":
            self._process.kill()
            self._process.wait()
            raise CommandError(f"no load from {self.place.name} came through in 60 s")
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        process = self._process
        if process.stdin is None or process.stdout is None:
            raise CommandError("a load without streams")
        with contextlib.suppress(BrokenPipeError):
            # Also write a line, because some exec transports do not forward EOF.
            process.stdin.write("stop\n")
            process.stdin.close()
        try:
            rest = process.stdout.read()
            process.wait(60)
        finally:
            process.kill()
            process.stdout.close()
        if error is None:
            self.report = json.loads(rest)

    def _line(self, timeout: float) -> str:
        stream = self._process.stdout
        if stream is None or not select.select([stream], [], [], timeout)[0]:
            return ""
        return stream.readline()


def load(place: Place, address: str, port: int, **options: Any) -> Background:
    """Return a context manager that generates load. See ``pods/load.py`` for the options."""
    return Background(place, _LOAD, {"address": address, "port": port, **options})


def resolve(place: Place, address: str, name: str, **options: Any) -> Background:
    """Return a context manager that sends DNS queries. See ``pods/resolve.py`` for the options."""
    settings = {"interval": 0.05, "timeout": 1.0, "tries": 3, "limit": 240.0, **options}
    return Background(place, _RESOLVE, {"address": address, "name": name, **settings})
