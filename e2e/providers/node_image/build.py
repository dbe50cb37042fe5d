"""Build kind's node image from Debian's packages and the Kubernetes binaries under test.

This lets the e2e tests run on machines that can't reach a container registry.
"""

import hashlib
import shutil
import tarfile
import tempfile
from pathlib import Path

from e2e.framework.docker import BASE, Docker
from tests.support import programs

_DIRECTORY = Path(__file__).parent
#: Each name is both a binary and the Dockerfile stage that packages it.
_COMPONENTS = (
    "coredns",
    "kube-apiserver",
    "kube-controller-manager",
    "kube-proxy",
    "kube-scheduler",
)
_PROGRAMS = (*_COMPONENTS, "kubeadm", "kubectl", "kubelet")
_STAGES = (*_COMPONENTS, "etcd", "pause")


def build_node_image(docker: Docker) -> str:
    """Build the node image unless an up-to-date one exists, and return its name."""
    paths = [Path(programs.require(name)) for name in _PROGRAMS]
    sources = sorted(path for path in _DIRECTORY.iterdir() if path.is_file())
    image = f"onenth-e2e/node:{_digest(docker, [*sources, *paths])}"
    if docker.has_image(image):
        return image
    _import_programs(docker, paths)
    for stage in _STAGES:
        docker.build(_DIRECTORY, f"onenth-e2e/{stage}", "--target", stage)
    with tempfile.TemporaryDirectory() as directory:
        context = shutil.copytree(_DIRECTORY, Path(directory, "context"))
        docker.save(context / "images.tar", *(f"onenth-e2e/{stage}" for stage in _STAGES))
        docker.build(context, image, "--target", "node")
    return image


def _digest(docker: Docker, paths: list[Path]) -> str:
    """Return a short hash of the base image's ID and the files' contents, for use as a tag."""
    digest = hashlib.sha256(docker.inspect(BASE)["Id"].encode())
    for path in paths:
        digest.update(path.read_bytes())
    return digest.hexdigest()[:12]


def _import_programs(docker: Docker, paths: list[Path]) -> None:
    """Pack the binaries into the ``onenth-e2e/programs`` image, which the Dockerfile copies from.

    If they were in the build context, they would be sent to Docker again for every stage.
    """
    with tempfile.NamedTemporaryFile(suffix=".tar") as file:
        with tarfile.open(file.name, "w", dereference=True) as archive:
            for path in paths:
                archive.add(path, path.name)
        docker("import", file.name, "onenth-e2e/programs", timeout=600)
