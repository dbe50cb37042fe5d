"""Run kube-proxy as a DaemonSet, from the image that is preloaded on the nodes."""

from __future__ import annotations

import contextlib
import json
from typing import TYPE_CHECKING

import pytest

from e2e.framework.host import by_family
from e2e.framework.kubectl import SYSTEM, Kubectl, Object
from e2e.framework.manifests import pod_spec
from e2e.framework.shell import run
from tests.support.kubeconfig import single_context

if TYPE_CHECKING:
    from collections.abc import Iterator

    from e2e.framework.cluster import Cluster

NAME = "onenth-e2e-kube-proxy"
_CONFIG_DIR = "/var/lib/kube-proxy"
_SERVICE_ACCOUNT_DIR = "/var/run/secrets/kubernetes.io/serviceaccount"
#: Zero tells kube-proxy to leave a setting alone. The nodes are containers that share the test
#: machine's conntrack limits, so kube-proxy must not change those limits.
_CONNTRACK = {"maxPerCore": 0, "min": 0, "tcpEstablishedTimeout": "0s", "tcpCloseWaitTimeout": "0s"}


@contextlib.contextmanager
def kube_proxy(cluster: Cluster, mode: str, node: str | None = None) -> Iterator[None]:
    """Run kube-proxy during the ``with`` block, on ``node`` or by default on every node.

    Its rules stay in the kernel after the DaemonSet is deleted.
    """
    settings = cluster.kubectl.get("-n", SYSTEM, "configmap", "onenth")["data"]
    # kube-proxy rejects a cluster CIDR in an IP family that the cluster doesn't have.
    cidrs = by_family(settings["ONENTH_CLUSTER_CIDR"].split(","))
    objects = _objects(
        image=_image_on_nodes(cluster.kubectl),
        api_server=settings["ONENTH_API_SERVER"],
        cluster_cidr=",".join(cidrs[family] for family in cluster.families),
        mode=mode,
    )
    if node:
        pod_spec(objects)["nodeSelector"] = {"kubernetes.io/hostname": node}
    cluster.kubectl.apply(objects)
    try:
        cluster.kubectl.wait_rolled_out(f"daemonset/{NAME}", SYSTEM)
        yield
    finally:
        cluster.kubectl.delete(objects)


@contextlib.contextmanager
def kubeadm_kube_proxy(cluster: Cluster, mode: str) -> Iterator[None]:
    """Have kubeadm install its kube-proxy add-on in a kind cluster during the ``with`` block."""
    control_plane = cluster.node_command(cluster.nodes[-1].name)
    proxy_config = {
        "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
        "kind": "KubeProxyConfiguration",
        "mode": mode,
        "iptables": {"minSyncPeriod": "1s"},  # as in kind's own configuration
        "conntrack": _CONNTRACK,
    }
    cluster_config = run(*control_plane, "cat", "/kind/kubeadm.conf").stdout
    install = ("kubeadm", "init", "phase", "addon", "kube-proxy", "--config=/dev/stdin")
    run(*control_plane, *install, stdin=f"{cluster_config}\n---\n{json.dumps(proxy_config)}\n")
    try:
        cluster.kubectl.wait_rolled_out("daemonset/kube-proxy", SYSTEM)
        yield
    finally:
        options = ("--ignore-not-found", "--cascade=foreground")
        cluster.kubectl("-n", SYSTEM, "delete", "daemonset,configmap", "kube-proxy", *options)


def _image_on_nodes(kubectl: Kubectl) -> str:
    for node in kubectl.items("nodes"):
        for image in node["status"].get("images", ()):
            for name in image.get("names") or ():
                if "/kube-proxy" in name and "@" not in name:
                    return str(name)
    pytest.fail("no node has a kube-proxy image; pull one onto the nodes first")


def _objects(*, image: str, api_server: str, cluster_cidr: str, mode: str) -> list[Object]:
    """Return kube-proxy's ServiceAccount, ClusterRoleBinding, ConfigMap and DaemonSet."""
    meta = {"name": NAME, "namespace": SYSTEM}
    return [
        {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": meta},
        {
            "apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRoleBinding",
            "metadata": {"name": NAME},
            "roleRef": {
                "apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole",
                "name": "system:node-proxier",
            },
            "subjects": [{"kind": "ServiceAccount", **meta}],
        },
        {
            "apiVersion": "v1", "kind": "ConfigMap", "metadata": meta,
            "data": {
                "config.conf": json.dumps(_configuration(cluster_cidr, mode)),
                "kubeconfig.conf": json.dumps(_kubeconfig(api_server)),
            },
        },
        _daemonset(image),
    ]  # fmt: skip


def _configuration(cluster_cidr: str, mode: str) -> Object:
    return {
        "apiVersion": "kubeproxy.config.k8s.io/v1alpha1", "kind": "KubeProxyConfiguration",
        "clientConnection": {"kubeconfig": f"{_CONFIG_DIR}/kubeconfig.conf"},
        "mode": mode,
        "clusterCIDR": cluster_cidr,
        "conntrack": _CONNTRACK,
    }  # fmt: skip


def _kubeconfig(api_server: str) -> Object:
    cluster = {"server": api_server, "certificate-authority": f"{_SERVICE_ACCOUNT_DIR}/ca.crt"}
    return single_context(cluster=cluster, user={"tokenFile": f"{_SERVICE_ACCOUNT_DIR}/token"})


def _daemonset(image: str) -> Object:
    labels = {"app": NAME}
    container = {
        "name": "kube-proxy", "image": image, "imagePullPolicy": "IfNotPresent",
        "command": [
            "/usr/local/bin/kube-proxy", f"--config={_CONFIG_DIR}/config.conf",
            "--hostname-override=$(NODE_NAME)",
        ],
        "env": [{"name": "NODE_NAME", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}],
        # Match onenth's CPU request, so that both get the same CPU share on a busy node.
        "resources": {"requests": {"cpu": "100m"}},
        "securityContext": {"privileged": True},
        "volumeMounts": [
            {"name": "config", "mountPath": _CONFIG_DIR},
            {"name": "xtables-lock", "mountPath": "/run/xtables.lock"},
            {"name": "lib-modules", "mountPath": "/lib/modules", "readOnly": True},
        ],
    }  # fmt: skip
    spec = {
        "serviceAccountName": NAME, "hostNetwork": True, "dnsPolicy": "Default",
        "priorityClassName": "system-node-critical", "tolerations": [{"operator": "Exists"}],
        "containers": [container],
        "volumes": [
            {"name": "config", "configMap": {"name": NAME}},
            {
                "name": "xtables-lock",
                "hostPath": {"path": "/run/xtables.lock", "type": "FileOrCreate"},
            },
            {"name": "lib-modules", "hostPath": {"path": "/lib/modules"}},
        ],
    }  # fmt: skip
    return {
        "apiVersion": "apps/v1", "kind": "DaemonSet",
        "metadata": {"name": NAME, "namespace": SYSTEM},
        "spec": {
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": spec},
        },
    }  # fmt: skip
