"""Test that Services keep working when the agent is killed during a full sync, under live traffic.

The cluster alternates between two *versions*, ``small`` (72 Services) and ``large`` (252). While
the agent syncs from one to the other, SIGKILL is sent to the agent, to its *restore* (the
iptables-restore or nft child process that writes the rules), or to both.

By default, iptables-nft, iptables-legacy and nftables mode get four kills each. ``make kill`` sets
ONENTH_KILLS=200, which spreads about 200 kills over every backend and ``--dispatch`` layout.
"""

import contextlib
import dataclasses
import math
import os
import random
import signal
import time
from collections.abc import Callable, Iterator
from itertools import pairwise, starmap
from pathlib import Path
from typing import Self

import pytest

from agent.diagnostics.testbed.namespaces import Namespace
from agent.diagnostics.testbed.testbed import CLUSTER_CIDRS, NODE_IPS, Testbed
from tests.extended.kernel.daemon import many_services
from tests.extended.kernel.daemon.many_services import NOWHERE, BackgroundClients, Outcomes
from tests.support.netns.running import BACKENDS, NFTABLES, RunningAgent, Tables, without_history
from tests.support.netns.small_cluster import disable_icmp_rate_limit
from tests.support.objects import FAMILIES
from tests.support.user_env import original_value
from tests.support.wait import until

KILLS = int(original_value("ONENTH_KILLS") or "9")
#: Values of ``--dispatch``, which lays out KUBE-SERVICES as a flat list or as a tree of chains.
#: ``auto`` covers both, as it picks flat for the small version and a tree for the large one.
LAYOUTS = ("auto",) if KILLS < 50 else ("auto", "flat", "tree")
MODES = [*((backend, layout) for backend in BACKENDS for layout in LAYOUTS), (NFTABLES, "auto")]
KILLS_PER_MODE = math.ceil(KILLS / len(MODES))
#: Which processes get the SIGKILL. The test cycles through these choices.
VICTIMS = ("both", "agent", "restore")


@dataclasses.dataclass(frozen=True)
class Version:
    """The expected behavior and rules for one version of the cluster.

    Attributes:
        outcomes: The allowed results of connecting to each IP and port. For a successful
            connection, the result is the name of the pod that replied.
        tables: The rules that an agent writes into an empty namespace, by IP family.
        seconds: The total sync time needed to write ``tables``.
    """

    name: str
    outcomes: Outcomes
    tables: dict[str, Tables]
    seconds: float


def actual_tables(agent: RunningAgent) -> dict[str, Tables]:
    """Return the kernel's rules by IP family, without history-dependent state such as counters."""
    return {family: without_history(agent.tables(family)) for family in FAMILIES}


def restore_pids(agent: RunningAgent) -> list[int]:
    """Return a list with the PID of the agent's running child process, or an empty list.

    A restore only runs for a few milliseconds, so the newest processes are checked first.
    """
    assert agent.process is not None
    agent_pid = agent.process.pid
    names = os.listdir("/proc")  # noqa: PTH208  faster than Path.iterdir
    newest_first = sorted((int(name) for name in names if name.isdecimal()), reverse=True)
    return next(([pid] for pid in newest_first if pid > agent_pid and parent(pid) == agent_pid), [])


def parent(pid: int) -> int | None:
    """Return the ID of a process's parent, or None if the process has exited."""
    try:
        text = Path(f"/proc/{pid}/stat").read_text("utf-8", "replace")
    except OSError:
        return None
    state, number, *_ = text.rpartition(")")[2].split()
    return None if state == "Z" else int(number)


def differing_chains(actual: dict[str, Tables], wanted: dict[str, Tables]) -> list[object]:
    """Return ``(family, table, chain, actual rules, desired rules)`` for each differing chain."""
    return [
        (family, table, chain, rules, other)
        for family in actual
        for table in actual[family].keys() | wanted[family].keys()
        for chain in actual[family].get(table, {}).keys() | wanted[family].get(table, {}).keys()
        if (rules := actual[family].get(table, {}).get(chain))
        != (other := wanted[family].get(table, {}).get(chain))
    ]


