"""Tests of the shell functions in deploy/migration.sh, against a real API server.

No controller or kubelet runs, so the tests create the pods and set their status themselves.
"""

from __future__ import annotations

import contextlib
import json
import subprocess
from typing import TYPE_CHECKING

import pytest

from agent.testbed.namespaces import Namespace, owned_name
from tests.support import helm, programs
from tests.support.node_types import LINUX, SUPPORTED, UNSUPPORTED
from tests.support.paths import DEPLOY, ROOT
from tests.support.real_api_server import RealApiServer

if TYPE_CHECKING:
    from collections.abc import Iterator

    from tests.support.objects import Object

pytestmark = pytest.mark.root

LABEL = "onenth.dev/proxy"
MIGRATED = LINUX | {LABEL: "onenth"}
PODS = "/api/v1/namespaces/kube-system/pods"
DAEMONSETS = "/apis/apps/v1/namespaces/kube-system/daemonsets"
REVISIONS = "/apis/apps/v1/namespaces/kube-system/controllerrevisions"
POD_SPEC = {"containers": [{"name": "kube-proxy", "image": "proxy"}]}


class Cluster:
    """An API server with the DaemonSets of a cluster that is being migrated."""

    def __init__(self, api: RealApiServer) -> None:
        self.api = api
        self.shell = "bash"

    def send(self, method: str, path: str, body: Object | None = None) -> Object:
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        data = json.dumps(body).encode() if body else None
        response = self.api.request(method, path, data, content_type=kind)
        assert response.status < 300, response.data
        result: Object = response.json()
        return result

    def add_node(self, name: str, labels: dict[str, str], *pods: str, ready: str = "True") -> None:
        """Create a Node, and on it a ready pod of each DaemonSet in ``pods``."""
        self.send("POST", "/api/v1/nodes", {"metadata": {"name": name, "labels": labels}})
        self.set_ready(f"/api/v1/nodes/{name}", ready)
        for daemonset in pods:
            self.add_pod(daemonset, name)

    def add_pod(self, daemonset: str, node: str, revision: str = "old") -> None:
        """Create a ready pod named ``DAEMONSET-NODE``, as the DaemonSet controller would."""
        name = f"{daemonset}-{node}"
        labels = {"app.kubernetes.io/name": daemonset, "controller-revision-hash": revision}
        term = {"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]}
        required = {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}}
        pod = {
            "metadata": {"name": name, "labels": labels, "ownerReferences": [owner(daemonset)]},
            "spec": {**POD_SPEC, "nodeName": node, "affinity": {"nodeAffinity": required}},
        }
        self.send("POST", PODS, pod)
        self.set_ready(f"{PODS}/{name}", "True")

    def set_ready(self, path: str, status: str) -> None:
        conditions = [{"type": "Ready", "status": status}]
        self.send("PATCH", f"{path}/status", {"status": {"conditions": conditions}})

    def proxy_labels(self) -> dict[str, str | None]:
        nodes = self.send("GET", "/api/v1/nodes")["items"]
        return {node["metadata"]["name"]: node["metadata"]["labels"].get(LABEL) for node in nodes}

    def start(self, command: str) -> subprocess.Popen[str]:
        """Start a command in a shell that has loaded the functions, merging stderr into stdout."""
        variables = {
            "KUBECONFIG": str(self.api.kubeconfig("admin")),
            "HOME": str(self.api.directory),
            "PATH": programs.search_path(),
        }
        argv = [programs.require(self.shell), "-c", f"source deploy/migration.sh; {command}"]
        return self.api.namespace.popen(
            argv, cwd=ROOT, env=variables, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        )

    def run(self, command: str) -> tuple[int, str]:
        return finish(self.start(command))


def owner(daemonset: str) -> Object:
    return {"apiVersion": "apps/v1", "kind": "DaemonSet", "name": daemonset, "uid": daemonset}


def finish(process: subprocess.Popen[str]) -> tuple[int, str]:
    """Return a process's exit status and the rest of its output."""
    with process:
        assert process.stdout
        output = process.stdout.read()
    return process.returncode, output


