"""Command-line options and fixtures for the end-to-end tests.

Most tests share one cluster, which comes from the *provider* selected by ``--provider``: kind,
minikube, or an existing cluster (``external``). When a test fails, that cluster's diagnostics are
saved in the ``--artifacts`` directory.
"""

import contextlib
import functools
import re
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest

from agent.proxy.state.model import FAILOVER_LEVELS
from e2e.framework.artifacts import collect
from e2e.framework.cluster import Cluster
from e2e.framework.docker import IMAGE, Docker, docker_running
from e2e.framework.haproxy import haproxy
from e2e.framework.host import Family, Host
from e2e.framework.kube_proxy import kube_proxy
from e2e.framework.kubectl import SYSTEM
from e2e.framework.manifests import agent_objects
from e2e.framework.migration import Observer, Operator
from e2e.providers.kind import KindCluster, NodeSetup
from e2e.providers.minikube import MinikubeCluster
from tests.support import programs

HERE = Path(__file__).parent
#: These modules are slow or need internet access, so they only run if named on the command line.
collect_ignore = ["test_conformance.py", "test_documented.py", "test_documented_host.py"]
#: The test module to run first. It creates its own cluster, which would compete for CPU time with
#: the shared cluster if that were already running.
_FIRST_MODULE = "test_make_kind"
#: These modules disrupt the cluster, so they run last, in this order.
_LAST_MODULES = (
    "test_plugin",
    "test_agent",
    "test_rollout_gap",
    "test_migration",
    "test_migration_variants",
    "test_migration_node_down",
    "test_monitoring",
    "test_dead_worker",
    "test_failover",
    "test_node",
    "test_outage",
)
_CLUSTER: pytest.StashKey[Cluster] = pytest.StashKey()
_KEPT_CLUSTER: pytest.StashKey[Cluster] = pytest.StashKey()


def pytest_addoption(parser: pytest.Parser) -> None:
    add = parser.getgroup("e2e").addoption
    add("--provider", choices=("kind", "minikube", "external"), default="kind")
    add("--ip-family", choices=("ipv4", "ipv6", "dual"), default="dual", help="kind: IP families")
    add("--proxy-mode", choices=("iptables", "nftables"), help="kind: one mode for all nodes")
    add("--failover", choices=FAILOVER_LEVELS, help="kind: override the failover level")
    add("--kube-proxy", action="store_true", help="test_failover.py: measure kube-proxy instead")
    add("--focus", help="test_conformance.py: regex that selects the upstream tests to run")
    add("--kubeconfig", type=Path, help="external: kubeconfig with administrator credentials")
    add("--api-server", help="external: API server URL that is reachable without a Service proxy")
    add("--cluster-cidr", help="external: pod CIDR, if it differs from kind's")
    add("--image", default=IMAGE, help="external: the agent's image; IMAGE-next must also exist")
    add("--keep-cluster", action="store_true", help="do not delete the cluster at the end")
    add("--outage-seconds", type=float, default=60.0, help="how long to stop the API server")
    add(
        "--artifacts",
        type=Path,
        default=HERE.parent / "e2e-artifacts",
        help="where to save diagnostics after a failure",
    )


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Sort the tests by ``_FIRST_MODULE`` and ``_LAST_MODULES``, and set a default timeout.

    The timeout excludes fixtures, because every command that they run has its own timeout.
    """
    ranks = {_FIRST_MODULE: -2} | {name: rank for rank, name in enumerate(_LAST_MODULES)}
    items.sort(key=lambda item: ranks.get(item.path.stem, -1))
    for item in items:
        if HERE in item.path.parents and item.get_closest_marker("timeout") is None:
            item.add_marker(pytest.mark.timeout(900, func_only=True))


@pytest.fixture(scope="session", name="docker")
def _docker(pytestconfig: pytest.Config) -> Iterator[Docker]:
    """Provide a running Docker daemon with the agent's image built."""
    with docker_running() as docker:
        docker.build_agent()
        yield docker
        if pytestconfig.getoption("--keep-cluster"):
            docker.forget()


