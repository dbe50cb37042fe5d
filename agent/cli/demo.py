"""``onenth demo``: demonstrate load balancing and failover without a cluster.

The demo builds a node, three pods and an external client out of network namespaces, starts the
agent (``onenth run``) on the node, and opens real connections. It checks every result that it
shows.

Finally, it kills a pod to compare two failover levels. With ``none``, a connection that is sent to
the dead pod fails. With ``retry``, the node sends the client's retransmitted SYN to another pod.
"""

import math
import os
import re
import signal
import socket
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import click
import yaml
from prometheus_client.parser import text_string_to_metric_families

from agent.cli.common import EXIT_HOST_ERROR, EXIT_RUNTIME_ERROR, Failure, print_styled
from agent.diagnostics.testbed import testbed
from agent.diagnostics.testbed.namespaces import Child, NamespaceError, Tally, is_in_user_namespace
from agent.diagnostics.testbed.testbed import Pod, Testbed
from agent.linux import nftables_netlink
from agent.linux.subprocess_runner import PYTHON_MODULE, python_environment
from agent.linux.sysctl import TCP_BE_LIBERAL
from agent.proxy.cluster.objects import ANNOTATION_FAILOVER
from agent.proxy.config.click_options import ENV_PREFIX
from agent.report.http.local_http import LocalHttpError, fetch
from agent.text import pluralize

CLUSTER_IP = "10.96.0.10"
PORT = 80
NODE_PORT = 30080
#: By how many standard deviations a pod's share may differ from 1/n. Correct random load balancing
#: exceeds this in fewer than one in a million runs.
MAX_DEVIATIONS = 5.5
_NODE = "demo-node"
_BAR_WIDTH = 30
#: The failover scenario uses one Service per failover level. This maps the level, which is also the
#: name of the Service, to its cluster IP.
_FAILOVER_IPS = {"none": "10.96.0.11", "retry": "10.96.0.12"}
#: Number of connections to open per failover level once the pod has been killed.
_CONNS_PER_LEVEL = 300
#: Short enough to show that a retry doesn't wait for TCP's usual 1 s SYN retransmission. When a pod
#: refuses a connection, the agent's nftables failover rules prompt the client to retransmit after
#: about 10 ms.
_CONNECT_TIMEOUT_SECONDS = 0.25
_INVALID_PACKETS = 5
_DROP_COUNTER = "kubeproxy_iptables_ct_state_invalid_dropped_packets_total"
_SYNC_DURATION = "kubeproxy_sync_proxy_rules_duration_seconds"
#: The parts of a rule that the demo leaves out, to fit the rule on one line.
_RULE_DETAILS = re.compile(r' -m comment --comment "[^"]*"| -m tcp| -m statistic --mode random')


@click.command
@click.option(
    "--backend",
    type=click.Choice(["legacy", "nft"]),
    help="iptables backend for the rules. [default: nft, or legacy without nf_tables]",
)
@click.option(
    "--connections",
    type=click.IntRange(min=1),
    default=3000,
    show_default=True,
    help="Number of connections in each round.",
)
def demo(*, backend: str | None, connections: int) -> None:
    """Demonstrate onenth in network namespaces.

    Shows a Service's rules, and compares each pod's share of real connections with the expected
    1/n. Then removes a pod under load, kills one with and without failover, and shows the rule
    that drops INVALID packets and the agent's metrics.

    Requires root, or the user namespace that "make demo" provides. The exit status is 0 only if
    every result is as expected. Nothing outside the namespaces is changed, and they are deleted at
    the end, even after Ctrl-C.

    \b
    Example: onenth demo --backend legacy
    """
    if os.geteuid() != 0:
        raise Failure(
            "the demo creates network namespaces, which needs root or a user namespace; run"
            " 'sudo make demo' or 'sudo onenth demo'. Where user namespaces are allowed (by"
            " default, not on Ubuntu 24.04), 'make demo' needs no sudo",
            EXIT_HOST_ERROR,
        )
    if backend is None:
        backend = "legacy" if nftables_netlink.is_missing() else "nft"
    try:
        failed = run(backend, connections)
    except NamespaceError as error:
        raise Failure(str(error), EXIT_RUNTIME_ERROR) from error
    if failed:
        raise Failure(f"failed: {'; '.join(failed)}", EXIT_RUNTIME_ERROR)


