"""The kind cluster and nginx servers on which the failover report compares proxies.

A *proxy* is kube-proxy, or onenth with a particular ``--failover`` setting. Each has its own client
node, and all of them serve the same Service at the same time, so they see the same events under the
same CPU load.

The alternative would be one Service per failover setting, selected with an annotation. That would
be unfair to kube-proxy: it syncs at most once per second, so updates to the extra Services would
delay the one being measured.
"""

import contextlib
import dataclasses
import shutil
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

from e2e.failover_report.results import PROXIES
from e2e.framework.artifacts import collect
from e2e.framework.docker import Docker, docker_running
from e2e.framework.host import Family, Host
from e2e.framework.kube_proxy import kube_proxy
from e2e.framework.kubectl import Object
from e2e.framework.rules import wait_programmed
from e2e.framework.services import Service, ServicePort, expose
from e2e.framework.shell import run
from e2e.framework.workloads import Workload, deployment_object
from e2e.providers.kind import KindCluster, NodeSetup
from tests.support import programs

_IMAGE = "onenth-e2e/failover-report:latest"
_REPLICAS = 4
_PORTS = (ServicePort(80, 8080, name="http"), ServicePort(443, 8443, name="https"))


@dataclasses.dataclass(frozen=True)
class Testbed:
    """A running kind cluster and the roles of its nodes.

    Attributes:
        client_nodes: Maps each proxy's name to the node that runs that proxy and its clients.
        victim: The worker that loses power. It runs half of the servers.
        survivor: The control plane node, which runs the other half.
    """

    cluster: KindCluster
    client_nodes: dict[str, Host]
    victim: Host
    survivor: Host

    def deploy(self, name: str, replicas: int, nodes: Sequence[Host], fields: Object) -> Workload:
        """Spread a Deployment over ``nodes``, and wait until it's ready.

        Its image contains both nginx and the k6 load generator. ``fields`` are merged into the
        container spec.
        """
        names = [node.name for node in nodes]
        deployment = deployment_object(name, replicas, nodes=names, image=_IMAGE)
        del deployment["spec"]["strategy"]  # use Kubernetes' default
        container = {
            "name": name,
            "image": _IMAGE,
            "imagePullPolicy": "Never",
            "resources": {"requests": {"cpu": "100m"}},
        }
        deployment["spec"]["template"]["spec"]["containers"] = [container | fields]
        self.cluster.kubectl.apply([deployment])
        workload = Workload(self.cluster.kubectl, name, f"app={name}")
        workload.wait_ready(replicas)
        return workload

    def start_servers(self, family: Family, pre_stop_seconds: int) -> tuple[Workload, Service]:
        """Start nginx behind a single-stack Service, and wait until every proxy has its rules."""
        # The long timeout keeps readiness from flapping when the nodes compete for CPU time.
        probe = {"httpGet": {"port": _PORTS[0].target}, "periodSeconds": 1, "timeoutSeconds": 10}
        fields: Object = {"readinessProbe": probe}
        if pre_stop_seconds:
            fields["lifecycle"] = {"preStop": {"sleep": {"seconds": pre_stop_seconds}}}
        servers = self.deploy("web", _REPLICAS, [self.victim, self.survivor], fields)
        service = expose(servers, _PORTS, ipFamilyPolicy="SingleStack", ipFamilies=[family])
        wait_programmed(self.cluster, service, _REPLICAS, list(self.client_nodes.values()))
        return servers, service

    def set_duplicate_address_detection(self, *, enabled: bool) -> None:
        """Turn IPv6 DAD on or off for the node's end of each new server pod's veth pair."""
        path = "/proc/sys/net/ipv6/conf/default/accept_dad"
        for node in (self.victim, self.survivor):
            run(*self.cluster.node_command(node.name), "tee", path, stdin=str(int(enabled)))


@contextlib.contextmanager
def running_testbed(artifacts: Path) -> Iterator[Testbed]:
    """Create the cluster for a ``with`` block. On error, save diagnostics in ``artifacts``."""
    default = NodeSetup("iptables", "nft")
    setups = [
        default if proxy == "kube-proxy" else default._replace(failover=proxy) for proxy in PROXIES
    ]
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        docker = stack.enter_context(docker_running())
        docker.build_agent()
        _build_image(docker, directory / "image")
        cluster = KindCluster(
            docker, directory, "dual", failover=None, setups=[*setups, default, default]
        )
        stack.callback(cluster.delete)
        try:
            cluster.set_up()
            cluster.load_images(_IMAGE)
            *clients, victim, survivor = cluster.nodes
            client_nodes = dict(zip(PROXIES, clients, strict=True))

            reference = client_nodes["kube-proxy"]
            stack.enter_context(cluster.agents.removed_from(reference))
            reference.run("onenth", "cleanup")
            stack.enter_context(kube_proxy(cluster, "iptables", reference.name))
            stack.enter_context(cluster.default_node_grace_period())
            yield Testbed(cluster, client_nodes, victim, survivor)
        except Exception:
            collect(cluster, artifacts)
            raise


def _build_image(docker: Docker, context: Path) -> None:
    shutil.copytree(Path(__file__).with_name("image"), context)
    shutil.copy(programs.require("k6"), context)
    docker.build(context, _IMAGE)
