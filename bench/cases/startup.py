"""Measure the agent's startup CPU time, up to the point where it would write its first rules.

The benchmark runs this module as a child process: ``python -m bench.cases.startup KUBECONFIG``. The
child lists the objects with the official Kubernetes client, decodes them, compiles the rules, and
prints the CPU seconds that this took. Imports are measured separately.
"""

from __future__ import annotations

import contextlib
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
from bench.harness import objects
from bench.harness.daemon import Cluster
from bench.harness.empty_testbed import NoKernel
from bench.harness.figures import Figure
from bench.harness.inprocess import running
from tests.support.paths import ROOT

if TYPE_CHECKING:
    from collections.abc import Iterator

    from bench.harness.scale import Scale

#: Prints the CPU seconds needed to start Python and import the agent and its API client.
_IMPORT_SCRIPT = """
import time
import agent.cli.run, agent.daemon.agent, agent.cluster.client, structlog
print(time.process_time())
"""
_IMPORT_SAMPLES = 5
_START_SAMPLES = 3
_TIMEOUT = 120.0


def measure(scale: Scale) -> Iterator[Figure]:
    """Report the CPU time of the imports and of the rest of startup, as the best of a few runs."""
    with contextlib.closing(Cluster(scale.services, scale.endpoints)) as cluster:
        starts = [_startup_seconds(cluster) for _ in range(_START_SAMPLES)]
    imports = min(_import_seconds() for _ in range(_IMPORT_SAMPLES))
    yield Figure("startup: imports, CPU", imports, "s")
    name = f"startup: list, decode, compile {scale.services} x {scale.endpoints}, CPU"
    yield Figure(name, min(starts), "s")


def _import_seconds() -> float:
    argv = [sys.executable, "-c", _IMPORT_SCRIPT]
    return float(subprocess.check_output(argv, cwd=ROOT, timeout=_TIMEOUT))


def _startup_seconds(cluster: Cluster) -> float:
    """Run ``start`` in a new process, and return the CPU seconds that it reports."""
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


class FirstRestoreError(Exception):
    """Raised instead of running the first iptables-restore, to end the measurement."""


class _StopAtFirstRestore(NoKernel):
    """A stub for the agent's iptables interface that aborts startup at the first rule write."""

    def restore(self, text: str) -> None:
        """Raise ``FirstRestoreError`` instead of writing rules."""
        raise FirstRestoreError(len(text))


def start(path: str) -> None:
    """Run the agent's startup with the kubeconfig at ``path``, and print its CPU seconds."""
    gc.freeze()  # as the daemon does
    imports = time.process_time()
    events: queue.SimpleQueue[Event] = queue.SimpleQueue()
    source = ApiSource(make_client(path), node_name=objects.NODE)
    with running(_StopAtFirstRestore(), Backend.NFT) as agent:
        source.start(events.put)
        try:
            while True:
                event = events.get(timeout=_TIMEOUT)
                if isinstance(event, SourceFailed):
                    raise event.error
                agent.handle(event)
        except FirstRestoreError:
            ready = time.process_time()
        source.stop()
    sys.stdout.write(str(ready - imports))


if __name__ == "__main__":
    start(sys.argv[1])
