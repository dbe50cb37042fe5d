"""Find the external programs that tests and benchmarks run.

``hack/setup.sh`` installs them: Debian packages system-wide, and conda-forge ones in ``.tools``.
"""

import os
import shutil
from pathlib import Path

import pytest

from tests.support.paths import ROOT

TOOLS = ROOT / ".tools/bin"
#: The Kubernetes release to test with, where it can be downloaded.
KUBERNETES_VERSION = (
    os.environ.get("KUBERNETES_VERSION") or (ROOT / ".kubernetes-version").read_text().strip()
)
#: A directory with Kubernetes binaries to test with instead, or "".
SUPPLIED_KUBERNETES = os.environ.get("KUBERNETES_BIN", "")
#: If this environment variable is set, a missing program fails the test instead of skipping it.
REQUIRE_PROGRAMS = "REQUIRE_PROGRAMS"

FROM_DEBIAN = {
    "chromium",
    "curl",
    "etcd",
    "firewalld",
    "fish",
    "haproxy",
    "ipset",
    "ipvsadm",
    "kind",
    "nft",
    "nft-newest",
    "prometheus",
    "promtool",
    "xtables-legacy-multi",
    "xtables-nft-multi",
    "zsh",
}
FROM_CONDA_FORGE = {
    "coredns",
    "helm",
    "kube-apiserver",
    "kube-controller-manager",
    "kube-proxy",
    "kube-scheduler",
    "kubeadm",
    "kubectl",
    "kubelet",
}


def search_path() -> str:
    """Return ``PATH`` after ``$KUBERNETES_BIN`` and ``.tools/bin``, and before the sbin ones."""
    directories = (SUPPLIED_KUBERNETES, str(TOOLS), *os.get_exec_path(), "/usr/sbin", "/sbin")
    return os.pathsep.join(filter(None, directories))


def find(name: str) -> str | None:
    """Return the path of a program, or None if it is not installed."""
    return shutil.which(name, path=search_path())


def how_to_install(name: str) -> str:
    """Return a message that names a missing program and says how to install it."""
    if name in FROM_DEBIAN:
        return f"needs {name}: run `sudo make setup`, or install the packages manually"
    if name in FROM_CONDA_FORGE:
        return f"needs {name}: install micromamba, and run `make setup`"
    return f"needs {name}: put it in PATH"


def require(name: str, directory: Path | None = None) -> str:
    """Return the path of a program. If it is missing, skip the test, or fail it in CI.

    If ``directory`` is given, the program must be there rather than in ``search_path``.
    """
    __tracebackhide__ = True  # make pytest report the caller's location
    path = shutil.which(name, path=directory) if directory else find(name)
    if path is not None:
        return path
    if os.environ.get(REQUIRE_PROGRAMS):
        pytest.fail(how_to_install(name))
    pytest.skip(how_to_install(name))
