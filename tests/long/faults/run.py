"""Run a schedule of faults against a live agent, checking its rules and traffic after each step.

A *step* injects one or more faults, changes some Services, and then ends the faults. The kernel
must then converge on the rules that a newly started agent would write (see
``tests.long.faults.oracle``). Test traffic flows throughout. Each fault declares which connections
it may break, and any other failed connection fails the run.

The *failover table* is the ``onenth-failover`` nftables table, whose rules redirect failed
connection attempts to another endpoint. The agent *ejects* an unreachable node by treating its
endpoints as not ready.
"""

import contextlib
import dataclasses
import json
import os
import random
import shutil
import time
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Self

import yaml

from agent.addresses import Family
from agent.diagnostics.testbed.testbed import CLUSTER_CIDRS, NODE_IPS, REMOTE_NODE_IPS
from agent.failover.table.rules import table_name
from agent.proxy.state.node import PRIMARY, NodeSettings
from tests.long.faults import services
from tests.long.faults.agent import READ_TIMEOUT
from tests.long.faults.oracle import (
    FOREIGN,
    LEFT_OVER,
    Settings,
    clean,
    differences,
    failover_table,
    own_rules,
)
from tests.long.faults.schedule import FAILOVER, Breaks, Fault, Schedule, Step, algorithms_of
from tests.long.faults.stage import Stage
from tests.long.faults.traffic import INTERVAL
from tests.support import objects
from tests.support.kubeconfig import single_context
from tests.support.netns.busy_neighbor import busy_neighbor
from tests.support.netns.running import (
    LOCALHOST_NODE_PORTS,
    NFTABLES,
    RunningAgent,
    iptables,
    serve_api,
    tables,
)
from tests.support.wait import DEADLINE

#: The agent's sync period in seconds, which is how often it checks the kernel for modified rules.
PERIOD = 1
#: How long the agent may take to recover from a fault, in seconds.
PATIENCE = DEADLINE
TOKEN = "a-token"  # noqa: S105  only valid for the fake API server
_BOOKMARK_SECONDS = 0.5
_FAMILIES = (Family.V4, Family.V6)


#: A fault lists this name in its ``log_events`` to wait for a full sync. The agent logs every sync
#: as "synced", so ``_event_name`` gives this name to the full ones. Syncs that repair externally
#: modified rules don't count.
FULL_SYNC = "synced in full"
#: The entries of ``Run.status`` that must be empty once failover has recovered.
_FAILOVER_PROBLEMS = ("FailoverUnavailable", "CheckFailing", "ejected")


class GuaranteeError(Exception):
    """The agent violated one of the guarantees in ARCHITECTURE.md."""


class RestartableAgent(RunningAgent):
    """An agent process whose log survives restarts, and can be parsed even if the disk fills up."""

    def launch(self, *, mode: str = "a") -> RunningAgent:
        """Start the agent, by default appending to its log instead of truncating it."""
        return super().launch(mode=mode)

    def logs(self) -> list[dict[str, Any]]:
        """Return the log entries. Skip those that a full disk has truncated."""
        entries = []
        text = self._out.read_text(encoding="utf-8", errors="replace")
        # A truncated entry has no trailing newline, so the next entry starts on the same line.
        for line in text.replace('{"timestamp"', '\n{"timestamp"').splitlines():
            with contextlib.suppress(json.JSONDecodeError):
                entries.append(json.loads(line))
        return entries


