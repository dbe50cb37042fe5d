"""Generate the schedule for a fault injection run from a seed, so that the run can be replayed.

A *run* tests one live agent. Its *schedule* consists of the agent's configuration and a few
*steps*, each of which injects one or more faults at the same time.
"""

import contextlib
import dataclasses
import enum
import random
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING

from agent.proxy.config.settings import MODE_ALGORITHMS
from agent.proxy.iptables.rules.ruleset import Layout
from agent.proxy.state.model import FAILOVER_LEVELS, Algorithm, FailoverLevel
from tests.support.netns.running import BACKENDS, NFTABLES

if TYPE_CHECKING:  # it imports this module
    from tests.long.faults.run import Run

type ChangeType = Callable[[Run, random.Random], Iterator[None]]

#: ``legacy`` and ``nft`` (the iptables backends), plus ``nftables``, which selects nftables mode.
ALL_BACKENDS = (*BACKENDS, NFTABLES)
#: The IP families to choose from (0 is IPv4, 1 is IPv6). Dual-stack is repeated to favor it.
FAMILIES = ((0, 1), (0, 1), (0, 1), (0,), (1,))
#: Inclusive ranges from which the number of steps and each step's duration are drawn.
STEPS = (2, 4)
SECONDS = (0.1, 1.2)
#: The choices for ``Schedule.busy_table``. Half of the runs stay quiet, because another program's
#: commits wake the agent up, which could hide a change that it has missed.
_BUSY_TABLES = ("", "", "filter", "nat")
#: Probability of a second simultaneous fault.
_SECOND_FAULT_PROBABILITY = 0.3
#: The name prefix (``Fault.domain``) of the faults that test failover, the agent's feature for
#: routing around dead endpoints. They only apply if that feature is enabled.
FAILOVER = "failover"
#: The values to choose from for the agent's ``--failover`` flag. All but ``NONE`` enable failover.
_LEVELS = (
    FailoverLevel.NONE,
    FailoverLevel.RETRY,
    FailoverLevel.EJECT,
    FailoverLevel.EJECT,
    FailoverLevel.FULL,
)


class Breaks(enum.IntEnum):
    """The connections that may fail until the agent has recovered from a fault."""

    NOTHING = 0
    #: New connections.
    NEW = 1
    #: New and established connections, because the fault removes connection tracking or NAT hooks.
    HELD = 2


@dataclasses.dataclass(frozen=True)
class Fault:
    """A fault that a run can inject.

    Attributes:
        name: ``domain: description``, such as ``host: disk full``.
        act: A generator function that injects the fault, yields, and then cleans up.
        breaks: The connections that may fail.
        backends: The entries of ``ALL_BACKENDS`` that the fault applies to.
        log_events: If not empty, the agent must log one of these events. The check is skipped if
            another fault in the same step could prevent the event. Any fault is assumed to be able
            to do so, except those that test failover.
        seconds: The minimum duration.
        alone: Whether the fault needs a step to itself.
        weight: The relative probability of being selected.
        touches: If not empty, new connections may fail only for the Service with this name.
        changes_services: Whether some Services are changed during the fault.
    """

    name: str
    act: ChangeType
    breaks: Breaks = Breaks.NOTHING
    backends: tuple[str, ...] = ALL_BACKENDS
    log_events: tuple[str, ...] = ()
    seconds: float = 0.0
    alone: bool = False
    weight: float = 1.0
    touches: str = ""
    changes_services: bool = True

    @property
    def domain(self) -> str:
        """The component that the fault affects."""
        return self.name.partition(":")[0]

    def during(self, run: Run, rng: random.Random) -> contextlib.AbstractContextManager[None]:
        """Return a context manager during which the fault is active."""
        return contextlib.contextmanager(self.act)(run, rng)


@dataclasses.dataclass(frozen=True)
class Step:
    """Faults to inject together, by name. ``seed`` determines any random choices that they make."""

    faults: tuple[str, ...]
    seconds: float
    seed: int

    def __str__(self) -> str:
        return f"{' + '.join(self.faults)} for {self.seconds:.1f} s"