def before_reject(before: Outcomes, after: Outcomes) -> Outcomes:
    """Return the outcomes once iptables mode has written the nat table, but not yet filter.

    A Service that has lost its last endpoint then has neither DNAT rules nor a REJECT rule.
    """
    return {
        target: frozenset([NOWHERE]) if now == {"refused"} != before[target] else now
        for target, now in after.items()
    }


def count_synced_families(agent: RunningAgent) -> int:
    """Return how many IP families have completed their first sync."""
    return len({line["family"] for line in agent.logged("synced")})


class KillHarness:
    """Repeatedly kills an agent on the testbed's node, and checks the rules that it leaves behind.

    Args:
        fresh: A spare namespace in which to record the expected rules of each version.

    Attributes:
        halfway: The number of kills after which the rules matched neither version completely.
        restores_killed: The number of kills that targeted a running restore.
    """

    def __init__(
        self, testbed: Testbed, directory: Path, fresh: Namespace, backend: str, layout: str
    ) -> None:
        self.testbed = testbed
        self.manifest = directory / "manifests" / "all.json"
        self.manifest.parent.mkdir()
        self.rng = random.Random()  # noqa: S311  not used for security
        flags = ["--cluster-cidr", ",".join(CLUSTER_CIDRS), "--dispatch", layout]
        flags += ["--iptables-sync-period", "5s"]

        def make(namespace: Namespace, name: str) -> RunningAgent:
            (directory / name).mkdir()
            source = self.manifest.parent
            return RunningAgent(namespace, directory / name, source, *flags, backend=backend)

        self.agent = make(testbed.node, "node")
        self._fresh = fresh
        self.versions = [
            self._record_version(name, make(fresh, f"fresh-{name}"))
            for name in many_services.VERSIONS
        ]
        self.halfway = self.restores_killed = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.agent.close()

    def _record_version(self, name: str, agent: RunningAgent) -> Version:
        """Record the rules that ``agent`` writes into the spare namespace, then wipe them."""
        many_services.write_objects(self.manifest, self.testbed, name)
        try:
            agent.start()
            actual = actual_tables(agent)
            seconds = sum(line["seconds"] for line in agent.logged("synced"))
        finally:
            agent.close()
        if agent.backend == NFTABLES:
            self._fresh.run(["nft", "flush", "ruleset"])
            return Version(name, many_services.outcomes(self.testbed, name), actual, seconds)
        for program in ("iptables", "ip6tables"):
            wipe = "".join(f"*{table}\n-F\n-X\nCOMMIT\n" for table in ("filter", "nat", "mangle"))
            argv = [f"xtables-{agent.backend}-multi", f"{program}-restore"]
            self._fresh.run(argv, stdin=wipe)
        return Version(name, many_services.outcomes(self.testbed, name), actual, seconds)

    def kill(self, victim: str, seconds: float | None) -> None:
        """Start the agent, and send SIGKILL to ``victim`` (one of ``VICTIMS``) while it syncs.

        The kill comes ``seconds`` after the agent has listed the EndpointSlices. If ``seconds`` is
        None, it comes as soon as the first IP family is synced.

        If the victim is ``restore``, the kill is further delayed until a restore is running.
        Nothing is killed if both IP families finish syncing before a restore is seen.
        """
        self.agent.launch()
        until(lambda: self.agent.logged("initial list complete", kind="EndpointSlice"))
        if seconds is None:
            until(lambda: count_synced_families(self.agent))
        else:
            time.sleep(seconds)
        while not (children := restore_pids(self.agent)) and victim == "restore":
            if count_synced_families(self.agent) == len(FAMILIES):
                break
        assert self.agent.process is not None
        pids = {"both": [self.agent.process.pid, *children], "restore": children}
        for pid in pids.get(victim, [self.agent.process.pid]):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self.restores_killed += bool(children) and victim != "agent"
        if victim == "restore":
            until(lambda: not any(parent(pid) for pid in children))
        else:
            self.agent.wait()
            # Also wait for any orphaned restore, which may have started just before the kill.
            until(lambda: not self.testbed.node.pids())

    def check(self, clients: BackgroundClients, possible: list[Version]) -> None:
        """Assert that every Service matches a ``possible`` version and no open connection broke."""
        actual = actual_tables(self.agent)
        for family, tables in actual.items():
            if self.agent.backend == NFTABLES:
                assert tables in [version.tables[family] for version in possible]
            for chain, rules in tables.get("nat", {}).items():
                if chain.startswith(("KUBE-SVC-", "KUBE-SEP-", "KUBE-EXT-")):
                    known = [version.tables[family]["nat"].get(chain) for version in possible]
                    # An unused chain is emptied before it is deleted.
                    assert (rules or None) in known, (family, chain, rules, known)
        clients.call_all()
        assert clients.wrong == []
        assert clients.broken() == {}
        self.halfway += all(actual != version.tables for version in possible)

    def repair(self, clients: BackgroundClients, version: Version) -> None:
        """Assert that the agent converges on the rules and behavior of ``version``, then kill it.

        If the agent was killed, this restarts it first. If only its restore process was killed, the
        agent must retry the sync by itself.
        """
        if self.agent.running:
            self.agent.wait_ready()
            until(
                lambda: actual_tables(self.agent) == version.tables,
                what=lambda: differing_chains(actual_tables(self.agent), version.tables),
            )
        else:
            self.agent.start()
            assert differing_chains(actual_tables(self.agent), version.tables) == []
        clients.allow(version.outcomes)
        clients.call_all()
        assert clients.wrong == []
        self.agent.stop(signal.SIGKILL)


