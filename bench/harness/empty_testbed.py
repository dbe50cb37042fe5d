"""An empty network namespace in which to benchmark parts of the agent, or iptables-restore alone.

This module also builds the agent components to benchmark: the *store*, which holds the cluster's
Services and endpoints, and the *syncers*, which write the rules for those Services. A parameter or
attribute named ``kernel`` is the object through which a syncer runs iptables or nft.
"""

import contextlib
import functools
import os
import tempfile
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from pathlib import Path
from typing import Literal, Self

from agent.addresses import Family
from agent.diagnostics.testbed.namespaces import Namespace, owned_name
from agent.linux.ruleset import RulesetPoller
from agent.linux.subprocess_runner import SubprocessRunner
from agent.nftables.kernel.program import Nft
from agent.nftables.rules.table_content import DesiredTable
from agent.nftables.sync.syncer import NftablesSyncer
from agent.proxy.iptables.kernel.backend_choice import Backend, Tool, installed
from agent.proxy.iptables.kernel.iptables import BATCH_CHARS, Iptables
from agent.proxy.iptables.rules.ruleset import RuleSet
from agent.proxy.iptables.sync.kernel_interface import Kernel
from agent.proxy.iptables.sync.syncer import IptablesSyncer
from agent.proxy.state.model import DetectLocal, NodeConfig
from agent.proxy.state.store import Store
from agent.proxy.sync.family_syncer import Measure
from bench.harness import objects

Layout = Literal["auto", "flat", "tree"]

#: Timeout for iptables-restore and other commands, in seconds. The slowest restore takes minutes.
TIMEOUT = 600.0
#: The configuration of the node that rules are generated for.
VIEW = NodeConfig(
    Family.V4,
    objects.NODE,
    ip=objects.NODE_IP,
    detect_local=DetectLocal.CIDR,
    detect_value=objects.CLUSTER_CIDR,
)


class EmptyTestbed:
    """A context manager that creates a network namespace without rules, and deletes it on exit.

    Attributes:
        backend: The iptables backend, legacy or nft.
        kernel: The agent's interface to iptables. It acts on the calling thread's namespace, so use
            it through ``call``.
    """

    def __init__(self, backend: Backend) -> None:
        self.backend = backend
        self.tool = tool(backend)
        self._directory = tempfile.TemporaryDirectory(prefix="onenth-bench-")
        # The xtables lock is machine-wide. A private lock file avoids waiting for other programs.
        lock = {"XTABLES_LOCKFILE": str(Path(self._directory.name, "lock"))}
        self.environment = dict(os.environ) | lock
        self.runner = SubprocessRunner(self.environment)
        self.ruleset = RulesetPoller()
        self.kernel = Iptables(
            self.tool,
            Family.V4,
            runner=self.runner,
            timeout=TIMEOUT,
            ruleset=self.ruleset,
        )
        self.namespace = Namespace(owned_name("bench"))

    @property
    def directory(self) -> Path:
        """A temporary directory that is deleted together with the namespace."""
        return Path(self._directory.name)

    def __enter__(self) -> Self:
        Namespace.create(self.namespace.name)
        self.namespace.run(["ip", "link", "set", "lo", "up"])
        return self

    def __exit__(self, *_: object) -> None:
        self.ruleset.close()
        self.namespace.close(grace=1.0)
        self._directory.cleanup()

    def call[**P, T](self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Call ``function`` inside the testbed's network namespace, and return its result."""
        return self.namespace.call(function, *args, **kwargs)

    def bare(self, text: str) -> None:
        """Feed ``text`` straight to ``iptables-restore --noflush``, as a baseline for the agent.

        This acts on the calling thread's namespace, so use it through ``call``.

        Raises:
            RuntimeError: iptables-restore failed.
        """
        argv = [*self.tool.command(Family.V4, "-restore"), "--noflush"]
        result = self.runner.run(argv, stdin=text, timeout=TIMEOUT)
        if result.status:
            raise RuntimeError(f"{' '.join(argv)} exited with {result.status}: {result.err}")


@functools.cache
def tool(backend: Backend) -> Tool:
    """Locate the iptables binaries of a backend.

    Raises:
        RuntimeError: The backend is not installed.
    """
    backend_tool = installed(SubprocessRunner())[backend]
    if backend_tool is None:
        raise RuntimeError(f"the iptables {backend.value} backend is not installed")
    return backend_tool


@functools.lru_cache(maxsize=3)
def store(services: int, endpoints: int, protocol: str = "TCP") -> Store:
    """Return a store with ``services`` generated Services of ``endpoints`` endpoints each.

    Building a store takes seconds, so the result is cached and shared between callers.
    """
    state = Store(objects.NODE)
    service_objects, slices = objects.decoded(services, endpoints, protocol)
    state.replace_services(service_objects)
    state.replace_slices(slices)
    return state


def syncer(
    kernel: Kernel, layout: Layout = "auto", measure: Measure = contextlib.nullcontext
) -> IptablesSyncer:
    """Return an iptables syncer that is configured as in the daemon."""
    return IptablesSyncer(RuleSet(VIEW, layout), kernel, time.monotonic, measure=measure)


def nftables_syncer(testbed: EmptyTestbed) -> tuple[NftablesSyncer, list[str]]:
    """Return an nftables syncer for ``testbed`` and a list that records its nft commands."""
    applied: list[str] = []

    @contextlib.contextmanager
    def record(commands: str) -> Iterator[None]:
        applied.append(commands)
        yield

    kernel = Nft(Family.V4, testbed.runner, testbed.ruleset)
    rules = DesiredTable(VIEW)
    return NftablesSyncer(rules, kernel, time.monotonic, measure=record), applied


class Recording:
    """A syncer's ``measure`` hook that records what is passed to iptables-restore, and when.

    Attributes:
        texts: The input of each restore.
        began: The thread's CPU time (``time.thread_time``) when the first restore started, or 0 if
            there hasn't been one. Reset it to 0 to capture the next restore.
    """

    def __init__(self) -> None:
        self.texts: list[str] = []
        self.began = 0.0

    def __call__(self, text: str) -> contextlib.nullcontext[None]:
        """Record the input of a restore that is about to start."""
        self.began = self.began or time.thread_time()
        self.texts.append(text)
        return contextlib.nullcontext()


class NoKernel:
    """A kernel stub that discards all rules, to measure the CPU time of the agent alone."""

    is_legacy = False

    def batch_characters(self) -> float:
        """Return the batch size of iptables-nft on a quiet node."""
        return BATCH_CHARS

    def restore(self, text: str) -> None:
        """Discard the input."""

    def check_rules(self, table: str, rules: Sequence[str]) -> None:
        """Report that every match and target works."""

    def chains(self, _table: str) -> set[str]:
        """Report that the table has no chains."""
        return set()

    def use_counts(self, _table: str, _names: object) -> dict[str, int]:
        """Report that no chain is in use."""
        return {}

    def has_sets(self, _table: str) -> bool:
        """Report that the table has no nftables sets."""
        return False

    def revision(self, _table: str) -> None:
        """Report that the table's revision is unknown."""

    def read_chains(self, _table: str, _names: Collection[str]) -> dict[str, list[str]]:
        """Report that none of the chains exists."""
        return {}

    def is_dormant(self, _table: str) -> bool:
        """Report that the table isn't disabled by nftables' ``dormant`` flag."""
        return False

    def wake(self, _table: str) -> None:
        """Do nothing, since the stub never has a dormant table to reactivate."""

    def version(self, _table: str, _chains: Collection[str]) -> None:
        """Report that the table's version is unknown."""

    def generation(self) -> None:
        """Report that there is no generation ID."""