def read_until(process: subprocess.Popen[str], text: str) -> str:
    """Return the next line of output that contains ``text``."""
    assert process.stdout
    return next(line for line in process.stdout if text in line)


@pytest.fixture(name="server", scope="module")
def _server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealApiServer]:
    programs.require("kubectl")
    directory = tmp_path_factory.mktemp("migration")
    (directory / "chart.yaml").write_text(helm.manifests("migration: {enabled: true}"), "utf-8")
    labels = {"k8s-app": "kube-proxy"}
    template = {"metadata": {"labels": labels}, "spec": POD_SPEC}
    spec = {"selector": {"matchLabels": labels}, "template": template}
    with contextlib.closing(Namespace.create(owned_name("migration"))) as namespace:
        namespace.run(["ip", "link", "set", "lo", "up"])
        with RealApiServer(namespace, directory / "api") as api:
            cluster = Cluster(api)
            cluster.send("POST", DAEMONSETS, {"metadata": {"name": "kube-proxy"}, "spec": spec})
            status, output = cluster.run(
                f"kubectl create -f {directory}/chart.yaml && kubectl -n kube-system patch"
                f" daemonset kube-proxy --patch-file {DEPLOY}/kube-proxy-patch.yaml"
            )
            assert status == 0, output
            yield api


@pytest.fixture(name="cluster")
def _cluster(server: RealApiServer) -> Iterator[Cluster]:
    cluster = Cluster(server)
    yield cluster
    for collection in (f"{PODS}?gracePeriodSeconds=0", "/api/v1/nodes", REVISIONS):
        cluster.send("DELETE", collection)


@pytest.mark.parametrize("shell", ["bash", "zsh"])
def test_migrate_leaves_a_down_node_on_kube_proxy_and_lists_it(
    cluster: Cluster, shell: str
) -> None:
    cluster.shell = shell
    cluster.add_node("a", LINUX, "kube-proxy", ready="Unknown")
    cluster.add_node("b", LINUX, "onenth")

    status, output = cluster.run("migrate --all")

    assert cluster.proxy_labels() == {"a": None, "b": "onenth"}
    assert status == 1
    assert "'migrate a'" in output.splitlines()[-1]


def test_roll_back_labels_a_down_node_and_lists_it(cluster: Cluster) -> None:
    cluster.add_node("a", MIGRATED, "onenth", ready="False")
    cluster.add_node("b", MIGRATED, "kube-proxy", "onenth-rollback")
    cluster.add_node("never-migrated", LINUX, "kube-proxy")

    status, output = cluster.run("roll_back --all")

    assert cluster.proxy_labels() == {"a": "kube-proxy", "b": "kube-proxy", "never-migrated": None}
    assert status == 1
    assert "'roll_back a'" in output.splitlines()[-1]


@pytest.mark.parametrize("fate", ["unreachable", "deleted"])
def test_a_node_that_goes_down_midway_does_not_hold_up_the_others(
    cluster: Cluster, fate: str
) -> None:
    cluster.add_node("a", MIGRATED, "onenth")
    cluster.add_node("b", MIGRATED, "kube-proxy", "onenth-rollback")
    process = cluster.start("roll_back --all")
    read_until(process, "a: waiting")

    if fate == "deleted":
        cluster.send("DELETE", "/api/v1/nodes/a")
    else:
        cluster.set_ready("/api/v1/nodes/a", "Unknown")

    status, output = finish(process)
    assert status == 1
    assert "b: done" in output


def test_a_node_that_fails_while_it_is_up_stops_the_migration(cluster: Cluster) -> None:
    cluster.add_node("a", LINUX, "onenth")
    cluster.add_node("b", LINUX, "kube-proxy")
    cluster.set_ready(f"{PODS}/onenth-a", "False")

    status, _ = cluster.run("MIGRATION_TIMEOUT=0; migrate --all")

    assert (status, cluster.proxy_labels()) == (1, {"a": "onenth", "b": None})


