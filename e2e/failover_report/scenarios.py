"""The failover report's scenarios, each of which disrupts nginx pods while k6 sends them requests.

Every scenario measures kube-proxy and several of onenth's ``--failover`` settings at the same time,
and returns its entry for failover-results.json. It raises MeasurementError if the figures would be
misleading. The *victim* is the node that gets powered off. It runs half of the nginx pods (the
*servers*).
"""

import dataclasses
import datetime as dt
import functools
import json
import time
from collections.abc import Callable, Collection
from pathlib import Path

from e2e.failover_report.load import Load, MeasurementError
from e2e.failover_report.results import Request, Scenario, count, http2_recovery
from e2e.failover_report.testbed import Testbed
from e2e.framework.host import Family
from e2e.framework.kubectl import NAMESPACE, SYSTEM, container_id, is_ready
from e2e.framework.shell import wait_for
from e2e.framework.workloads import Workload

#: The delay between disruptions, which lets every proxy catch up.
_SETTLE_SECONDS = 3
_CRASHES_PER_POD = 2
_REBOOT_DOWNTIME_SECONDS = 10
_KUBELET_DELAY_SECONDS = 15
#: How long to keep counting requests after a rebooted node's pods are ready.
_AFTER_REBOOT_SECONDS = 20
_POWER_FAILURE_SECONDS = 120


@dataclasses.dataclass(frozen=True)
class Run:
    """A scenario's inputs.

    Attributes:
        directory: Where to save the request logs.
        rollouts: The number of rollouts in each rollout scenario.
    """

    testbed: Testbed
    directory: Path
    rollouts: int


def rollout(
    run: Run, title: str, *, family: Family = "IPv4", pre_stop_seconds: int = 0, dad: bool = True
) -> Scenario:
    """Replace all servers with ``kubectl rollout restart``, several times in a row.

    ``dad`` controls IPv6 duplicate address detection on the node's end of each server's veth pair.
    """
    servers, load = _prepare(run.testbed, family, pre_stop_seconds, dad=dad)
    start = time.time()
    for _ in range(run.rollouts):
        servers.restart()
        time.sleep(_SETTLE_SECONDS)
    return _summarize(f"{run.rollouts} {title}", load.requests_since(start, run.directory))


def crash(run: Run) -> Scenario:
    """Send SIGKILL to each server in turn, and wait for the kubelet to restart it."""
    servers, load = _prepare(run.testbed)
    pods = servers.pods() * _CRASHES_PER_POD
    start = time.time()
    for pod in pods:
        run.testbed.cluster.kill(pod)
        time.sleep(_SETTLE_SECONDS)
    return _summarize(f"{len(pods)} crashes", load.requests_since(start, run.directory))


def reboot(run: Run) -> Scenario:
    """Reboot the victim too quickly for Kubernetes to notice.

    The kubelet's startup is delayed, so for a while the node is reachable and its pods are still
    listed as ready even though they aren't running.
    """
    cluster, victim = run.testbed.cluster, run.testbed.victim.name
    servers, load = _prepare(run.testbed)
    doomed = {pod.name for pod in servers.pods() if pod.node == victim}
    read_pods = functools.partial(cluster.kubectl.items, "-n", NAMESPACE, "pods", *doomed)
    old_containers = {container_id(pod) for pod in read_pods()}
    cluster.delay_kubelet(victim, _KUBELET_DELAY_SECONDS)
    load.require_half_on(doomed)

    start = time.time()
    cluster.power_off(victim)
    time.sleep(_REBOOT_DOWNTIME_SECONDS)
    cluster.power_on(victim)
    time.sleep(_KUBELET_DELAY_SECONDS - 1)
    if not all(is_ready(pod) and container_id(pod) in old_containers for pod in read_pods()):
        raise MeasurementError("Kubernetes noticed the reboot before the kubelet was due to start")

    wait_for(
        f"the servers on {victim} have restarted",
        read_pods,
        accept=lambda pods: all(
            is_ready(pod) and container_id(pod) not in old_containers for pod in pods
        ),
    )
    time.sleep(_AFTER_REBOOT_SECONDS)
    return _summarize("Node reboot", load.requests_since(start, run.directory))


