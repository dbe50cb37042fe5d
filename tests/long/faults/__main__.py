"""Inject random faults into a live agent, and check that it recovers.

Each run follows a schedule: an agent configuration and a sequence of faults, both generated from a
seed so that the run can be replayed. Run as root with ``python -m tests.long.faults``.

Services change and traffic flows throughout. After each step, the rules must match what a freshly
started agent would write. Connections may fail only while another program has damaged the Service
rules or filled the conntrack table, and if the rules can't be restored, ``/healthz`` must fail.
"""

import argparse
import contextlib
import os
import shlex
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from agent.proxy.state.model import FAILOVER_LEVELS
from tests.long.faults.catalogue import FAULTS
from tests.long.faults.run import PATIENCE, Result, play
from tests.long.faults.schedule import ALL_BACKENDS, draw
from tests.long.faults.stage import Stage
from tests.support import programs
from tests.support.paths import ROOT

#: A worker stops after this many failed runs.
_MAX_FAILURES = 5


def main() -> int:
    """Run the fault tests, and return 0 if all runs passed or 1 if any failed.

    Returns 3 if the tests can't start because the user isn't root or kube-proxy isn't installed.
    """
    parser = argparse.ArgumentParser(prog="python -m tests.long.faults", description=__doc__)
    parser.add_argument("--seed", type=int, help="seed for the first run (default: random)")
    parser.add_argument("--runs", type=int, default=20)
    parser.add_argument(
        "--jobs", type=int, default=4, help="number of concurrent runs; each is mostly idle"
    )
    parser.add_argument("--only", default="", help="inject only faults whose name contains this")
    parser.add_argument(
        "--backend",
        choices=ALL_BACKENDS,
        default="",
        help="iptables backend, or nftables for nftables mode (default: random)",
    )
    parser.add_argument(
        "--failover", choices=FAILOVER_LEVELS, default="", help="failover level (default: random)"
    )
    parser.add_argument(
        "--broken", default="", help="inject this bug from broken.py into the agent"
    )
    parser.add_argument(
        "--patience", type=float, default=PATIENCE, help="seconds to wait for the agent to recover"
    )
    parser.add_argument("--list", action="store_true", help="list all faults and exit")
    parser.add_argument("--worker", type=int, default=-1, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.list:
        print(*FAULTS, sep="\n")
        return 0
    if os.geteuid() != 0:
        print("must run as root to use network namespaces and netfilter", file=sys.stderr)
        return 3
    if not programs.find("kube-proxy"):
        print(programs.how_to_install("kube-proxy"), file=sys.stderr)
        return 3
    if options.seed is None:
        options.seed = int.from_bytes(os.urandom(3), "big")
    return _run_as_worker(options) if options.worker >= 0 else _run_workers(options)


def _run_arguments(options: argparse.Namespace) -> list[str]:
    """Return the command-line arguments that, together with the seed, determine a run."""
    arguments = ["--patience", str(options.patience)]
    for name in ("only", "backend", "failover", "broken"):
        if value := getattr(options, name):
            arguments += [f"--{name}", value]
    return arguments


def _run_workers(options: argparse.Namespace) -> int:
    """Split the runs among worker processes, print a summary, and return 1 if any run failed.

    Each worker gets a private mount namespace, so that it can't leave mounts behind.
    """
    print(f"seeds {options.seed} to {options.seed + options.runs - 1}", flush=True)
    started = time.monotonic()
    jobs = min(options.jobs, options.runs)
    workers = []
    for number in range(jobs):
        arguments = ["--seed", str(options.seed), "--runs", str(options.runs)]
        arguments += ["--jobs", str(jobs), "--worker", str(number)]
        arguments += _run_arguments(options)
        unshare = ["unshare", "--mount", "--propagation", "private"]
        workers.append(
            subprocess.Popen(
                [*unshare, sys.executable, "-m", "tests.long.faults", *arguments], cwd=ROOT
            )
        )
    try:
        failed = sum(worker.wait() for worker in workers)
    except KeyboardInterrupt:
        for worker in workers:
            worker.wait()
        raise
    minutes = (time.monotonic() - started) / 60
    verdict = f"{failed} failed" if failed else "all passed"
    print(f"{options.runs} runs in {minutes:.1f} min: {verdict}", flush=True)
    return int(failed > 0)


def _run_as_worker(options: argparse.Namespace) -> int:
    """Run this worker's share of the schedules. Return the number of failed runs."""
    failed = 0
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="onenth-faults-")))
        os.environ["XTABLES_LOCKFILE"] = str(directory / "lock")
        disk = directory / "disk"
        disk.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=16m", "faults", str(disk)], check=True)
        stack.callback(subprocess.run, ["umount", "--lazy", str(disk)], check=True)
        stage = stack.enter_context(Stage(disk))
        for number in range(options.worker, options.runs, options.jobs):
            schedule = draw(
                options.seed + number,
                FAULTS,
                only=options.only,
                backend=options.backend,
                failover=options.failover,
            )
            result = play(stage, schedule, FAULTS, options.broken, options.patience)
            _print_result(result, options)
            failed += bool(result.failure)
            if failed >= _MAX_FAILURES:
                break
    return failed


def _print_result(result: Result, options: argparse.Namespace) -> None:
    schedule = result.schedule
    steps = "; ".join(map(str, schedule.steps))
    mark = "FAILED" if result.failure else "ok"
    lines = [f"{mark} seed {schedule.seed} {result.seconds:.1f} s [{schedule}] {steps}"]
    if result.failure:
        arguments = shlex.join(_run_arguments(options))
        replay = f'make faults SEED={schedule.seed} RUNS=1 FAULTS_ARGS="{arguments}"'
        lines += [f"  replay: {replay}", f"  {result.failure}"]
        lines += [f"  | {line}" for line in result.recent_log.splitlines()]
    sys.stdout.write("\n".join(lines) + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())
