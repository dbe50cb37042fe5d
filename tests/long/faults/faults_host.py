"""Faults on the agent's host: signals, sysctls, IP addresses, disk space, clock and conntrack.

Each fault is a generator that injects the fault, yields while the test changes some Services, and
then does any cleanup (see ``Fault`` in ``tests.long.faults.schedule``).
"""

import contextlib
import random
import signal
import time
from collections.abc import Iterator

from tests.long.faults import conntrack
from tests.long.faults.run import Run
from tests.long.faults.schedule import Breaks, Fault

_HOOK = "{ type filter hook prerouting priority -150; }"


def _killed(run: Run, rng: random.Random) -> Iterator[None]:
    """SIGKILL and restart the agent once or twice, possibly while it is writing rules."""
    for _ in range(rng.randint(1, 2)):
        run.churn(rng)
        time.sleep(rng.uniform(0.0, 0.15))
        run.agent.stop(signal.SIGKILL)
        run.agent.launch()
        time.sleep(rng.choice([0.0, rng.uniform(0.0, 1.5)]))
    run.agent.wait_ready()
    yield


def _stopped(run: Run, rng: random.Random) -> Iterator[None]:
    """Keep the agent down while Services change, so that it has to catch up at startup."""
    run.agent.stop(rng.choice([signal.SIGKILL, signal.SIGTERM]))
    yield
    run.agent.start()


def _suspended(run: Run, _rng: random.Random) -> Iterator[None]:
    run.agent.send(signal.SIGSTOP)
    yield
    run.agent.send(signal.SIGCONT)


def _read_only_sysctls(run: Run, _rng: random.Random) -> Iterator[None]:
    """Restart the agent with a read-only /proc/sys."""
    run.agent.stop()
    with run.stage.tools.read_only_sysctls():
        run.agent.start()
    yield


def _addresses_change(run: Run, rng: random.Random) -> Iterator[None]:
    """Create a temporary bridge, and rapidly change its IP addresses and link state."""
    with contextlib.ExitStack() as stack:
        run.node.run(["ip", "link", "add", "faults7", "type", "bridge"])
        stack.callback(run.node.run, ["ip", "link", "del", "faults7"])
        for number in range(rng.randint(2, 8)):
            address = rng.choice([f"198.51.100.{number + 1}/24", f"2001:db8:7::{number + 1}/64"])
            verb = rng.choice(["add", "add", "del"])
            run.node.run(["ip", "address", verb, address, "dev", "faults7"], check=False)
            run.node.run(["ip", "link", "set", "faults7", rng.choice(["up", "down"])])
            time.sleep(rng.choice([0.0, 0.1]))
        yield


def _disk_full(run: Run, rng: random.Random) -> Iterator[None]:
    """Fill the file system that holds the agent's log and temporary files."""
    filler = run.directory / "filler"
    with filler.open("wb", buffering=0) as file, contextlib.suppress(OSError):
        while True:
            file.write(bytes(1 << (16 if rng.random() < 0.9 else 8)))
    with filler.open("ab", buffering=0) as file, contextlib.suppress(OSError):
        while True:
            file.write(b"x")
    if rng.random() < 0.5:  # the agent must also be able to start on a full disk
        run.agent.stop()
        run.agent.start()
    yield
    filler.unlink()


def _clock_jumps(run: Run, rng: random.Random) -> Iterator[None]:
    """Make the agent's wall clock jump forward or backward, by a second to over a year."""
    for _ in range(rng.randint(1, 3)):
        run.stage.clock.set(rng.choice([-1, 1]) * rng.choice([1, 60, 3600, 86_400, 40_000_000]))
        time.sleep(rng.uniform(0.0, 0.3))
    yield
    run.stage.clock.set(0)


def _conntrack_full(run: Run, rng: random.Random) -> Iterator[None]:
    """Fill the conntrack table, so that the kernel drops new connections but not existing ones.

    If the table is too large to fill, simulate the effect with a rule that drops new connections.
    """
    if conntrack.limit() > conntrack.MOST:
        run.node.run(["nft", "add", "chain", "inet", "keeper", "full", _HOOK])
        run.node.run(["nft", "add", "rule", "inet", "keeper", "full", "ct", "state", "new", "drop"])
        yield
        # The chain is already gone if a concurrent fault has flushed the whole ruleset.
        run.node.run(["nft", "delete", "chain", "inet", "keeper", "full"], check=False)
        return
    conntrack.fill(run.node)
    yield
    conntrack.empty(run.node)


FAULTS = (
    Fault("host: SIGKILL", _killed, alone=True),
    Fault("host: no agent for a while", _stopped, alone=True),
    Fault("host: SIGSTOP", _suspended),
    Fault("host: sysctls read-only", _read_only_sysctls, alone=True),
    Fault("host: addresses added and removed", _addresses_change),
    Fault("host: disk full", _disk_full, alone=True),
    Fault("host: clock jumps", _clock_jumps),
    Fault("host: connection table full", _conntrack_full, Breaks.NEW, weight=0.1),
)
