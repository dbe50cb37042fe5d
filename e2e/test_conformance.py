"""Run Kubernetes' upstream e2e tests for Service proxies. Use ``make conformance``."""

import re
import subprocess

import pytest

from e2e.framework.cluster import CONTROL_PLANE, Cluster
from e2e.framework.docker import Docker
from e2e.framework.shell import run
from e2e.providers.kind import KindCluster
from tests.support import programs

FOCUS = r"\[sig-network\] (Services|Conntrack|KubeProxy|Networking Granular Checks: Services)"
#: These tests need SSH access to the nodes, a cluster of their own, SCTP, or a feature gate.
SKIP = r"\[(Disruptive|Serial|Feature:SCTPConnectivity|Feature:OffByDefault)\]"
#: The images that the selected tests use.
IMAGES = re.compile(
    r"/(e2e-test-images/(agnhost|busybox|regression-issue-74839)|distroless-iptables|pause):"
)
PROCESSES = 6


@pytest.fixture(scope="session", name="suite")
def _suite() -> tuple[str, str]:
    """The paths of the ginkgo and e2e.test binaries. Aborts the run if either is missing."""
    ginkgo, e2e_test = programs.find("ginkgo"), programs.find("e2e.test")
    if ginkgo is None or e2e_test is None:
        pytest.exit(
            "needs e2e.test and ginkgo in PATH. Each Kubernetes release has both in the archive"
            " kubernetes-test-linux-amd64.tar.gz, in the same directory as the downloads that"
            " https://kubernetes.io/releases/download/ lists."
        )
    return ginkgo, e2e_test


@pytest.fixture(scope="session", name="images")
def _images(suite: tuple[str, str], docker: Docker) -> list[str]:
    """Pull the upstream tests' images into Docker, and return their names.

    They are pulled on the host because the nodes may be unable to reach a registry.
    """
    _, e2e_test = suite
    names = list(filter(IMAGES.search, run(e2e_test, "--list-images").stdout.split()))
    images = list(filter(docker.pull, names))
    # Some images are listed with several tags, but the selected tests use only one. So an image
    # counts as missing only if none of its tags could be pulled.
    available = {image.partition(":")[0] for image in images}
    if missing := [name for name in names if name.partition(":")[0] not in available]:
        pytest.exit(f"cannot pull {', '.join(missing)}: load these images into Docker")
    return images


@pytest.mark.timeout(7200, func_only=True)
def test_upstream_service_proxy_tests_pass(
    suite: tuple[str, str], images: list[str], cluster: Cluster, pytestconfig: pytest.Config
) -> None:
    """ginkgo prints the individual results, and also writes them to the artifacts directory."""
    ginkgo, e2e_test = suite
    if isinstance(cluster, KindCluster):
        cluster.load_images(*images)
        # Some tests are skipped with fewer than three schedulable nodes.
        cluster.kubectl("taint", "nodes", "--selector", CONTROL_PLANE, f"{CONTROL_PLANE}-")
    selection = ["--focus", pytestconfig.getoption("--focus") or FOCUS, "--skip", SKIP]
    ginkgo_options = [f"--procs={PROCESSES}", "--timeout=110m", "--fail-on-empty", *selection]
    test_options = [
        f"--kubeconfig={cluster.kubectl.kubeconfig}",
        f"--kubectl-path={programs.require('kubectl')}",
        f"--report-dir={pytestconfig.getoption('--artifacts') / 'conformance'}",
        f"--num-nodes={len(cluster.nodes)}",  # without this, multi-node tests are skipped
        "--disable-log-dump",
    ]

    result = subprocess.run([ginkgo, *ginkgo_options, e2e_test, "--", *test_options], check=False)

    assert result.returncode == 0