class Run:
    """A context manager that starts and stops the API server, agent and traffic for one schedule.

    Args:
        stage: The test environment, which is reused across runs.
        schedule: The agent's configuration and the faults to inject.
        bug: The name of a deliberate bug from ``broken.py`` to give the agent, if any.
        patience: How long the agent may take to recover, in seconds.

    Attributes:
        api: The fake API server.
        agent: The agent under test.
        directory: Holds the agent's output, on a file system small enough for a fault to fill.
        backend: The iptables backend (``legacy`` or ``nft``), or ``nftables`` for nftables mode.
        families: The IP families that the agent serves.
        counters: Whether nfacct counters were available when the agent started.
        afterwards: Cleanup functions to call once the agent has recovered from the current step.
        has_foreign_rules: Whether the rules added to simulate another program should still exist.
            Faults that flush them set this to False.
        has_mangle_canary: Whether the mangle table's KUBE-PROXY-CANARY chain must exist. Only a
            full sync restores it, so faults that delete it set this to False.
    """

    def __init__(
        self, stage: Stage, schedule: Schedule, *, bug: str = "", patience: float = PATIENCE
    ) -> None:
        self.stage = stage
        self.schedule = schedule
        self.backend = schedule.backend
        self._iptables = "nft" if self.backend == NFTABLES else self.backend
        self.families = tuple(_FAMILIES[n] for n in schedule.families)
        self.node = stage.testbed.node
        self.counters = True
        self.has_mangle_canary = True
        self.afterwards: list[Callable[[], None]] = []
        self.directory: Path = stage.directory / f"run-{schedule.seed}"
        self._present: set[str] = set()
        self._bug = bug
        self._patience = patience
        self._uses_fake_clock = any(
            "clock" in name for step in schedule.steps for name in step.faults
        )
        self._stack = contextlib.ExitStack()
        self._since = 0.0

    # Setup -------------------------------------------------------------------------------

    def __enter__(self) -> Self:
        with contextlib.ExitStack() as stack:
            self.directory.mkdir()
            stack.callback(shutil.rmtree, self.directory)
            clean(self.node)
            self._add_foreign_rules()
            self._add_stale_failover_tables()
            if table := self.schedule.busy_table:
                chain = f"BUSY-{FOREIGN}"
                stack.enter_context(busy_neighbor(self.node, self._iptables, table, chain))
            certificates = self.stage.certificates
            self.api = stack.enter_context(
                serve_api(
                    self.node,
                    bookmark_seconds=_BOOKMARK_SECONDS,
                    token=TOKEN,
                    tls=certificates.first if self.schedule.tls else None,
                )
            )
            self.api.put(
                objects.node(*NODE_IPS),
                objects.node(*REMOTE_NODE_IPS, name=objects.OTHER_NODE),
                objects.node(
                    *self.stage.pods[services.FAILING_POD].ips, name=services.FAILING_NODE
                ),
                *services.untouched(self.stage.pods, self.schedule.algorithm),
            )
            self.settings = Settings(
                self.backend,
                self.schedule.layout,
                self.families,
                _node_settings(self.backend),
                self.schedule.failover,
                self.schedule.algorithm,
            )
            self.agent = self.make_agent("agent")
            stack.callback(self.agent.close)
            self.agent.start()
            self.settle()
            chosen = list(services.targets(self.stage.pods, self.schedule.families))
            self.stage.traffic.start(chosen)
            stack.callback(self.stage.traffic.stop)
            self._since = time.monotonic()
            self.check_traffic(Breaks.NOTHING)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def make_agent(self, name: str, *flags: str, **options: Any) -> RestartableAgent:
        """Return an unstarted agent with this run's settings, which ``flags`` can override."""
        directory = self.directory / name
        directory.mkdir()
        token = directory / "token"
        token.write_text(self.api.token or TOKEN)  # a fault may have replaced the token
        named = ",".join(family.value for family in self.families)
        arguments = [
            *("--kubeconfig", str(self._kubeconfig(directory, token))),
            *("--cluster-cidr", ",".join(CLUSTER_CIDRS)),
            *("--dispatch", self.schedule.layout),
            *("--failover", str(self.schedule.failover)),
            *("--algorithm", self.schedule.algorithm),
            *("--iptables-sync-period", f"{PERIOD}s"),
            *("--api-read-timeout", f"{READ_TIMEOUT:g}s"),
            *("--ip-families", named if len(self.families) == 1 else "auto"),
            *([] if self.backend == NFTABLES else [LOCALHOST_NODE_PORTS]),
        ]
        environment = {
            "FAULTS_BREAK": self._bug,
            "FAULTS_CONTROL": str(self.stage.tools.mark(".")),
            "TMPDIR": str(self.directory),
            "XTABLES_LOCKFILE": os.environ["XTABLES_LOCKFILE"],
            **(self.stage.clock.environment() if self._uses_fake_clock else {}),
        }
        options.setdefault("prefix", self.stage.tools.prefix)
        return RestartableAgent(
            self.node,
            directory,
            None,
            *arguments,
            *flags,
            backend=self.backend,
            module="tests.long.faults.agent",
            environment=environment | options.pop("environment", {}),
            **options,
        )

    def _kubeconfig(self, directory: Path, token: Path) -> Path:
        cluster = {"server": self.api.url}
        if self.schedule.tls:
            cluster["certificate-authority"] = str(self.stage.certificates.authority)
        config = single_context(cluster=cluster, user={"tokenFile": str(token)})
        path = directory / "kubeconfig"
        path.write_text(yaml.safe_dump(config), "utf-8")
        return path

    def keep_tracking(self) -> None:
        """Add a rule that keeps connection tracking enabled, as other programs do on a node.

        The kernel disables tracking when no rule needs it, and NAT depends on tracking.
        """
        hook = "type filter hook prerouting priority -300;"
        for command in (
            "add table inet keeper",
            f"add chain inet keeper tracked {{ {hook} }}",
            "add rule inet keeper tracked ct state invalid counter",
        ):
            self.node.run(["nft", command])

    def _add_foreign_rules(self) -> None:
        """Add rules of another program, which the agent must not change."""
        self.has_foreign_rules = True
        self.keep_tracking()
        for family in self.families:
            for table, chain in (("nat", "POSTROUTING"), ("filter", "FORWARD")):
                for rule in (
                    ("-N", FOREIGN),
                    ("-A", FOREIGN, "-j", "RETURN"),
                    ("-A", chain, "-m", "comment", "--comment", FOREIGN, "-j", FOREIGN),
                ):
                    self.iptables("-t", table, *rule, family=family)

    def _add_stale_failover_tables(self) -> None:
        """Simulate failover tables left by an earlier agent, for this one to replace or delete."""
        stale = [f"table {table_name(family)} {{ chain stale {{ }}; }}" for family in self.families]
        self.node.run(["nft", "; ".join(stale)])

    # Helpers for faults ------------------------------------------------------------------

    def iptables(self, *argv: str, family: Family) -> str:
        """Run iptables on the node, as another program would."""
        return iptables(self.node, self._iptables, *argv, family=family.value)

    def restore(self, family: Family, text: str, *options: str) -> None:
        """Run iptables-restore on the node, as another program would."""
        name = "iptables-restore" if family is Family.V4 else "ip6tables-restore"
        self.node.run([f"xtables-{self._iptables}-multi", name, "-w", *options], stdin=text)

    def actual_tables(self, family: Family) -> dict[str, dict[str, list[str]]]:
        """Return the node's current rules as ``{table: {chain: [rule, ...]}}``."""
        return tables(self.node, self.backend, family.value)

    def status(self, family: Family) -> dict[str, Any]:
        """Return an IP family's section of ``/statusz``, and its conditions' details by reason."""
        status = json.loads(self.agent.get("/statusz", 10249).body)
        (section,) = (each for each in status["families"] if each["family"] == family.value)
        conditions = (each for each in status["conditions"] if each["family"] == family.value)
        return dict(section) | {each["reason"]: each["details"] for each in conditions}

    def churn(self, rng: random.Random) -> None:
        """Force a sync by creating, updating or deleting Services that get no test traffic."""
        put, gone = services.churn(rng, self._present, algorithms_of(self.backend))
        for kind, name in gone:
            self.api.delete(kind, name)
        self.api.put(*put)

    # Checks ------------------------------------------------------------------------------

    def play(self, step: Step, catalogue: dict[str, Fault]) -> None:
        """Inject the faults of one step, then check the rules and the traffic.

        Raises:
            GuaranteeError: The agent violated a guarantee.
        """
        faults = [catalogue[name] for name in step.faults]
        rng = random.Random(step.seed)
        if faults[0].domain == FAILOVER:
            self.settle_failover()  # an earlier step may have deleted the failover table
        # One fault can prevent the log events that another expects, so events are only checked if
        # the step has a single main fault. Failover faults don't interfere in this way, so they are
        # left out of ``main`` unless the step has no other kind.
        main = [fault for fault in faults if fault.domain != FAILOVER] or faults
        lines = len(self.agent.logs())
        with contextlib.ExitStack() as stack:
            for fault in faults:
                stack.enter_context(fault.during(self, random.Random(rng.random())))
            if all(fault.changes_services for fault in faults):
                self.churn(rng)
            time.sleep(step.seconds)
            if len(main) == 1 and main[0].log_events:
                self._wait_for_event(main[0].log_events, lines)
        self.settle()
        while self.afterwards:
            self.afterwards.pop()()
            self.settle()
        self.check_traffic(
            max(fault.breaks for fault in faults),
            faults[0].touches if len(faults) == 1 else "",
        )

    def _wait_for_event(self, events: Sequence[str], lines: int) -> None:
        """Wait until the agent logs one of ``events`` after the first ``lines`` entries."""
        deadline = time.monotonic() + self._patience
        while not any(_event_name(line) in events for line in self.agent.logs()[lines:]):
            if time.monotonic() > deadline:
                raise GuaranteeError(f"the agent did not log any of {events}")
            time.sleep(0.1)

    def settle(self) -> None:
        """Wait until the kernel has the expected rules.

        Raises:
            GuaranteeError: The timeout expired or the agent exited.
        """
        wanted = self.stage.oracle.expected(self.settings, self.api, counters=self.counters)
        self._wait_for_convergence(
            lambda: self._differences(wanted, left_over=bool(self.afterwards))
        )

    def wait_until_restored_or_unhealthy(self) -> None:
        """Wait until the kernel has the expected rules, or ``/healthz`` admits that it hasn't.

        Raises:
            GuaranteeError: The timeout expired or the agent exited.
        """
        wanted = self.stage.oracle.expected(self.settings, self.api, counters=self.counters)

        def find_differences() -> list[str]:
            lines = self._differences(wanted, left_over=True)
            is_hidden = lines and self.agent.get("/healthz").status == 200
            return ["/healthz returns 200 regardless", *lines] if is_hidden else []

        self._wait_for_convergence(find_differences)

    def settle_failover(self, *, or_degraded: bool = False) -> None:
        """Wait until the failover table is as expected, and no endpoint is ejected.

        With ``or_degraded``, a family's table may be wrong if the status shows an error for it, or
        if damaged rules cut us off from the agent. For example, without the first rule of
        KUBE-POSTROUTING, loopback traffic is masqueraded and then dropped.

        Raises:
            GuaranteeError: The timeout expired or the agent exited.
        """

        def find_differences() -> list[str]:
            if or_degraded and not self.agent.get("/healthz").status and self.agent.running:
                return []
            wanted = self.stage.oracle.expected_failover(self.settings, self.api)
            lines = []
            for family, expected in wanted.items():
                status = self.status(family)
                if or_degraded and (status.keys() & {"FailoverUnavailable", "CheckFailing"}):
                    continue
                lines += [
                    f"{family.value} {line}"
                    for line in (
                        *differences(expected, failover_table(self.node, family)),
                        *(f"{key}: {status[key]}" for key in _FAILOVER_PROBLEMS if status.get(key)),
                    )
                ]
            return lines

        self._wait_for_convergence(find_differences)

    def wait_until_healthy(self) -> None:
        """Wait until ``/healthz`` returns 200.

        A single check would be flaky: on a busy machine, a sync can take more than two sync
        periods, which makes the agent report itself as unhealthy.

        Raises:
            GuaranteeError: The timeout expired.
        """
        deadline = time.monotonic() + self._patience
        while (health := self.agent.get("/healthz")).status != 200:
            if time.monotonic() > deadline:
                raise GuaranteeError(f"/healthz returned {health.status}: {health.body}")
            time.sleep(0.1)

    def _wait_for_convergence(self, find_differences: Callable[[], list[str]]) -> None:
        """Poll until there are no differences. Raise GuaranteeError on timeout or agent exit."""
        deadline = time.monotonic() + self._patience
        while drift := find_differences():
            if time.monotonic() > deadline:
                lines = "\n  ".join(drift[:12])
                raise GuaranteeError(
                    f"after {self._patience:g} s the rules still differ:\n  {lines}"
                )
            if not self.agent.running:
                raise GuaranteeError(f"the agent exited with {self.agent.wait(1)}")
            time.sleep(0.1)

    def _differences(self, wanted: dict[Family, Any], *, left_over: bool) -> list[str]:
        """Describe how the kernel's rules differ from ``wanted``.

        If ``left_over`` is true, chains that exist only in the kernel aren't reported.
        """
        return [
            f"{family.value} {line}"
            for family, expected in wanted.items()
            for line in differences(expected, own_rules(self.actual_tables(family)))
            if not (left_over and line.endswith(LEFT_OVER))
            and (self.has_mangle_canary or line != "mangle KUBE-PROXY-CANARY: missing")
        ]

    def check_traffic(self, breaks: Breaks, touched: str = "") -> None:
        """Check the traffic since the previous call, and check that the agent is running.

        Args:
            breaks: Which kinds of connections were allowed to fail. The agent should have recovered
                by now, so connections opened during this call must succeed regardless.
            touched: If not empty, new connections were allowed to fail only for this Service.

        Raises:
            GuaranteeError: A connection failed unexpectedly, or the agent exited.
        """
        now = time.monotonic()
        time.sleep(INTERVAL + 0.05)
        report = self.stage.traffic.report(self._since)
        since, self._since = self._since, now
        bad = [
            failure
            for failure in report.failures
            if breaks is Breaks.NOTHING
            or failure.at >= now
            or not failure.target.startswith(touched)
        ]
        if bad:
            shown = ", ".join(
                f"{failure.target}: {failure.outcome} at {failure.at - since:.2f}"
                for failure in bad
            )
            raise GuaranteeError(f"{len(bad)} of {report.tried} connections failed: {shown[:1500]}")
        if report.broken and breaks is not Breaks.HELD:
            raise GuaranteeError(f"established connections broke: {report.broken}")
        if not self.agent.running:
            raise GuaranteeError(f"the agent exited with {self.agent.wait(1)}")

    def finish(self) -> None:
        """Run the final checks after the last step.

        The agent must be healthy and have a correct failover table. It must not have ejected a
        healthy node, printed a traceback or removed another program's rules.

        Raises:
            GuaranteeError: A check failed.
        """
        self.wait_until_healthy()
        self.settle_failover()
        ejected = {line["node"] for line in self.agent.logged("node ejected")}
        if healthy := ejected - {services.FAILING_NODE}:
            raise GuaranteeError(f"healthy nodes were ejected: {sorted(healthy)}")
        if "Traceback" in (stderr := self.agent.stderr()):
            raise GuaranteeError(f"the agent printed a traceback: {stderr[-3000:]}")
        if self.api.crashes:
            raise GuaranteeError(f"the fake API server failed: {self.api.crashes}")
        for family in self.families if self.has_foreign_rules else ():
            actual = tables(self.node, self._iptables, family.value)
            for table, chain in (("nat", "POSTROUTING"), ("filter", "FORWARD")):
                is_jump_missing = not any(FOREIGN in rule for rule in actual[table][chain])
                if is_jump_missing or actual[table].get(FOREIGN) != ["-j RETURN"]:
                    raise GuaranteeError(
                        f"rules of other programs in {family.value} {table} are gone"
                    )


