"""Compare repairing a flushed jump with changing an endpoint, on a busy iptables-nft node.

Another program commits to its own chain three times per second, so a dump of a large table never
finishes. Both latencies are wall-clock times, and end when the new rule shows up in the kernel.
"""

import contextlib
import time
from collections.abc import Iterator

from agent.proxy.iptables.rules.chain_names import SERVICES, SVC, endpoint_chain, service_hash
from bench import limits
from bench.harness import objects
from bench.harness.daemon import Cluster, Writer
from bench.harness.figures import Figure
from bench.harness.scale import Scale
from bench.harness.timing import median, median_ratio
from tests.support.netns.busy_neighbor import COMMITS_PER_SECOND, busy_neighbor
from tests.support.netns.running import iptables
from tests.support.wait import until

_ROUNDS = 7
#: The pause before each measurement. It keeps the flushes more than ten seconds apart, so that the
#: agent treats each as an isolated event and doesn't back off.
_PAUSE_SECONDS = 5.0
_TIMEOUT_SECONDS = 300.0


def measure(scale: Scale) -> Iterator[Figure]:
    """Report how long a repair takes, relative to an endpoint change."""
    repairs, changes = [], []
    with contextlib.closing(Cluster(scale.services, scale.endpoints)) as cluster:
        cluster.agent()
        with busy_neighbor(cluster.testbed.namespace, "nft", "filter", "OTHERS") as commits:
            for number in range(_ROUNDS):
                # Start each round at a different point between two of the neighbor's commits.
                pause = _PAUSE_SECONDS + number / _ROUNDS / COMMITS_PER_SECOND
                time.sleep(pause)
                changes.append(_time_endpoint_change(cluster, scale, number))
                time.sleep(pause)
                repairs.append(_time_repair(cluster))

    rate = (len(commits) - 1) / (commits[-1] - commits[0])
    yield Figure(
        f"busy nft node, {scale.services} x {scale.endpoints}: repair vs. endpoint change",
        median_ratio(repairs, changes),
        "x",
        limits.REPAIR_OVER_CHANGE,
        note=(
            f"{median(repairs):.2f} s vs. {median(changes):.2f} s;"
            f" slowest {max(repairs):.2f} s vs. {max(changes):.2f} s; {rate:.1f} commits/s"
        ),
        details={"repair seconds": repairs, "change seconds": changes},
    )


def _time_repair(cluster: Cluster) -> float:
    iptables(cluster.testbed.namespace, "nft", "-t", "nat", "-F", "PREROUTING")
    return _seconds_until_jump(cluster, "PREROUTING", SERVICES)


def _time_endpoint_change(cluster: Cluster, scale: Scale, number: int) -> float:
    """Replace one endpoint of Service ``number``, and return the seconds until it is in use."""
    new_pod = scale.services * scale.endpoints + number
    pods = [*objects.pods_of(number, scale.endpoints)[1:], new_pod]
    with contextlib.closing(Writer(cluster.url)) as writer:
        cluster.testbed.call(writer.put, objects.endpoint_slice(number, pods))

    port_name = f"{objects.namespace(number)}/{objects.name(number)}:http"
    target = endpoint_chain(port_name, "tcp", f"{objects.pod_ip(new_pod)}:{objects.TARGET_PORT}")
    return _seconds_until_jump(cluster, SVC + service_hash(port_name, "tcp"), target)


def _seconds_until_jump(cluster: Cluster, chain: str, target: str) -> float:
    """Wait until a nat chain jumps to ``target``. Listing one chain only takes milliseconds."""

    def has_jump() -> bool:
        listing = iptables(cluster.testbed.namespace, "nft", "-t", "nat", "-S", chain)
        return any(rule.endswith(f"-j {target}") for rule in listing.splitlines())

    started = time.monotonic()
    until(has_jump, _TIMEOUT_SECONDS, cluster.agent().recent_log)
    return time.monotonic() - started