def power_failure(run: Run) -> Scenario:
    """Turn a node off for good, and time how long HTTP/2 takes to recover.

    At ``full``, HTTP/2 is the only client, so no new connection helps the agent to notice. Below
    that level it can't recover, because the scenario ends before Kubernetes evicts the pods.
    """
    cluster, victim = run.testbed.cluster, run.testbed.victim.name
    servers, load = _prepare(run.testbed, http2_only={"full"})
    doomed = {pod.name for pod in servers.pods() if pod.node == victim}
    load.require_half_on(doomed)

    start = time.time()
    cluster.power_off(victim)
    # Kubernetes marks all of a node's endpoints unready in one pass, so watch a single endpoint.
    ready = f'{{.endpoints[?(@.targetRef.name=="{min(doomed)}")].conditions.ready}}'
    condition = f"--for=jsonpath={ready}=false"
    cluster.kubectl("-n", NAMESPACE, "wait", "endpointslices", "--all", condition, "--timeout=90s")
    removal = time.time() - start
    time.sleep(_POWER_FAILURE_SECONDS - removal)

    requests = load.requests_since(start, run.directory)
    recovery = {proxy: http2_recovery(log, start) for proxy, log in requests.items()}
    if recovery["none"] is not None:
        raise MeasurementError(f"HTTP/2 recovered after {recovery['none']} s even without failover")
    seconds = {
        "endpoint removal": round(removal, 1),
        "ejection": _seconds_until_ejection(run.testbed, start),
        "http2 recovery": recovery,
    }
    title = f"Power failure, first {_POWER_FAILURE_SECONDS} s"
    return _summarize(title, requests) | {"seconds": seconds}


def _prepare(
    testbed: Testbed,
    family: Family = "IPv4",
    pre_stop_seconds: int = 0,
    *,
    dad: bool = True,
    http2_only: Collection[str] = (),
) -> tuple[Workload, Load]:
    """Replace the previous scenario's servers, Service and clients with new ones."""
    testbed.cluster.delete_test_objects()
    testbed.set_duplicate_address_detection(enabled=dad)
    servers, service = testbed.start_servers(family, pre_stop_seconds)
    load = Load(testbed, service, servers.pod_names(), http2_only)
    time.sleep(_SETTLE_SECONDS)
    return servers, load


def _summarize(title: str, requests: dict[str, list[Request]]) -> Scenario:
    return {"title": title, "requests": {proxy: count(log) for proxy, log in requests.items()}}


def _seconds_until_ejection(testbed: Testbed, start: float) -> float | None:
    """Return the seconds from the Unix timestamp ``start`` until the victim was ejected.

    Ejecting a node means treating its endpoints as not ready. The time comes from the log of the
    agent that runs with ``--failover full``. Returns None if that agent logged no ejection after
    ``start``.
    """
    agent = testbed.cluster.agents.on(testbed.client_nodes["full"])
    for line in testbed.cluster.kubectl("-n", SYSTEM, "logs", agent.name).splitlines():
        entry = json.loads(line)
        if entry["event"] == "node ejected" and entry["node"] == testbed.victim.name:
            seconds = dt.datetime.fromisoformat(entry["timestamp"]).timestamp() - start
            if seconds > 0:
                return round(seconds, 1)
    return None


#: Scenarios always run in this order. The power failure comes last because the node stays off.
SCENARIOS: dict[str, Callable[[Run], Scenario]] = {
    "rollout": functools.partial(rollout, title="rollouts, no `preStop` hook"),
    "rollout-prestop": functools.partial(
        rollout, title="rollouts, 5 s `preStop` hook", pre_stop_seconds=5
    ),
    "rollout-ipv6": functools.partial(
        rollout, title="IPv6 rollouts, no hook, DAD on", family="IPv6"
    ),
    "rollout-ipv6-no-dad": functools.partial(
        rollout, title="IPv6 rollouts, no hook, DAD off", family="IPv6", dad=False
    ),
    "crash": crash,
    "reboot": reboot,
    "power-failure": power_failure,
}