def _node_settings(backend: str) -> NodeSettings:
    """Return the agent's node name, cluster CIDRs and node port settings."""
    nftables = backend == NFTABLES
    return NodeSettings(
        name=objects.NODE,
        cluster_cidrs=CLUSTER_CIDRS,
        localhost_node_ports=not nftables,
        node_port_addresses=(PRIMARY,) if nftables else (),
    )


def _event_name(line: dict[str, Any]) -> str:
    """Return a log entry's event, or ``FULL_SYNC`` for a full sync not caused by modified rules."""
    event = str(line.get("event"))
    is_repair = "rules were modified externally" in line.get("why", ())
    return FULL_SYNC if event == "synced" and line.get("full") and not is_repair else event


@dataclasses.dataclass(frozen=True)
class Result:
    """The result of a run. ``failure`` describes the error, and is empty on success."""

    schedule: Schedule
    seconds: float
    failure: str = ""
    recent_log: str = ""


def play(
    stage: Stage, schedule: Schedule, catalogue: dict[str, Fault], bug: str, patience: float
) -> Result:
    """Run a whole schedule, reporting any failure in the result instead of raising it.

    See ``Run`` for ``bug`` and ``patience``.
    """
    started = time.monotonic()
    done: Sequence[Step] = ()
    run = Run(stage, schedule, bug=bug, patience=patience)
    failure = recent_log = ""
    try:
        with run:
            try:
                for number, step in enumerate(schedule.steps, 1):
                    done = schedule.steps[:number]
                    run.play(step, catalogue)
                run.finish()
            except BaseException:
                recent_log = run.agent.recent_log()
                raise
    except Exception as error:  # noqa: BLE001  any error fails the run
        at = f"step {len(done)}: {done[-1]}" if done else "startup"
        reason = error if isinstance(error, GuaranteeError) else traceback.format_exc()
        failure = f"{at}\n{reason}"
    return Result(schedule, time.monotonic() - started, failure, recent_log)