@pytest.fixture
def fast_connection_failures(
    make_namespace: Callable[[], Namespace], testbed: Testbed
) -> Iterator[None]:
    """Keep connections that reach no endpoint from hanging until they time out.

    This lifts the ICMP rate limit, so that REJECT rules always reply, and starts a catch-all server
    for the cluster IPs that have no rules.
    """
    for namespace in (testbed.node, testbed.client):
        disable_icmp_rate_limit(namespace)
    with many_services.serve_untranslated(testbed.node, make_namespace()):
        yield


@pytest.mark.timeout(120 + 60 * KILLS_PER_MODE)
@pytest.mark.usefixtures("fast_connection_failures")
@pytest.mark.parametrize(("backend", "layout"), MODES)
def test_services_keep_working_if_the_agent_is_killed_during_a_sync(
    testbed: Testbed, tmp_path: Path, namespace: Namespace, backend: str, layout: str
) -> None:
    """After a kill, each Service works as in the old or the new version, and the agent recovers.

    Open connections must survive, and new ones must get an outcome that either version allows. Each
    per-Service chain must match one of the versions. In nftables mode, the table as a whole must
    match one version.

    After recovery, the rules must equal those that an agent writes from scratch. Recovery is
    sometimes skipped, so that the next sync starts from the half-written rules and is killed too.
    """
    for ip in NODE_IPS:
        namespace.run(["ip", "address", "add", ip, "dev", "lo"])
    testbed.serve()
    with (
        KillHarness(testbed, tmp_path, namespace, backend, layout) as harness,
        BackgroundClients(testbed.client, harness.versions[0].outcomes) as clients,
    ):
        small, large = harness.versions
        many_services.write_objects(harness.manifest, testbed, small.name)
        harness.agent.start()
        clients.hold(many_services.held_targets())
        harness.repair(clients, small)
        possible = [small]
        for number in range(KILLS_PER_MODE):
            after = large if possible[-1] is small else small
            possible.append(after)
            outcomes = [version.outcomes for version in possible]
            gaps = [] if backend == NFTABLES else starmap(before_reject, pairwise(outcomes))
            clients.allow(*outcomes, *gaps)
            many_services.write_objects(harness.manifest, testbed, after.name)
            seconds = harness.rng.uniform(0, 1.3 * after.seconds) if number % 6 else None
            harness.kill(VICTIMS[number % 3], seconds)
            harness.check(clients, possible)
            if harness.agent.running or harness.rng.random() < 0.7 or number == KILLS_PER_MODE - 1:
                harness.repair(clients, after)
                possible = [after]

    assert clients.wrong == []
    assert harness.restores_killed >= KILLS_PER_MODE // 10
    assert backend == NFTABLES or harness.halfway >= KILLS_PER_MODE // 10