@dataclasses.dataclass(frozen=True)
class Schedule:
    """The configuration and the steps of one run."""

    seed: int
    backend: str
    layout: Layout
    families: tuple[int, ...]
    tls: bool
    failover: FailoverLevel
    algorithm: Algorithm
    steps: tuple[Step, ...]
    #: The table in which another program keeps editing its own chain, or "" on a quiet node. Unlike
    #: a fault, this lasts for the whole run, so it also affects the agent's startup and recoveries.
    busy_table: str

    def __str__(self) -> str:
        names = "+".join(("IPv4", "IPv6")[n] for n in self.families)
        scheme = "https" if self.tls else "http"
        agent = f"{self.backend} {self.layout} {names} {scheme} {self.failover} {self.algorithm}"
        return f"{agent} busy-{self.busy_table}" if self.busy_table else agent


def algorithms_of(backend: str) -> tuple[Algorithm, ...]:
    """Return the load-balancing algorithms supported by the backend's proxy mode."""
    return MODE_ALGORITHMS[NFTABLES if backend == NFTABLES else "iptables"]


def draw(
    seed: int,
    catalogue: Mapping[str, Fault],
    only: str = "",
    *,
    backend: str = "",
    failover: str = "",
) -> Schedule:
    """Return the schedule for a seed. The same arguments always give the same schedule.

    Args:
        seed: Determines everything that the other arguments leave open.
        catalogue: All faults, by name.
        only: Use only the faults whose name contains this string.
        backend: One of ``ALL_BACKENDS``, or empty to pick one that suits the selected faults.
        failover: A ``--failover`` level, or empty to pick one that suits the selected faults.

    Raises:
        ValueError: No fault matches ``only`` and ``backend``.
    """
    rng = random.Random(seed)
    selected = [fault for fault in catalogue.values() if only in fault.name]
    possible = [name for name in ALL_BACKENDS if any(name in fault.backends for fault in selected)]
    if not possible or backend not in {"", *possible}:
        raise ValueError(f"no fault on {backend or 'any backend'} has {only!r} in its name")

    # Draw a backend even if one was given, so that the rest of the random sequence doesn't shift.
    drawn = rng.choice(possible)
    backend = backend or drawn
    layout: Layout = "tree" if rng.random() < 0.4 else "flat"
    families, tls = rng.choice(FAMILIES), rng.random() < 0.6

    usable = [fault for fault in selected if backend in fault.backends]
    if not tls:
        usable = [fault for fault in usable if "certificate" not in fault.name] or usable
        tls = all("certificate" in fault.name for fault in usable)

    # Build the steps from the faults that don't involve failover, and then add one failover fault
    # if failover is enabled. If only failover faults were selected, build the steps from those.
    failover_faults = [fault for fault in usable if fault.domain == FAILOVER]
    general = [fault for fault in usable if fault.domain != FAILOVER]
    steps = [_draw_step(rng, general or failover_faults) for _ in range(rng.randint(*STEPS))]
    level = rng.choice([level for level in _LEVELS if level or general])
    level = FAILOVER_LEVELS.get(failover, level)
    if level and general and failover_faults:
        _add_fault(rng, steps, rng.choice(failover_faults), catalogue)
    algorithm = rng.choice(algorithms_of(backend))
    busy_table = rng.choice(_BUSY_TABLES)
    return Schedule(
        seed, backend, layout, families, tls, level, algorithm, tuple(steps), busy_table
    )


def _add_fault(
    rng: random.Random, steps: list[Step], fault: Fault, catalogue: Mapping[str, Fault]
) -> None:
    """Add ``fault`` to a random existing step, since a new step would make the run longer.

    If either ``fault`` or that step's fault must run alone, insert a short extra step instead.
    """
    number = rng.randrange(len(steps))
    step = steps[number]
    if fault.alone or any(catalogue[name].alone for name in step.faults):
        steps.insert(number, Step((fault.name,), SECONDS[0], rng.randrange(1 << 32)))
    else:
        steps[number] = dataclasses.replace(step, faults=(fault.name, *step.faults))


def _draw_step(rng: random.Random, usable: list[Fault]) -> Step:
    """Return a step with one random fault, and sometimes a second from a different domain."""
    first = rng.choices(usable, [fault.weight for fault in usable])[0]
    chosen = [first]
    compatible = [other for other in usable if other.domain != first.domain and not other.alone]
    if not first.alone and compatible and rng.random() < _SECOND_FAULT_PROBABILITY:
        chosen += rng.choices(compatible, [fault.weight for fault in compatible])
    seconds = max(rng.uniform(*SECONDS), *(fault.seconds for fault in chosen), 0.0)
    return Step(tuple(fault.name for fault in chosen), round(seconds, 2), rng.randrange(1 << 32))
