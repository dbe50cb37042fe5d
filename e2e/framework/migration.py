"""Run the documented commands that migrate from kube-proxy, roll back and switch modes.

An ``Operator`` runs sections of the guides, while an ``Observer`` checks their effect on clients.
The *canary* is the first node to be migrated.
"""

import contextlib
import functools
import itertools
import json
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from e2e.framework.agents import SELECTOR
from e2e.framework.cluster import Cluster
from e2e.framework.host import Host
from e2e.framework.kubectl import NAMESPACE, SYSTEM
from e2e.framework.services import Service, expose
from e2e.framework.shell import run, wait_equal
from e2e.framework.traffic import assert_no_failures, connect, load
from e2e.framework.workloads import Workload
from tests.support.deploy.guides import Section
from tests.support.kubectl_onenth.plugin import install_plugin
from tests.support.paths import DEPLOY


class Operator:
    """Simulates an administrator who pastes the documented commands into bash.

    Only two placeholders are changed: the image registry, and the name of the canary, which is the
    node that is migrated first.

    Args:
        cluster: The cluster to migrate. Its first node is the canary.
        directory: An empty working directory.
    """

    def __init__(self, cluster: Cluster, directory: Path) -> None:
        (directory / "deploy").symlink_to(DEPLOY)
        self._directory = directory
        self._canary = cluster.nodes[0].name
        env = install_plugin(directory, cluster.kubectl.kubeconfig)
        # Drop the HELM_* environment variables, which could point Helm at another cluster.
        self._env = {key: value for key, value in env.items() if not key.startswith("HELM_")}
        self._env["MIGRATION_PAUSE"] = "3"  # enough for HAProxy
        # kube-proxy has no counter of packets to 127.0.0.1 if the kernel lacks nfacct.
        self._env["MIGRATION_ASSUME_LOCALHOST"] = "false"

    def shell(self, script: str) -> str:
        """Run a script and return its standard output. Raises CommandError if it fails."""
        argv = ("bash", "-o", "pipefail", "-c", script)
        return run(*argv, env=self._env, cwd=self._directory).stdout

    def follow(self, *sections: Section) -> str:
        """Run every command in the sections, and return the combined output."""
        outputs = []
        for section in sections:
            for example in section.examples:
                command = example.command.replace("registry.example/", "")
                command = command.replace("worker-1", self._canary)
                outputs.append(self.shell(section.shell_functions + command))
                print(f"$ {command}\n{outputs[-1]}")  # noqa: T201  pytest shows this on failure
        return "".join(outputs)

    def check(self, section: Section) -> None:
        """Run a section, and assert that it prints every line of its documented output."""
        printed = self.follow(section).splitlines()
        documented = [line for example in section.examples for line in example.output]
        assert documented
        assert set(documented) <= set(printed), printed


class Observer:
    """Watches the migration as the cluster's clients and its load balancer see it.

    Args:
        cluster: The cluster that is being migrated.
        workload_nodes: The nodes on which to run clients and servers. They must stay up.
        node_health: Returns the load balancer's view of each node, such as ``UP 200``.
    """

    def __init__(
        self,
        cluster: Cluster,
        workload_nodes: Sequence[Host],
        node_health: Callable[[], dict[str, str]],
    ) -> None:
        self._cluster = cluster
        self._workload_nodes = workload_nodes
        self._node_health = node_health
        self._revisions = itertools.count(1)
        self._clients = cluster.workload("clients", len(workload_nodes), workload_nodes)
        self._web = self._start_web_pods()
        self._web_service = expose(self._web, type="NodePort")
        # Replacing the web pods would break long-lived connections, so send those to a second
        # Service. Its endpoints are the client pods, which are never replaced.
        self._stable_service = expose(self._clients, type="NodePort")

    @contextlib.contextmanager
    def no_connection_fails(self) -> Iterator[None]:
        """Send traffic from every workload node during the block, and assert that none fails."""
        self._wait_served_by(self._web_service, self._web, self._cluster.nodes)
        self._wait_served_by(self._stable_service, self._clients, self._cluster.nodes)
        clients = self._clients.pods()
        secondary_ip = self._stable_service.ips[self._cluster.families[-1]]
        with (
            load(clients, self._web_service.ip, 80, held=0) as web_reports,
            load(clients, secondary_ip, 80, interval=0.2) as stable_reports,
        ):
            yield
        assert_no_failures([*web_reports, *stable_reports])

    def check_step(self, *, onenth_nodes: Sequence[Host], down: Sequence[Host] = ()) -> None:
        """Assert that ``onenth_nodes`` run only onenth, and the other nodes only kube-proxy.

        Every node must also pick up endpoint changes and pass the load balancer's health check.
        The nodes in ``down`` aren't checked.
        """
        nodes = [node for node in self._cluster.nodes if node not in down]
        names = {node.name for node in nodes}
        migrated = {node.name for node in onenth_nodes}
        assert self._nodes_running(SELECTOR) & names == migrated
        assert self._nodes_running("k8s-app=kube-proxy") & names == names - migrated
        for node in nodes:
            tables = set(node.run("nft", "list", "tables").split())
            stale = {"kube-proxy"} if node.name in migrated else {"onenth", "onenth-failover"}
            assert not tables & stale, node.name

        self._replace_web_pods(nodes)
        wait_equal("HAProxy sees the nodes as up", self._healthy_nodes, names)

    def _healthy_nodes(self) -> set[str]:
        return {name for name, health in self._node_health().items() if health == "UP 200"}

    def _nodes_running(self, selector: str) -> set[str]:
        # A pod that is meant for a node that is down may not be scheduled yet.
        specs = [pod["spec"] for pod in self._cluster.kubectl.pods(selector, SYSTEM)]
        return {spec["nodeName"] for spec in specs if "nodeName" in spec}

    def _start_web_pods(self) -> Workload:
        return self._cluster.workload(f"web-{next(self._revisions)}", 2, self._workload_nodes[:2])

    def _replace_web_pods(self, nodes: Sequence[Host]) -> None:
        """Switch the web Service to new pods, which proves that the nodes' proxies are syncing.

        The old pods are deleted only once no node uses them. A rolling update wouldn't do, because
        it can cause failed connections with any proxy.
        """
        kubectl = functools.partial(self._cluster.kubectl, "-n", NAMESPACE)
        old, self._web = self._web, self._start_web_pods()
        patch = json.dumps({"spec": {"selector": {"app": self._web.name}}})
        kubectl("patch", "service", self._web_service.name, "--patch", patch)
        self._wait_served_by(self._web_service, self._web, nodes)
        kubectl("delete", "deployment", old.name, "--cascade=foreground")

    def _wait_served_by(self, service: Service, workload: Workload, nodes: Sequence[Host]) -> None:
        """Wait until the node port on each node's IPs reaches exactly the workload's pods."""

        def responders(ip: str) -> set[str]:
            return set(connect(self._cluster.outside, ip, service.node_ports[80], 30).answers)

        pods = workload.pod_names()
        for node in nodes:
            for ip in node.ips.values():
                what = f"only {workload.name} responds at {ip} ({node.name})"
                wait_equal(what, functools.partial(responders, ip), pods)