def run(backend: str, connections: int) -> list[str]:
    """Run the demo, and return a description of each check that failed.

    Args:
        backend: The iptables backend, ``legacy`` or ``nft``.
        connections: The number of connections in each load balancing test.

    Raises:
        NamespaceError: The namespaces could not be set up, or a command in them failed.
        Failure: The agent exited or timed out while the demo was waiting for it.
    """
    with tempfile.TemporaryDirectory(prefix="onenth-demo-") as directory, Testbed(pods=3) as bed:
        demonstration = _Demo(bed=bed, directory=Path(directory), backend=backend)
        demonstration.run(connections)
    click.echo("\nAll namespaces were removed.")
    return demonstration.failed


class _Demo:
    """The demo's scenarios. A failed check is recorded in ``failed`` and doesn't stop the run."""

    def __init__(self, bed: Testbed, directory: Path, backend: str) -> None:
        self.failed: list[str] = []
        self._bed = bed
        self._directory = directory
        self._backend = backend
        self._log = directory / "agent.log"
        self._manifests = directory / "manifests"

    def run(self, connections: int) -> None:
        pods = self._bed.pods
        servers = self._bed.serve()

        self._manifests.mkdir()
        self._write_manifest("service.yaml", _SERVICE, _NODE_OBJECT)
        self._write_endpoints("web", pods)
        for level, address in _FAILOVER_IPS.items():
            self._write_manifest(f"{level}.yaml", _failover_service(level, address))
            self._write_endpoints(level, pods)

        self._start_agent()
        self._show_chains()
        self._heading(f"The client connects to the cluster IP {CLUSTER_IP}:{PORT}")
        self._show_distribution(pods, connections)
        tally = self._bed.connect(self._bed.client, testbed.NODE_IPS[0], NODE_PORT, count=100)
        self._check(f"node port {NODE_PORT} works too", passed=tally.answered == 100)
        self._show_removal(pods, connections)
        self._show_failover(pods[-1], servers[-1])
        self._show_invalid_rule()
        self._show_metrics()
        self._stop_agent()

    def _start_agent(self) -> None:
        argv = [*PYTHON_MODULE, "agent", "run", "--manifests", str(self._manifests)]
        argv += ["--hostname-override", _NODE, "--iptables-backend", self._backend]
        argv += ["--cluster-cidr", ",".join(testbed.CLUSTER_CIDRS), "--conntrack-max-per-core", "0"]
        argv += ["--iptables-min-sync-period", "100ms", "--iptables-sync-period", "2s"]
        argv += ["--log-format", "json"]

        # Drop the user's ONENTH_* variables, which are meant for their real agent.
        environment = {k: v for k, v in os.environ.items() if not k.startswith(ENV_PREFIX)}
        environment["XTABLES_LOCKFILE"] = str(self._directory / "xtables.lock")
        environment = python_environment(environment)

        self._heading(f"The agent starts on a simulated node, with iptables-{self._backend}")
        started = time.monotonic()
        with self._log.open("w", encoding="utf-8") as log:
            self._agent = self._bed.start(
                self._bed.node, argv, stdout=log, stderr=log, env=environment
            )
        self._wait("the agent is not ready", self._is_ready)
        click.echo(f"  ready after {time.monotonic() - started:.1f} s")

    def _stop_agent(self) -> None:
        self._heading("The agent stops, and its rules stay in place")
        self._agent.send_signal(signal.SIGTERM)
        self._check("exit code 0", passed=self._agent.wait(10) == 0)
        self._check_all_succeeded(
            self._bed.connect(self._bed.client, CLUSTER_IP, PORT, count=100), 100
        )

    def _wait(self, problem: str, is_done: Callable[[], bool]) -> None:
        """Wait until ``is_done`` returns True.

        If the agent exits or a minute passes first, raise Failure with the message ``problem``.
        """
        deadline = time.monotonic() + 60
        while not is_done():
            if self._agent.poll() is not None or time.monotonic() > deadline:
                tail = self._log.read_text(encoding="utf-8").splitlines()[-5:]
                raise Failure(
                    "\n".join([f"{problem}; the agent's last log lines:", *tail]),
                    EXIT_RUNTIME_ERROR,
                )
            time.sleep(0.05)

    def _is_ready(self) -> bool:
        try:
            code, _ = self._bed.node.call(fetch, "http://127.0.0.1:10256", "/readyz", 2.0)
        except LocalHttpError:
            return False
        return code == 200

    def _rules(self, table: str, text: str) -> list[str]:
        """Read a table from the kernel, and return the rules that contain ``text``, abridged."""
        dump = self._bed.node.run([f"iptables-{self._backend}-save", "-t", table]).stdout
        return [_RULE_DETAILS.sub("", line) for line in dump.splitlines() if text in line]

    def _show_chains(self) -> None:
        self._heading("The rules for a Service with three pods, read from the kernel (abridged)")
        rules = self._rules("nat", '"demo/web')
        for chain in ("KUBE-SERVICES", "KUBE-SVC-", "KUBE-SEP-"):
            for rule in rules:
                if rule.startswith(f"-A {chain}") and not rule.endswith("KUBE-MARK-MASQ"):
                    click.echo(f"  {rule}")

    def _show_distribution(self, pods: Sequence[Pod], count: int) -> None:
        """Open ``count`` connections, and check each pod's share against the expected 1/n."""
        tally = self._bed.connect(self._bed.client, CLUSTER_IP, PORT, count=count)
        counts = [tally.answers.get(pod.name, 0) for pod in pods]
        for pod, answered in zip(pods, counts, strict=True):
            share = answered / max(tally.answered, 1)
            bar = _bar(share, 1 / len(pods))
            click.echo(f"  {pod.name}  {bar} {answered:>5}  {share:5.1%}  (1/{len(pods)})")

        expected = 1 / len(pods)
        margin = MAX_DEVIATIONS * math.sqrt(expected * (1 - expected) / count)
        is_even = all(abs(answered / count - expected) <= margin for answered in counts)
        self._check(
            f"all answered, and evenly distributed (within {100 * margin:.1f} points)",
            passed=is_even and sum(counts) == count,
        )

    def _show_removal(self, pods: Sequence[Pod], count: int) -> None:
        """Remove an endpoint under load, and check that no new or established connection fails."""
        removed = pods[-1]
        remaining = pods[:-1]
        self._heading(f"{removed.name} is removed while the client opens connections")
        client = self._bed.client
        established = self._bed.start_client(client, CLUSTER_IP, PORT, count=90, hold=True)
        before = established.tally()

        stream = self._bed.start_client(
            client, CLUSTER_IP, PORT, count=count, concurrency=8, interval=0.002
        )
        self._write_endpoints("web", remaining)
        self._wait(
            "the removed endpoint's rule is still in the kernel",
            lambda: not self._rules("nat", f'"demo/web -> {removed.ips[0]}:'),
        )
        self._check_all_succeeded(stream.tally(), count)

        after = established.ask()
        self._check(
            f"{before.answered} established connections continue,"
            f" {before.answers.get(removed.name, 0)} of them to {removed.name}",
            passed=after.answers == before.answers and not after.failed and before.answered == 90,
        )
        self._show_distribution(remaining, count)

    def _show_failover(self, killed: Pod, server: Child) -> None:
        """Kill a pod's server, and show how many connections fail at each failover level."""
        timeout = f"{1000 * _CONNECT_TIMEOUT_SECONDS:.0f} ms"
        self._heading(f"{killed.name} is killed but stays listed; the connect timeout is {timeout}")
        if not self._has_failover():
            reason = "this machine doesn't support failover (docs/failover.md)"
            if is_in_user_namespace():
                reason = "the kernel refuses failover in a user namespace; 'sudo make demo' adds it"
            click.echo(f"  skipped: {reason}")
            return

        server.process.kill()
        server.process.wait()
        without_retry = self._count_failures("none")
        with_retry = self._count_failures("retry")
        self._check(
            "with retry, the other pods replied instead",
            passed=with_retry.answered == _CONNS_PER_LEVEL and without_retry.failed > 0,
        )

    def _has_failover(self) -> bool:
        return self._metrics()["onenth_failover_available"] == 1

    def _metrics(self) -> dict[str, float]:
        """Scrape the agent, and map each metric's name to its value, leaving out IPv6."""
        _, body = self._bed.node.call(fetch, "http://127.0.0.1:10249", "/metrics", 30.0)
        return {
            sample.name: sample.value
            for metric in text_string_to_metric_families(body.decode())
            for sample in metric.samples
            if sample.labels.get("ip_family") != "IPv6"
        }

    def _show_invalid_rule(self) -> None:
        self._heading(f"The client sends {_INVALID_PACKETS} packets that conntrack marks INVALID")
        self._bed.client.call(_send_invalid_packets, self._bed.pods[0].ips[0])
        rules = self._rules("filter", "--ctstate INVALID")
        self._check("KUBE-FORWARD has an INVALID DROP rule for them", passed=bool(rules))

        self._bed.node.write_sysctl(TCP_BE_LIBERAL, 1)
        self._wait(
            "the INVALID DROP rule is still in the kernel",
            lambda: not self._rules("filter", "--ctstate INVALID"),
        )
        self._check("the rule goes away when nf_conntrack_tcp_be_liberal is set", passed=True)

    def _show_metrics(self) -> None:
        self._heading("From the agent's /metrics")
        metrics = self._metrics()
        syncs = metrics[f"{_SYNC_DURATION}_count"]
        mean = metrics[f"{_SYNC_DURATION}_sum"] / syncs
        click.echo(f"  {_SYNC_DURATION}  {mean:.3f} (mean of {syncs:.0f} syncs)")
        drops = metrics.get(_DROP_COUNTER)
        value = "needs nfacct in the kernel" if drops is None else f"{drops:.0f}"
        click.echo(f"  {_DROP_COUNTER}  {value}")

    def _count_failures(self, level: str) -> Tally:
        # Connect one at a time, to keep the demo reliable. The failover rules tell a client's
        # handshakes apart by only 16 bits of the sequence number, so they occasionally confuse two
        # concurrent handshakes. That can delay a retry by a second, past the connect timeout.
        tally = self._bed.connect(
            self._bed.client,
            _FAILOVER_IPS[level],
            PORT,
            count=_CONNS_PER_LEVEL,
            concurrency=1,
            connect_timeout=_CONNECT_TIMEOUT_SECONDS,
        )
        click.echo(
            f"  failover: {level:<5} {tally.failed:>4} of {_CONNS_PER_LEVEL} connections failed"
        )
        return tally

    def _write_endpoints(self, service: str, pods: Sequence[Pod]) -> None:
        self._write_manifest(f"{service}-endpoints.yaml", _endpoint_slice(service, pods))

    def _write_manifest(self, name: str, *objects: object) -> None:
        """Replace a manifest atomically, so that the agent never reads half of it."""
        new = self._directory / name
        new.write_text(yaml.safe_dump_all(objects, sort_keys=False), encoding="utf-8")
        new.replace(self._manifests / name)

    def _heading(self, text: str) -> None:
        print_styled(f"\n{click.style(text, bold=True)}")

    def _check(self, claim: str, *, passed: bool) -> None:
        mark = click.style("ok    ", fg="green") if passed else click.style("FAILED", fg="red")
        print_styled(f"  {mark}  {claim}")
        if not passed:
            self.failed.append(claim)

    def _check_all_succeeded(self, tally: Tally, count: int) -> None:
        claim = f"{tally.answered:,} of {pluralize(count, 'connection')} were answered"
        self._check(claim, passed=tally.answered == count)


