"""Options and fixtures of the end-to-end tests.

All tests share one cluster. A failed test saves diagnostics as artifacts.
"""

from __future__ import annotations

import re
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from e2e.framework.artifacts import collect
from e2e.framework.docker import IMAGE, Docker, NoDockerError, docker_running
from e2e.framework.interface import UnsupportedError
from tests import programs

if TYPE_CHECKING:
    from collections.abc import Generator, Iterator

    from e2e.framework.interface import Cluster

HERE = Path(__file__).parent
#: The run order of the test modules. Modules that disrupt the cluster come last.
ORDER = (
    "test_documented", "test_image", "test_services", "test_policies", "test_rollout", "test_agent",
    "test_outage", "test_takeover", "test_node", "test_monitoring", "test_documented_host",
)  # fmt: skip
PROVIDERS = ("local", "kind", "minikube", "external")


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("e2e")
    group.addoption("--provider", choices=PROVIDERS, default="local", help="where the cluster is")
    group.addoption("--kubeconfig", help="of the cluster of --provider external")
    group.addoption("--api-server", help="its API server's URL without a proxy")
    group.addoption("--cluster-cidr", help="its pods' range, if not kind's")
    group.addoption("--image", default=IMAGE, help="the agent's there; IMAGE-next is the next")
    group.addoption(
        "--ip-family", choices=("ipv4", "ipv6", "dual"), default="dual", help="of a kind cluster"
    )
    group.addoption("--host-commands", action="store_true", help="run test_documented_host.py")
    group.addoption("--keep-cluster", action="store_true", help="leave it there at the end")
    group.addoption("--outage-seconds", type=float, default=60.0, help="without an API server")
    group.addoption(
        "--artifacts", type=Path, default=HERE.parent / "e2e-artifacts",
        help="folder for what failures leave",
    )  # fmt: skip


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Sort the tests by module and set a default timeout. ``ORDER`` must list every module."""
    e2e_items = [item for item in items if HERE in item.path.parents]
    other_items = [item for item in items if item not in e2e_items]
    items[:] = other_items + sorted(e2e_items, key=lambda item: ORDER.index(item.path.stem))
    for item in e2e_items:
        if item.get_closest_marker("timeout") is None:
            # The first tests also wait for the image build and the cluster setup.
            item.add_marker(pytest.mark.timeout(900))


@pytest.fixture(scope="session", name="docker")
def _docker(request: pytest.FixtureRequest) -> Iterator[Docker]:
    """Docker with the project's image."""
    programs.require("docker")
    try:
        with docker_running() as docker:
            docker.build()
            yield docker
            if request.config.getoption("--keep-cluster"):
                docker.forget()
    except NoDockerError as error:
        pytest.skip(f"needs Docker: {error}")


@pytest.fixture(scope="session", name="cluster")
def _cluster(request: pytest.FixtureRequest, docker: Docker) -> Iterator[Cluster]:
    """The cluster that all tests share."""
    cluster = _make(request.config, docker)
    reporter = request.config.pluginmanager.get_plugin("terminalreporter")
    if reporter is not None:
        reporter.write_line(f"\ncluster: {cluster.description}")
    request.config.stash[_CLUSTER] = cluster
    yield cluster
    if not request.config.getoption("--keep-cluster"):
        cluster.close()


def _make(config: pytest.Config, docker: Docker) -> Cluster:
    provider = config.getoption("--provider")
    folder = Path(tempfile.mkdtemp(prefix="onenth-e2e-"))
    if provider == "local":
        from e2e.local.provider import LocalCluster  # noqa: PLC0415  provider-specific

        return LocalCluster(docker, folder)
    from e2e.providers.kubernetes import make_cluster  # noqa: PLC0415  provider-specific

    return make_cluster(provider, config, docker, folder)


_CLUSTER: pytest.StashKey[Cluster] = pytest.StashKey()
_FOLDERS: pytest.StashKey[list[str]] = pytest.StashKey()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Skip tests that the provider does not support, and save diagnostics after a failure."""
    report = yield
    if call.excinfo is not None and call.excinfo.errisinstance(UnsupportedError):
        report.outcome = "skipped"
        report.longrepr = (str(item.path), 0, f"Skipped: {call.excinfo.value}")
    if report.failed:
        cluster = item.config.stash.get(_CLUSTER, None)
        if cluster is not None:
            name = re.sub(r"[^A-Za-z0-9_.-]+", "-", f"{item.path.stem}-{item.name}")
            folder = Path(item.config.getoption("--artifacts")) / name
            collect(cluster, folder)
            item.config.stash.setdefault(_FOLDERS, []).append(str(folder))
    return report


def pytest_terminal_summary(
    terminalreporter: pytest.TerminalReporter, config: pytest.Config
) -> None:
    """Print the artifact directories of the failed tests."""
    for folder in config.stash.get(_FOLDERS, []):
        terminalreporter.write_line(f"artefacts: {folder}")


@pytest.fixture(name="families")
def _families(cluster: Cluster) -> list[str]:
    return list(cluster.families)
