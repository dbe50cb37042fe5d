"""Run generated Services against the real kernel, and report those that hold up other Services.

Each seed is one trial, which fails if:

- the agent stalls, logs an error, or can't simply write the rules, or
- an ordinary Service is delayed by more than 10 s, and by more than it is with kube-proxy. That
  isn't checked for a dual-stack tenant, as one IP family's changes wait for the other's sync.

A trial is flagged as *costly*, without failing, if its CPU time or retained memory per rule is far
above that of ordinary Services. Exits with status 1 if any trial failed.

The size limits apply to each Service, so many large ones can still cause longer delays. For
example, a relist parses every Service, and a few hundred with thousands of addresses each would
take long enough to fail ``/healthz``. docs/limits.md has the other known cases.
"""

import argparse
import dataclasses
import functools
import itertools
import os
import random
import signal
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from tests.long.isolation.generator import Shape, objects, random_shape
from tests.long.isolation.trial import Phase, StalledError, new_trial
from tests.long.soak.soak import print_line
from tests.support.netns.running import NFTABLES

BACKENDS = ("nft", NFTABLES, "legacy")
PHASES = ("create", "restart", "reboot", "delete")
ORDINARY = Shape(copies=1000)
MAX_DELAY_SECONDS = 10.0
#: A delay this long counts as a stall.
STALL_SECONDS = 150.0
#: A trial is costly if it needs this many times the resources per rule of ordinary Services, plus
#: an allowance that keeps small trials from being flagged for their fixed costs.
COSTLY_FACTOR = 5
CPU_ALLOWANCE_SECONDS = 5.0
MEMORY_ALLOWANCE_BYTES = 20 << 20


@dataclasses.dataclass(frozen=True)
class Result:
    """What one trial with onenth measured.

    Attributes:
        cpu: The CPU seconds of all phases, beyond what it takes to start an idle agent.
        retained: How many more bytes the agent holds after the deletion than when it was idle.
    """

    phases: dict[str, Phase]
    rules: int
    cpu: float
    retained: int
    problems: list[str]


def run_onenth(shape: Shape, backend: str) -> Result:
    """Run all phases with onenth. Raises StalledError if one of them stalls."""
    with (
        tempfile.TemporaryDirectory() as path,
        new_trial(objects(shape), backend, Path(path)) as trial,
    ):
        startup = trial.start(STALL_SECONDS)
        idle_bytes = trial.resident_bytes()
        phases = {}
        rules = 0
        for name in PHASES:
            try:
                phases[name] = getattr(trial, name)(STALL_SECONDS)
            except StalledError as error:
                raise StalledError(f"{name}: {error}; {trial.problems()[:1]}") from error
            rules = max(rules, trial.rule_count())
        return Result(
            phases=phases,
            rules=rules,
            cpu=sum(phase.cpu for phase in phases.values()) - 2 * startup.cpu,
            retained=trial.resident_bytes() - idle_bytes,
            problems=trial.problems(),
        )


def compare_with_kube_proxy(shape: Shape, backend: str, slow: dict[str, float]) -> Iterator[str]:
    """Given onenth's delay in its ``slow`` phases, describe those in which kube-proxy is faster."""
    last = max(map(PHASES.index, slow))
    with (
        tempfile.TemporaryDirectory() as path,
        new_trial(objects(shape), backend, Path(path), kube_proxy=True) as trial,
    ):
        trial.start(STALL_SECONDS)
        for name in PHASES[: last + 1]:
            # The last phase only has to run until it is clear that kube-proxy is slower.
            patience = slow[name] if name == PHASES[last] else STALL_SECONDS
            try:
                delay = getattr(trial, name)(patience).delay
            except StalledError as error:
                print_line(f"  kube-proxy, {name}: {error}")
                return
            print_line(f"  kube-proxy, {name}: {delay:.1f} s")
            if delay < slow.get(name, 0):
                yield f"{name} took {slow[name]:.1f} s, but {delay:.1f} s with kube-proxy"


@functools.cache
def baseline(backend: str) -> Result:
    """Measure ordinary Services, once for each backend."""
    result = run_onenth(ORDINARY, backend)
    print_line(f"  ordinary Services: {describe(result)}")
    return result


def excessive_costs(result: Result, backend: str) -> Iterator[str]:
    """Describe the resources of which a trial needed far more per rule than ordinary Services."""
    for resource, allowance in (
        ("cpu", CPU_ALLOWANCE_SECONDS),
        ("retained", MEMORY_ALLOWANCE_BYTES),
    ):
        used = getattr(result, resource)
        if used > allowance:
            ordinary = baseline(backend)
            expected = getattr(ordinary, resource) / ordinary.rules * result.rules
            if used > COSTLY_FACTOR * expected + allowance:
                yield f"{resource} per rule is {used / expected:.0f} times the ordinary"


def describe(result: Result) -> str:
    """Summarize a result on one line."""
    delays = ", ".join(f"{name} {phase.delay:.1f} s" for name, phase in result.phases.items())
    return (
        f"{result.rules} rules; delays: {delays}; {result.cpu:.1f} CPU seconds;"
        f" {result.retained >> 20} MiB retained"
    )


def check(shape: Shape, backend: str) -> list[str]:
    """Run one trial, print what it measured, and return its failures."""
    try:
        result = run_onenth(shape, backend)
    except StalledError as error:
        return [str(error)]
    print_line(f"  {describe(result)}")
    for cost in excessive_costs(result, backend):
        print_line(f"  COSTLY: {cost}")

    failures = result.problems[:3]
    if len(shape.families) > 1:
        return failures
    delays = {name: phase.delay for name, phase in result.phases.items()}
    if slow := {name: delay for name, delay in delays.items() if delay > MAX_DELAY_SECONDS}:
        failures += compare_with_kube_proxy(shape, backend, slow)
    return failures


def main() -> int:
    """Run trials until the time is up, and list the seeds that failed."""
    parser = argparse.ArgumentParser(prog="python -m tests.long.isolation", description=__doc__)
    parser.add_argument("--seconds", type=float, default=60, help="start no trial after this time")
    parser.add_argument("--seed", type=int, help="the first seed (default: random)")
    parser.add_argument("--backend", choices=BACKENDS, help="default: each in turn, by seed")
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # run the cleanup handlers

    deadline = time.monotonic() + args.seconds
    first = random.SystemRandom().randrange(10**6) if args.seed is None else args.seed
    failed = []
    with tempfile.NamedTemporaryFile() as lock:
        os.environ["XTABLES_LOCKFILE"] = lock.name  # all network namespaces share the default one
        for seed in itertools.count(first):
            shape = random_shape(seed)
            backend = args.backend or BACKENDS[seed % len(BACKENDS)]
            print_line(f"seed {seed}, {backend}: {shape}")
            for failure in check(shape, backend):
                print_line(f"  FAILED: {failure}")
                failed.append(seed)
            if time.monotonic() > deadline:
                break
    print_line(f"{seed - first + 1} trials; failed seeds: {sorted(set(failed)) or 'none'}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
