"""Run the commands in README.md and docs/ on kind or minikube, in the order a reader would.

The commands are grouped into scenarios (see ``e2e.framework.scenarios``), each of which builds on
the previous one. They run in a copy of the repository with a separate kubeconfig, and need a
running Docker daemon and access to container registries.

The docs use kind's default cluster name, so the kind tests fail if that cluster already exists. The
minikube tests avoid such conflicts by creating a new profile.
"""

import os
import shutil
from collections.abc import Iterator

import pytest

from e2e.framework.docs_runner import DocsRunner, MinikubeDocsRunner
from e2e.framework.scenarios import KIND_SCENARIOS, MINIKUBE_SCENARIOS


@pytest.fixture(scope="module", name="kind")
def _kind(
    pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[DocsRunner]:
    """A runner for the kind scenarios. Cleans up the cluster and registry that they create."""
    if pytestconfig.getoption("--provider") != "kind":
        pytest.skip("needs --provider kind")
    reader = DocsRunner(tmp_path_factory.mktemp("repository"))
    if "kind" in reader.shell("kind get clusters").split():
        pytest.fail("a cluster named 'kind' already exists; delete it or deselect this test")
    yield reader
    if reader.registry:
        reader.shell(f"docker rm --force --volumes {reader.registry}")
    if not pytestconfig.getoption("--keep-cluster"):
        reader.shell("kind delete cluster")


@pytest.fixture(scope="module", name="minikube")
def _minikube(
    pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[DocsRunner]:
    """A runner for the minikube scenarios, with a temporary profile and minikube home directory."""
    if pytestconfig.getoption("--provider") != "minikube":
        pytest.skip("needs --provider minikube")
    if os.environ.get("MINIKUBE_ACTIVE_DOCKERD"):
        pytest.fail("this shell uses minikube's Docker daemon; use one without docker-env")
    home = tmp_path_factory.mktemp("minikube")
    reader = MinikubeDocsRunner(tmp_path_factory.mktemp("repository"), home)
    yield reader
    if not pytestconfig.getoption("--keep-cluster"):
        reader.shell("minikube delete")
        shutil.rmtree(home)  # contains large downloads


def _follow(reader: DocsRunner, scenarios: dict[str, str], scenario: str) -> None:
    """Run a scenario, or skip the test unless all earlier scenarios have passed."""
    if len(reader.passed) < list(scenarios).index(scenario):
        pytest.skip("an earlier scenario failed or did not run")
    reader.follow(scenario, scenarios[scenario])


@pytest.mark.parametrize("scenario", KIND_SCENARIOS)
def test_the_documented_commands_work_on_kind(kind: DocsRunner, scenario: str) -> None:
    if scenario == "demo" and os.geteuid() != 0:
        pytest.skip("needs root")
    _follow(kind, KIND_SCENARIOS, scenario)


@pytest.mark.parametrize("scenario", MINIKUBE_SCENARIOS)
def test_the_documented_commands_work_on_minikube(minikube: DocsRunner, scenario: str) -> None:
    _follow(minikube, MINIKUBE_SCENARIOS, scenario)
