"""Audit all rules, kernel settings and routes when ``onenth verify`` asks for it.

The audit is a generator that the main loop advances by one chunk per iteration, so syncs keep
running. It has any drift repaired in the usual way, and then audits again to see whether that
worked. Requests that arrive during an audit share the next one.
"""

import math
import socket
import time
from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass

import msgspec

from agent.addresses import Family
from agent.daemon.failover import Failover
from agent.errors import KernelError, ReadError
from agent.linux.subprocess_runner import cpu_seconds_with_children
from agent.proxy.sync.controller import STEP_PERIOD, Controller
from agent.proxy.sync.drift import Drift
from agent.proxy.sync.family_loop import FamilyLoop
from agent.report.checks.findings import Finding, repeated_findings
from agent.report.checks.settings_check import RECHECK_DELAY_SECONDS, KernelCheck
from agent.report.status import agent_socket
from agent.report.status.audit_report import AgentReport, FamilyAudit, TableAudit

#: A task that yields the seconds to pause after each chunk, and returns a result.
type _Task[T] = Generator[float, None, T]

#: The share of a core that audits may use over time, and how far they may run ahead of it.
_CPU_SHARE = 0.25
_BURST_CPU_SECONDS = 10.0
#: How long to wait for a pending sync or repair before giving up on a table, and how often to look.
_MAX_WAIT_SECONDS = 10.0
_POLL_SECONDS = 0.05
#: nft starts a listing over after every commit, even our own. If it is still running this many
#: seconds after it began, syncs get out of its way, but only until the second number.
_HOLD_SYNCS_SECONDS = (3.0, 8.0)
#: How many cluster IPs, local endpoints and remote endpoints to look up routes for.
_SAMPLE_SIZE = 1000


@dataclass(eq=False, kw_only=True)
class FullAudit:
    """Answers the requests that arrive on ``member``, the agent's socket.

    Attributes:
        describe: Combines the results with the agent's current state.
    """

    member: socket.socket | None
    controller: Controller
    failover: Failover
    kernel_check: KernelCheck
    describe: Callable[[list[FamilyAudit]], AgentReport]

    def __post_init__(self) -> None:
        self.due_at = math.inf  # the monotonic time of the next chunk
        self._chunks: Iterator[float] = iter(())
        self._paid_at = -math.inf  # when the CPU time used so far will be within the budget

    def step(self) -> None:
        """Run a chunk if one is due, or start an audit if one has been requested."""
        started = time.monotonic()
        if self.due_at == math.inf:
            if self.member and (clients := agent_socket.take_requests(self.member)):
                self._chunks = self._answer(self.member, clients)
                self.due_at = started
        elif self.due_at <= started:
            cpu_at_start = cpu_seconds_with_children()
            pause = next(self._chunks, math.inf)
            cost = cpu_seconds_with_children() - cpu_at_start
            self._paid_at = max(self._paid_at, started) + cost / _CPU_SHARE
            self.due_at = max(started + pause, self._paid_at - _BURST_CPU_SECONDS / _CPU_SHARE)

    def _answer(self, member: socket.socket, clients: set[int]) -> Iterator[float]:
        results = []
        for family in self.controller.families if self.controller.ready else ():
            results.append((yield from self._audit_family(family)))  # noqa: PERF401  it yields
        agent_socket.send_reply(member, clients, msgspec.json.encode(self.describe(results)))

    def _audit_family(self, family: FamilyLoop) -> _Task[FamilyAudit]:
        result = FamilyAudit(family.name)
        started = time.monotonic()
        result.rules = yield from _audit_and_repair(
            lambda: self._audit_rules(family),
            lambda drift: family.request_repair(drift, time.monotonic() - started),
            is_written=lambda: family.can_check,
            is_failing=lambda: family.progress.failures > 1,
        )

        if table := self.failover.table(family.name):
            result.failover = yield from _audit_and_repair(
                lambda: iter([table.find_drift()]),
                lambda _: table.invalidate("table changed"),
                is_written=lambda: table.is_complete,
                is_failing=lambda: table.failures > 0 or not family.progress.is_synced,
            )

        try:
            result.kernel = yield from self._check_kernel(family.name)
        except (KernelError, OSError) as error:
            result.kernel_error = str(error)
        return result

    def _audit_rules(self, family: FamilyLoop) -> Iterator[list[Drift] | None]:
        hold_from, hold_until = (time.monotonic() + seconds for seconds in _HOLD_SYNCS_SECONDS)
        for drift in family.syncer.audit_all():
            if drift is None and hold_from <= time.monotonic() < hold_until:
                for loop in self.controller.families:
                    loop.scheduler.postpone(STEP_PERIOD)
            yield drift

    def _check_kernel(self, family: Family) -> _Task[list[Finding]]:
        """Return the problems that two checks find, since a pod's route can be missing briefly."""
        first = list(self.kernel_check.check(family, _SAMPLE_SIZE))
        yield RECHECK_DELAY_SECONDS if first else 0.0
        second = self.kernel_check.check(family, _SAMPLE_SIZE) if first else ()
        return list(repeated_findings(first, second))


def _audit_and_repair(
    audit: Callable[[], Iterator[list[Drift] | None]],
    repair: Callable[[list[Drift]], None],
    *,
    is_written: Callable[[], bool],
    is_failing: Callable[[], bool],
) -> _Task[TableAudit]:
    """Run ``audit``, and if it finds drift, have that repaired and run it again.

    Chunks only run while ``is_written``, as the kernel's rules are known to differ at other times.
    """

    def wait() -> _Task[None]:
        deadline = time.monotonic() + _MAX_WAIT_SECONDS
        while not is_written():
            if is_failing() or time.monotonic() > deadline:
                raise ReadError("the agent has not managed to write them")
            yield _POLL_SECONDS

    def audit_once() -> _Task[tuple[list[Drift], str]]:
        found: list[Drift] = []
        error = ""
        try:
            yield from wait()
            for drift in audit():
                found += drift or ()
                yield _POLL_SECONDS if drift is None else 0.0
                yield from wait()
        except KernelError as failure:
            error = str(failure)
        if found and is_written():
            repair(found)
        return found, error

    first, error = yield from audit_once()
    if error or not first:
        return TableAudit.of(first, remaining=first, error=error)
    second, error = yield from audit_once()
    return TableAudit.of(first, remaining=first + second if error else second, error=error)