def _send_invalid_packets(ip: str) -> None:
    """Send TCP segments whose header is all zeros."""
    with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_TCP) as sender:
        for _ in range(_INVALID_PACKETS):
            sender.sendto(bytes(20), (ip, 0))


def _bar(share: float, expected: float) -> str:
    """Draw ``share`` as a text bar, with a tick at ``expected``. Both are fractions of 1.

    The full width represents twice the expected share, or ``share`` if that is larger.
    """
    scale = _BAR_WIDTH / max(2 * expected, share)
    bar = ("█" * round(share * scale)).ljust(_BAR_WIDTH, "·")
    mark = round(expected * scale)
    return f"{bar[: mark - 1]}┃{bar[mark:]}" if mark else bar


_SERVICE = {
    "apiVersion": "v1",
    "kind": "Service",
    "metadata": {"namespace": "demo", "name": "web"},
    "spec": {
        "type": "NodePort",
        "clusterIP": CLUSTER_IP,
        "ports": [{"port": PORT, "targetPort": testbed.PORT, "nodePort": NODE_PORT}],
    },
}
_NODE_OBJECT = {
    "apiVersion": "v1",
    "kind": "Node",
    "metadata": {"name": _NODE},
    "status": {"addresses": [{"type": "InternalIP", "address": testbed.NODE_IPS[0]}]},
}


def _failover_service(level: str, address: str) -> dict[str, object]:
    annotations = {ANNOTATION_FAILOVER: level}
    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"namespace": "demo", "name": level, "annotations": annotations},
        "spec": {"clusterIP": address, "ports": [{"port": PORT, "targetPort": testbed.PORT}]},
    }


def _endpoint_slice(service: str, pods: Sequence[Pod]) -> dict[str, object]:
    labels = {"kubernetes.io/service-name": service}
    return {
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {"namespace": "demo", "name": f"{service}-1", "labels": labels},
        "addressType": "IPv4",
        "ports": [{"port": testbed.PORT}],
        "endpoints": [{"addresses": [pod.ips[0]], "nodeName": _NODE} for pod in pods],
    }
