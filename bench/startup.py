"""Measure the time from the start of a process until the first rules are compiled.

``python -m bench.startup KUBECONFIG`` lists the objects with the official client, decodes them and
compiles the rules. It prints the CPU seconds used before the first restore, including imports.
"""

from __future__ import annotations

import json
import queue
import subprocess
import sys
import time
from operator import itemgetter
from typing import TYPE_CHECKING

from agent.cluster.api_source import ApiSource
from agent.cluster.client import make_client
from agent.cluster.source import Event, SourceFailed
from agent.kernel.backend_choice import Backend
from bench import objects
from bench.bed import NoKernel
from bench.figures import Figure, settled
from bench.inprocess import running
from tests.kernel.running import ROOT

if TYPE_CHECKING:
    from collections.abc import Iterator

    from bench.daemon import Cluster, Clusters
    from bench.scale import Scale

#: Limits in CPU seconds: with 5,000 Services, and without Services.
_WHOLE, _FIXED = 4.0, 1.0
_TIMEOUT = 120.0


def measure(scale: Scale, clusters: Clusters) -> Iterator[Figure]:
    """Measure the CPU time of the agent's startup. The fastest start counts."""
    cluster = clusters.of(scale.services, scale.endpoints)
    starts = [_started(cluster)]

    def judge() -> list[Figure]:
        best = min(starts, key=itemgetter("ready"))
        note = f"of it {best['imports']:.2f} s for imports"
        scaling_note = scale.note(_FIXED, _WHOLE, "s")
        name = f"start: list, decode, compile {scale.services} x {scale.endpoints}, CPU"
        note = f"{note}; {scaling_note}" if scaling_note else note
        limit = scale.of(_FIXED, _WHOLE)
        return [Figure(name, best["ready"], "s", limit, note=note, details=best)]

    yield from settled(judge, lambda: starts.append(_started(cluster)), scale.again)


def _started(cluster: Cluster) -> dict[str, float]:
    """Start a new process. Return its CPU seconds after the imports and at the first restore."""
    argv = [sys.executable, "-m", "bench.startup", str(cluster.kubeconfig)]
    child = cluster.bed.namespace.popen(
        argv, cwd=ROOT, env=cluster.bed.environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE
    )
    out, err = child.communicate(timeout=_TIMEOUT)
    if child.returncode:
        raise RuntimeError(err)
    cpu_seconds: dict[str, float] = json.loads(out.splitlines()[-1])  # log lines come first
    return cpu_seconds


class ReadyError(Exception):
    """Raised in place of the first restore, to stop the measurement."""


class _Ready(NoKernel):
    """A kernel stub that stops the startup at the first restore."""

    def restore(self, text: str) -> None:
        """Raise ``ReadyError`` instead of writing rules."""
        raise ReadyError(len(text))


def start(path: str) -> None:
    """Run the agent's startup and print its CPU seconds as JSON."""
    imports = time.process_time()
    events: queue.SimpleQueue[Event] = queue.SimpleQueue()
    source = ApiSource(make_client(path), node_name=objects.NODE)
    with running(_Ready(), Backend.NFT) as agent:
        source.start(events.put)
        try:
            while True:
                event = events.get(timeout=_TIMEOUT)
                if isinstance(event, SourceFailed):
                    raise event.error
                agent.handle(event)
        except ReadyError:
            ready = time.process_time()
        source.stop()
    sys.stdout.write(json.dumps({"imports": imports, "ready": ready}))


if __name__ == "__main__":
    start(sys.argv[1])
