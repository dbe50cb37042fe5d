"""Documented commands that need a cluster, or change the machine: names and options exist."""

from __future__ import annotations

import itertools
import json
import re
import shlex
import subprocess
from typing import TYPE_CHECKING, Any

import kubernetes_validate
import pytest
import yaml

from agent import __version__
from agent.config.click_options import SETTINGS
from hack.render import DEPLOY, ROOT, render
from tests.doc_commands import COMMANDS, NOT_RUN, in_pod, is_run

if TYPE_CHECKING:
    from pathlib import Path

HELM = ROOT / ".venv/bin/helm"
CHECKED = [command for command in COMMANDS if not is_run(command)]
#: Documented subcommands with their options. kubectl accepts -n and -o in all of them.
OPTIONS = {
    "kubectl apply": "-f -k",
    "kubectl delete": "-f -k --ignore-not-found",
    "kubectl describe": "",
    "kubectl edit": "",
    "kubectl get": "-l",
    "kubectl label node": "",
    "kubectl logs": "--previous",
    "kubectl patch": "--type -p --patch",
    "kubectl port-forward": "",
    "kubectl rollout restart": "",
    "kubectl rollout status": "--timeout",
    "kubectl rollout undo": "",
    "kubectl set image": "",
    "kubectl wait": "--for --all --timeout",
    "helm upgrade": "--namespace --reset-then-reuse-values --set",
    "helm uninstall": "--namespace",
    "docker exec kind-control-plane kubeadm init phase addon kube-proxy": "--config",
    "docker push": "",
    "docker save": "--output",
    "docker tag": "",
    "kind create cluster": "--wait --config",
    "kind delete cluster": "",
    "kind load docker-image": "",
    "kind load image-archive": "",
    "kubeadm init": "--skip-phases",
    "kubeadm init phase addon kube-proxy": "--config",
    "kubeadm upgrade apply": "--skip-phases",
    "kubeadm upgrade node": "--skip-phases",
    "minikube delete": "",
    "minikube image load": "",
    "minikube ssh": "--config",
    "minikube start": "--nodes --wait --extra-config",
    "apt install": "",
    "python3 -m venv": "",
    "/opt/onenth/bin/pip install": "",
    "ln": "-s",
    "cp": "",
    "systemctl enable": "--now",
    "modprobe": "-a",
}
#: Namespaces and names of objects that kubeadm creates.
KUBEADM = {
    ("kube-system", "daemonset/kube-proxy"),
    ("kube-system", "configmap/kube-proxy"),
    ("kube-system", "configmap/kubeadm-config"),
    ("kube-system", "deployment/coredns"),
    ("kube-public", "configmap/cluster-info"),
}


def _objects() -> list[dict[str, Any]]:
    files = (DEPLOY / "cleanup.yaml", ROOT / "docs/try/web.yaml")
    texts = [text for file in files for text in yaml.safe_load_all(file.read_text("utf-8"))]
    return [*render(DEPLOY / "base"), *texts]


OBJECTS = KUBEADM | {
    (meta.get("namespace", "default"), f"{obj['kind'].lower()}/{meta['name']}")
    for obj in _objects()
    for meta in [obj["metadata"]]
}
KINDS = {name.partition("/")[0] for _, name in OBJECTS}


@pytest.fixture(scope="module", name="overlays")
def _overlays(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The overlay that docs/install.md shows, beside deploy/."""
    text = (ROOT / "docs/install.md").read_text("utf-8")
    (overlay,) = re.findall(r"```yaml\n(.*?)```", text, re.DOTALL)
    folder = tmp_path_factory.mktemp("repository")
    (folder / "deploy").symlink_to(DEPLOY)
    side_by_side = overlay.replace("deploy/base", "deploy/overlays/side-by-side")
    for name, text in (("my-cluster", overlay), ("my-check", side_by_side)):
        (folder / name).mkdir()
        (folder / name / "kustomization.yaml").write_text(text, "utf-8")
    return folder


@pytest.mark.parametrize("command", CHECKED)
def test_each_command_names_what_exists(command: str, overlays: Path) -> None:
    """Targets, options, files, images and objects of commands that no test runs exist."""
    words = shlex.split(command.partition(" | ")[0].partition(" > ")[0])
    assert words[0] in NOT_RUN
    if words[0] == "make":
        subprocess.run(["make", "--dry-run", *words[1:]], cwd=ROOT, check=True, capture_output=True)
    elif words[:2] == ["helm", "install"]:
        subprocess.run([HELM, "template", *words[2:]], cwd=ROOT, check=True, capture_output=True)
    else:
        check_options(words)
        assert set(re.findall(r"(?<![/=])\bonenth:([\d.]+)", command)) <= {__version__}
        assert all((ROOT / word).exists() for word in words if word.startswith("deploy/"))
    if words[0] == "kubectl":
        check_kubectl(words[1:], overlays)


def check_options(words: list[str]) -> None:
    """Check that the subcommand is known with its options."""
    text = re.sub(r" -n \S+", "", " ".join(words))
    subcommand = max((name for name in OPTIONS if f"{text} ".startswith(f"{name} ")), key=len)
    options = {word.partition("=")[0] for word in words if re.match("--?[a-z]", word)}
    common = {"-n", "-o"} if words[0] == "kubectl" else set()
    assert options - common <= set(f"{subcommand} {OPTIONS[subcommand]}".split())


def check_kubectl(words: list[str], overlays: Path) -> None:
    """Check files, and names, namespaces, labels and settings of objects."""
    pairs = list(itertools.pairwise(words))
    namespace = next((value for option, value in pairs if option == "-n"), "default")
    names = {f"{kind}/{name}" for kind, name in pairs if kind in KINDS and "/" not in name}
    names |= {word for word in words if word.partition("/")[0] in KINDS and "/" in word}
    assert {(namespace, name) for name in names} <= OBJECTS
    for option, value in pairs:
        if option == "-k":
            assert render((overlays if value.startswith("my-") else ROOT) / value)
        elif option == "-f" and value != "kube-proxy.yaml":  # saved before
            for obj in yaml.safe_load_all((ROOT / value).read_text("utf-8")):
                kubernetes_validate.validate(obj, "1.36", strict=True)
        elif option == "-l":
            label, _, expected = value.partition("=")
            daemonset = next(obj for obj in _objects() if obj["kind"] == "DaemonSet")
            assert daemonset["spec"]["template"]["metadata"]["labels"][label] == expected
        elif option in {"-p", "--patch"} and "configmap" in words:
            variables = {name for setting in SETTINGS.values() for name in setting.envvar}
            assert json.loads(value)["data"].keys() <= variables


def test_the_documented_unit_starts_the_installed_command() -> None:
    """The link of docs/install.md is the program that the systemd unit starts."""
    (link,) = [command for command in CHECKED if command.startswith("ln ")]
    unit = (DEPLOY / "systemd/onenth.service").read_text("utf-8")
    assert f"ExecStart={link.split()[-1]} run" in unit


def test_every_command_is_run_or_checked() -> None:
    """No command of kubectl exec is left to the checks of names."""
    assert not [command for command in CHECKED if in_pod(command) != command]