def test_a_labeled_node_is_unfinished_while_its_agent_is_terminating(cluster: Cluster) -> None:
    labels = LINUX | {LABEL: "kube-proxy"}
    cluster.add_node("a", labels, "kube-proxy", "onenth", "onenth-rollback")
    cluster.send("DELETE", f"{PODS}/onenth-a")

    status, output = cluster.run("MIGRATION_TIMEOUT=0; roll_back --all")

    assert status == 1
    assert "onenth terminating" in output


def test_migrate_skips_unsupported_nodes(cluster: Cluster) -> None:
    for name, labels in (SUPPORTED | UNSUPPORTED).items():
        cluster.add_node(name, labels, "onenth")

    status, _ = cluster.run("migrate --all")

    assert status == 0
    assert {name for name, label in cluster.proxy_labels().items() if label} == set(SUPPORTED)


def test_a_misspelled_node_name_changes_nothing(cluster: Cluster) -> None:
    cluster.add_node("a", LINUX, "onenth")

    status, _ = cluster.run("migrate a typo")

    assert (status, cluster.proxy_labels()) == (1, {"a": None})


def test_migrate_refuses_to_run_once_the_patch_has_been_reverted(cluster: Cluster) -> None:
    cluster.add_node("a", LINUX, "kube-proxy")
    path = f"{DAEMONSETS}/kube-proxy"
    patched = cluster.send("GET", path)["spec"]
    cluster.send("PATCH", path, {"spec": {"template": {"spec": {"affinity": None}}}})

    status, _ = cluster.run("migrate a")

    cluster.send("PATCH", path, {"spec": patched})
    assert (status, cluster.proxy_labels()) == (1, {"a": None})


def test_pod_on_picks_the_daemonsets_pod_on_the_given_node(cluster: Cluster) -> None:
    for name in "ab":
        cluster.add_node(name, MIGRATED, "kube-proxy", "onenth")

    assert cluster.run("pod_on b") == (0, "pod/onenth-b\n")


def begin_rollout(cluster: Cluster, nodes: int) -> None:
    """Record what the DaemonSet controller would once it has seen onenth's revision ``new``."""
    for number, name in enumerate(("old", "new"), start=1):
        metadata = {
            "name": f"onenth-{name}",
            "labels": {"controller-revision-hash": name},
            "ownerReferences": [owner("onenth")],
        }
        cluster.send("POST", REVISIONS, {"metadata": metadata, "revision": number, "data": {}})
    status = {"observedGeneration": 1, "desiredNumberScheduled": nodes}
    cluster.send("PATCH", f"{DAEMONSETS}/onenth/status", {"status": status})


@pytest.mark.parametrize("shell", ["bash", "zsh"])
def test_finish_rollout_replaces_the_pods_that_a_down_node_holds_up(
    cluster: Cluster, shell: str
) -> None:
    cluster.shell = shell
    cluster.add_node("a", MIGRATED, "onenth", ready="Unknown")
    cluster.add_node("b", MIGRATED, "onenth")
    begin_rollout(cluster, nodes=2)
    process = cluster.start("finish_rollout onenth")

    assert "onenth-b" in read_until(process, "deleted")
    cluster.send("DELETE", f"{PODS}/onenth-b?gracePeriodSeconds=0")
    cluster.add_pod("onenth", "b", revision="new")

    status, output = finish(process)
    assert status == 0
    assert "a: down" in output


def test_finish_rollout_does_not_spread_a_revision_that_fails(cluster: Cluster) -> None:
    cluster.add_node("a", MIGRATED, "onenth", ready="Unknown")
    cluster.add_node("b", MIGRATED, "onenth")
    cluster.add_node("c", MIGRATED)
    cluster.add_pod("onenth", "c", revision="new")
    cluster.set_ready(f"{PODS}/onenth-c", "False")
    begin_rollout(cluster, nodes=3)

    status, _ = cluster.run("MIGRATION_TIMEOUT=0; finish_rollout onenth")

    assert status == 1
    assert "deletionTimestamp" not in cluster.send("GET", f"{PODS}/onenth-b")["metadata"]
