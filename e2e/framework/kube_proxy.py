"""Run kubeadm's kube-proxy add-on in a kind cluster."""

import contextlib
import json
from collections.abc import Iterator

import yaml

from e2e.framework.cluster import Cluster
from e2e.framework.kubectl import SYSTEM, Object
from e2e.framework.manifests import pod_spec
from e2e.framework.shell import run

#: Zero tells kube-proxy to leave a setting alone. The nodes are containers that share the test
#: machine's conntrack limits, so kube-proxy must not change those limits.
_CONNTRACK = {"maxPerCore": 0, "min": 0, "tcpEstablishedTimeout": "0s", "tcpCloseWaitTimeout": "0s"}


@contextlib.contextmanager
def kube_proxy(cluster: Cluster, mode: str, node: str | None = None) -> Iterator[None]:
    """Run kube-proxy during the ``with`` block, on ``node`` or by default on every node.

    Its rules stay in the kernel after the DaemonSet is deleted.
    """
    objects = _addon_objects(cluster, mode)
    spec = pod_spec(objects)
    # Match onenth's CPU request, so that both get the same CPU share on a busy node.
    spec["containers"][0]["resources"] = {"requests": {"cpu": "100m"}}
    if node:
        spec["nodeSelector"]["kubernetes.io/hostname"] = node

    manifest = yaml.safe_dump_all(objects)
    cluster.kubectl("create", "--filename=-", stdin=manifest)
    try:
        cluster.kubectl.wait_rolled_out("daemonset/kube-proxy", SYSTEM)
        yield
    finally:
        options = ("--ignore-not-found", "--cascade=foreground")
        cluster.kubectl("delete", "--filename=-", *options, stdin=manifest)


def _addon_objects(cluster: Cluster, mode: str) -> list[Object]:
    """Return the objects that kubeadm would create for kube-proxy in this cluster."""
    control_plane = cluster.node_command(cluster.nodes[-1].name)
    proxy_config = {
        "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
        "kind": "KubeProxyConfiguration",
        "mode": mode,
        "iptables": {"minSyncPeriod": "1s"},  # as in kind's own configuration
        "conntrack": _CONNTRACK,
    }
    cluster_config = run(*control_plane, "cat", "/kind/kubeadm.conf").stdout
    config = f"{cluster_config}\n---\n{json.dumps(proxy_config)}\n"
    kubeadm = ("kubeadm", "init", "phase", "addon", "kube-proxy", "--print-manifest")
    manifest = run(*control_plane, *kubeadm, "--config=/dev/stdin", stdin=config).stdout
    return [obj for obj in yaml.safe_load_all(manifest) if obj]
