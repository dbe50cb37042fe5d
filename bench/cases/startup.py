"""Measure the time from the start of a process until the first rules are compiled.

``python -m bench.cases.startup KUBECONFIG`` lists the objects with the official client, decodes
them and compiles the rules. It prints the CPU seconds between the imports and the first restore.
"""

from __future__ import annotations

import gc
import queue
import subprocess
import sys
import time
from typing import TYPE_CHECKING

from agent.cluster.api_source import ApiSource
from agent.cluster.client import make_client
from agent.cluster.source import Event, SourceFailed
from agent.modes.iptables.kernel.backend_choice import Backend
from bench import limits
from bench.harness import objects
from bench.harness.empty_testbed import NoKernel
from bench.harness.figures import Figure
from bench.harness.inprocess import running
from tests.support.paths import ROOT

if TYPE_CHECKING:
    from collections.abc import Iterator

    from bench.harness.daemon import Cluster, Clusters
    from bench.harness.scale import Scale

#: Prints the CPU seconds for all modules of an agent that uses the API server.
_IMPORT_SCRIPT = """
import time
import agent.cli.run, agent.daemon.agent, agent.cluster.client, structlog
print(time.process_time())
"""
_IMPORT_SAMPLES = 5
_START_SAMPLES = 3
_TIMEOUT = 120.0


def measure(scale: Scale, clusters: Clusters) -> Iterator[Figure]:
    """Measure the CPU time of the agent's startup. The fastest start counts."""
    cluster = clusters.of(scale.services, scale.endpoints)
    starts = [_started(cluster) for _ in range(_START_SAMPLES)]
    imports = min(_import_seconds() for _ in range(_IMPORT_SAMPLES))
    yield Figure("start: imports, CPU", imports, "s", limits.IMPORT_SECONDS)
    name = f"start: list, decode, compile {scale.services} x {scale.endpoints}, CPU"
    yield Figure(name, min(starts), "s", limits.START_SECONDS)


def _import_seconds() -> float:
    argv = [sys.executable, "-c", _IMPORT_SCRIPT]
    return float(subprocess.check_output(argv, cwd=ROOT, timeout=_TIMEOUT))


def _started(cluster: Cluster) -> float:
    """Start a new process. Return its CPU seconds between the imports and the first restore."""
    argv = [sys.executable, "-m", "bench.cases.startup", str(cluster.kubeconfig)]
    child = cluster.testbed.namespace.popen(
        argv,
        cwd=ROOT,
        env=cluster.testbed.environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    )
    out, err = child.communicate(timeout=_TIMEOUT)
    if child.returncode:
        raise RuntimeError(err)
    return float(out.splitlines()[-1])  # log lines come first


class ReadyError(Exception):
    """Raised in place of the first restore, to stop the measurement."""


class _Ready(NoKernel):
    """A kernel stub that stops the startup at the first restore."""

    def restore(self, text: str) -> None:
        """Raise ``ReadyError`` instead of writing rules."""
        raise ReadyError(len(text))


def start(path: str) -> None:
    """Run the agent's startup and print its CPU seconds."""
    gc.freeze()  # as the daemon does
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
    sys.stdout.write(str(ready - imports))


if __name__ == "__main__":
    start(sys.argv[1])
