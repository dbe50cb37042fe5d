"""Generate load with k6 through each proxy under test, and read k6's request logs.

A *proxy* is kube-proxy, or onenth with a particular ``--failover`` setting. Each has its own node
and k6 pod. By default, each pod runs three *clients*: a new connection per request, HTTP/1.1
keep-alive, and HTTP/2.
"""

import functools
import itertools
import json
import time
from collections.abc import Collection, Iterable
from pathlib import Path

from e2e.failover_report.results import CLIENTS, Request
from e2e.failover_report.testbed import Testbed
from e2e.framework.host import host_port
from e2e.framework.services import Service
from e2e.framework.shell import wait_for

#: Requests per second from each client through each proxy.
RATE = 24
#: k6 virtual users per client, which is also the number of HTTP/2 connections. At this value,
#: each connection carries one request per second. k6 replaces a hung connection once 128 requests
#: on it have timed out (nginx's stream limit). At this rate, that takes longer than any scenario's
#: outage, so k6 can't recover without the proxy's help.
USERS = 24
#: The time limit for a whole request, including the connection attempt.
TIMEOUT_SECONDS = 2
#: k6 issues requests on a fixed schedule, so a gap this long means that it was starved of CPU time.
_STALL_SECONDS = 0.5
_LOG = "/var/log/requests.jsonl"
_COMMAND = (
    "k6", "run", "--quiet", "--no-usage-report", "--no-summary", "--no-thresholds",
    "--log-format=raw", f"--console-output={_LOG}", "/load.js",
)  # fmt: skip


class MeasurementError(Exception):
    """A scenario did not go as planned, so its figures would be misleading."""


class Load:
    """One k6 pod per proxy, sending requests to ``service``.

    The constructor starts k6 and waits until its persistent connections are spread evenly over the
    servers named in ``pods``. k6 runs until ``Cluster.delete_test_objects`` is called. The
    proxies in ``http2_only`` get no client other than HTTP/2.
    """

    def __init__(
        self, testbed: Testbed, service: Service, pods: Iterable[str], http2_only: Collection[str]
    ) -> None:
        nodes = testbed.client_nodes
        self._clients = {
            proxy: ["http2"] if proxy in http2_only else list(CLIENTS) for proxy in nodes
        }
        settings = {
            "clientsByNode": {node.name: self._clients[proxy] for proxy, node in nodes.items()},
            "http": f"http://{host_port(service.ip, 80)}",
            "https": f"https://{host_port(service.ip, 443)}",
            "pods": sorted(pods),
            "rate": RATE,
            "users": USERS,
            "timeoutMs": TIMEOUT_SECONDS * 1000,
        }
        env = [
            {"name": "SETTINGS", "value": json.dumps(settings)},
            {"name": "NODE_NAME", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}},
        ]
        fields = {"command": _COMMAND, "env": env}
        workload = testbed.deploy("k6", len(nodes), list(nodes.values()), fields)
        by_node = {pod.node: pod for pod in workload.pods()}
        self._pods = {proxy: by_node[node.name] for proxy, node in nodes.items()}
        for proxy in nodes:
            wait_for(f"k6 is connected through {proxy}", functools.partial(self._is_ready, proxy))

    def _is_ready(self, proxy: str) -> bool:
        users = {(request.client, request.user) for request in self._read(proxy) if request.pod}
        return len(users) == len(self._clients[proxy]) * USERS

    def _read(self, proxy: str) -> list[Request]:
        # k6 may be in the middle of writing the last line.
        *lines, _ = self._pods[proxy].run("cat", _LOG).split("\n")
        return [Request(**json.loads(line)) for line in lines]

    def require_half_on(self, pods: set[str]) -> None:
        """Raise MeasurementError unless half of each proxy's HTTP/2 connections go to ``pods``."""
        for proxy in self._pods:
            latest = {r.user: r.pod for r in self._read(proxy) if r.client == "http2" and r.pod}
            if sum(pod in pods for pod in latest.values()) != USERS // 2:
                raise MeasurementError(
                    f"expected half of the HTTP/2 connections through {proxy} on {sorted(pods)},"
                    f" but found {latest}"
                )

    def requests_since(self, start: float, directory: Path) -> dict[str, list[Request]]:
        """Map each proxy to the requests issued between the Unix timestamp ``start`` and now.

        The requests are also saved in ``directory``, as one JSON Lines file per proxy.

        Raises:
            MeasurementError: k6 stalled, or did not sustain its request rate.
        """
        end = time.time()
        time.sleep(TIMEOUT_SECONDS + 1)  # let requests in flight finish
        directory.mkdir(parents=True, exist_ok=True)
        by_proxy = {}
        for proxy in self._pods:
            requests = [request for request in self._read(proxy) if start <= request.start < end]
            lines = (json.dumps(request._asdict()) + "\n" for request in requests)
            (directory / f"{proxy}.jsonl").write_text("".join(lines), "utf-8")
            expected = (end - start) * RATE * len(self._clients[proxy])
            if len(requests) < 0.98 * expected:
                raise MeasurementError(
                    f"k6 sent only {len(requests)} of {expected:.0f} requests through {proxy}"
                )
            starts = sorted(request.start for request in requests)
            gap = max(later - earlier for earlier, later in itertools.pairwise(starts))
            if gap > _STALL_SECONDS:
                raise MeasurementError(f"k6 sent no request through {proxy} for {gap:.1f} s")
            by_proxy[proxy] = requests
        return by_proxy
