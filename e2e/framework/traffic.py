"""Generate test traffic: batches of connections, and continuous background load."""

import contextlib
import dataclasses
import json
import select
import subprocess
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from e2e.framework.host import Host
from e2e.framework.shell import TIMEOUT, CommandError, run
from tests.support.paths import ROOT

_LOAD = ROOT / "e2e/pods/load.py"
_RESOLVE = ROOT / "e2e/pods/resolve.py"
#: Timeout for a connection attempt or a request. It is generous because, on a busy machine, a
#: server that shares a node with the API server can stall for 10 seconds.
REPLY_TIMEOUT_SECONDS = 30
#: A context manager that yields one report per client. The reports are filled in when it exits.
Reports = contextlib.AbstractContextManager[list[dict[str, Any]]]


@dataclasses.dataclass(frozen=True)
class Tally:
    """The results of a batch of connections from ``agent.diagnostics.testbed.load_client``.

    Attributes:
        answers: The number of responses from each server, keyed by server name.
        peers: How often the servers saw each source IP.
        failures: The number of failed connections by cause, such as ``timeout`` or ``refused``.
    """

    answers: Mapping[str, int]
    peers: Mapping[str, int]
    failures: Mapping[str, int]

    @property
    def answered(self) -> int:
        """The number of connections that got a response."""
        return sum(self.answers.values())


def connect(client: Host, address: str, port: int, count: int = 1, **options: Any) -> Tally:
    """Open ``count`` connections from ``client``, and tally the results.

    ``options`` become flags of ``agent.diagnostics.testbed.load_client``: ``timeout=2`` is
    ``--timeout 2``.
    """
    argv = [
        "-m",
        "agent.diagnostics.testbed.load_client",
        address,
        str(port),
        "--count",
        str(count),
    ]
    for name, value in {"timeout": REPLY_TIMEOUT_SECONDS, **options}.items():
        argv += [f"--{name.replace('_', '-')}", str(value)]
    result = run(*client.prefix, client.python, *argv, cwd=ROOT)
    report = json.loads(result.stdout)
    return Tally(report["answers"], report["peers"], report["failures"])


@contextlib.contextmanager
def _in_background(client: Host, script: Path, **options: Any) -> Iterator[dict[str, Any]]:
    """Run a script from ``e2e/pods`` on ``client`` for the duration of a ``with`` block.

    The block is entered once the script prints ``started``; CommandError is raised if it doesn't.
    Yields an empty dict, which is filled with the script's JSON report when the block exits.
    """
    report: dict[str, Any] = {}
    argv = [*client.prefix, client.python, "-c", script.read_text("utf-8"), json.dumps(options)]
    with subprocess.Popen(
        argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        try:
            assert process.stdout is not None
            has_output = select.select([process.stdout], [], [], TIMEOUT)[0]
            if not has_output or process.stdout.readline() != "started\n":
                raise CommandError(f"{script.name} in {client.name} got no response")
            yield report
            # Stop the script by sending it a line. Closing stdin isn't enough, because some ways of
            # executing a command in a container don't forward EOF.
            output, _ = process.communicate("stop\n", TIMEOUT)
            report.update(json.loads(output))
        finally:
            process.kill()


@contextlib.contextmanager
def from_each(
    clients: Iterable[Host], script: Path, **options: Any
) -> Iterator[list[dict[str, Any]]]:
    """Run a script from ``e2e/pods`` on every client for the duration of a ``with`` block.

    ``options`` are passed to the script as JSON. Yields one dict per client, which is filled with
    the script's report when the block exits.
    """
    with contextlib.ExitStack() as stack:
        yield [stack.enter_context(_in_background(client, script, **options)) for client in clients]


def load(
    clients: Iterable[Host], address: str, port: int, *, held: int = 5, interval: float = 0.02
) -> Reports:
    """Send TCP traffic from every client for the duration of a ``with`` block.

    Each client opens a new connection every ``interval`` seconds. It also sends requests over
    long-lived connections, whose number is given by ``held``. The format of the resulting reports
    is described in ``e2e/pods/load.py``.
    """
    options = {"address": address, "port": port, "held": held, "interval": interval}
    return from_each(clients, _LOAD, timeout=REPLY_TIMEOUT_SECONDS, **options)


def resolve(clients: Iterable[Host], address: str, name: str) -> Reports:
    """Have every client keep querying a DNS server for ``name`` during a ``with`` block.

    ``e2e/pods/resolve.py`` describes the reports.
    """
    return from_each(clients, _RESOLVE, address=address, name=name)


def assert_no_failures(reports: Iterable[dict[str, Any]]) -> None:
    """Assert that the reports from ``load`` or ``resolve`` show a response to every request."""
    for report in reports:
        assert report["failures"] == [], report