@pytest.fixture(scope="session", name="shared_cluster")
def _shared_cluster(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """Set up the selected provider's cluster once per session, with the agent on every node."""
    config = request.config
    cluster = _select_cluster(request)
    with contextlib.ExitStack() as stack:
        if config.getoption("--keep-cluster"):
            config.stash[_KEPT_CLUSTER] = cluster
        else:
            stack.callback(cluster.delete)
        try:
            cluster.set_up()
        except Exception:
            collect(cluster, config.getoption("--artifacts") / "set-up")
            raise
        config.stash[_CLUSTER] = cluster
        yield cluster
        del config.stash[_CLUSTER]


def _select_cluster(request: pytest.FixtureRequest) -> Cluster:
    option = request.config.option
    if option.provider == "external":
        return _external_cluster(request.config)
    docker = request.getfixturevalue("docker")
    directory = request.getfixturevalue("tmp_path_factory").mktemp("cluster")
    if option.provider == "minikube":
        return MinikubeCluster(docker, directory)
    kind = functools.partial(
        KindCluster, docker, directory, option.ip_family, failover=option.failover
    )
    if option.proxy_mode:
        setups = [NodeSetup(option.proxy_mode, "nft")] * 3
        # Upstream Kubernetes e2e tests find the proxy's pods by the label k8s-app=kube-proxy.
        return kind(setups=setups, pod_labels={"k8s-app": "kube-proxy"})
    return kind()


def _external_cluster(config: pytest.Config) -> Cluster:
    option = config.option
    if not option.kubeconfig or not option.api_server:
        pytest.exit("--provider external needs --kubeconfig and --api-server")
    settings = {"ONENTH_API_SERVER": option.api_server}
    if option.cluster_cidr:
        settings["ONENTH_CLUSTER_CIDR"] = option.cluster_cidr
    return Cluster(option.kubeconfig, agent_objects("kind", settings, option.image), option.image)


@pytest.fixture(scope="module", name="cluster")
def _cluster(shared_cluster: Cluster) -> Iterator[Cluster]:
    """Provide the shared cluster, and delete the module's Deployments and Services afterward."""
    yield shared_cluster
    shared_cluster.delete_test_objects()


@pytest.fixture(params=["IPv4", "IPv6"], name="family")
def _family(request: pytest.FixtureRequest, cluster: Cluster) -> Family:
    """Run the test once per IP family, skipping any family that the cluster doesn't have."""
    family: Family = request.param
    if family not in cluster.families:
        pytest.skip(f"the cluster does not support {family}")
    return family


@pytest.fixture(scope="module", name="workload_nodes")
def _workload_nodes(cluster: Cluster) -> list[Host]:
    """The nodes that run the Observer's clients and servers. A module can override this."""
    return cluster.nodes


@pytest.fixture(scope="module", name="observer")
def _observer(
    cluster: Cluster, workload_nodes: list[Host], tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Observer]:
    """Uninstall onenth from the test cluster while a module runs, and yield an Observer."""
    if not isinstance(cluster, KindCluster):
        pytest.skip("needs --provider kind")
    directory = tmp_path_factory.mktemp("haproxy")
    with haproxy(cluster.nodes, directory) as node_health, cluster.agents.uninstalled():
        yield Observer(cluster, workload_nodes, node_health)


@pytest.fixture(name="operator")
def _operator(cluster: Cluster, mode: str, tmp_path: Path) -> Iterator[Operator]:
    """Leave only kube-proxy running, in proxy mode ``mode``, and yield an Operator."""
    operator = Operator(cluster, tmp_path)
    with kube_proxy(cluster, mode):
        for node in cluster.nodes:
            node.run("onenth", "cleanup", "--keep-kube-proxy", "--timeout=4m")
        yield operator
        # A test that failed halfway must not break the ones that follow.
        operator.shell(f"helm uninstall onenth -n {SYSTEM} --ignore-not-found")
        cluster.kubectl("-n", SYSTEM, "delete", "cm/onenth-kube-proxy", "--ignore-not-found")
        cluster.kubectl("label", "nodes", "--all", "onenth.dev/proxy-")


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """With ``--keep-cluster``, print how to access the cluster and, for kind, how to delete it."""
    cluster = terminalreporter.config.stash.get(_KEPT_CLUSTER, None)
    if cluster is None:
        return
    terminalreporter.section("use the cluster")
    terminalreporter.line(f"export KUBECONFIG={cluster.kubectl.kubeconfig}")
    terminalreporter.line(f"export PATH={programs.TOOLS}:$PATH")
    if isinstance(cluster, KindCluster):
        terminalreporter.section("delete the cluster")
        terminalreporter.line("\n".join(cluster.commands_to_delete()))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Save the shared cluster's diagnostics when a test fails, and add their path to the report."""
    report = yield
    cluster = item.config.stash.get(_CLUSTER, None)
    if report.failed and cluster is not None:
        name = re.sub(r"[^A-Za-z0-9_.-]+", "-", f"{item.path.stem}-{item.name}")
        directory = item.config.getoption("--artifacts") / name
        collect(cluster, directory)
        report.sections.append(("artifacts", str(directory)))
    return report
