"""Generates kube-proxy's ConfigMap with the real kubeadm, as kind and minikube do."""

import functools
import subprocess
import tempfile

import yaml

from tests.support import programs

#: The KubeProxyConfiguration fields that kind and minikube pass to kubeadm.
KIND = "iptables: {minSyncPeriod: 1s}\nconntrack: {maxPerCore: 0}\n"
MINIKUBE = """
metricsBindAddress: 0.0.0.0:10249
conntrack: {maxPerCore: 0, tcpEstablishedTimeout: 0s, tcpCloseWaitTimeout: 0s}
"""


@functools.cache
def kube_proxy_files(
    fields: str = "", *, api_server: str = "127.0.0.1:6443", node_ip: str = "192.0.2.1"
) -> dict[str, str]:
    """Return the ConfigMap's data for a cluster whose pod CIDR is 10.244.0.0/16.

    Args:
        fields: YAML with the KubeProxyConfiguration fields that the administrator has set.
        api_server: The ``host:port`` to put in the kubeconfig.
        node_ip: The control plane's address, from which kubeadm derives ``bindAddress``.
    """
    kubeadm = programs.require("kubeadm")
    version = subprocess.check_output([kubeadm, "version", "--output=short"], text=True)
    documents = [
        {
            "apiVersion": "kubeadm.k8s.io/v1beta4",
            "kind": "InitConfiguration",
            "localAPIEndpoint": {"advertiseAddress": node_ip},
            "nodeRegistration": {"name": "control-plane", "criSocket": "unix:///run/cri.sock"},
        },
        {
            "apiVersion": "kubeadm.k8s.io/v1beta4",
            "kind": "ClusterConfiguration",
            "kubernetesVersion": version.strip(),  # otherwise kubeadm looks it up online
            "controlPlaneEndpoint": api_server,
            "networking": {"podSubnet": "10.244.0.0/16"},
        },
        {
            "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
            "kind": "KubeProxyConfiguration",
            **(yaml.safe_load(fields) or {}),
        },
    ]
    command = [kubeadm, "init", "phase", "addon", "kube-proxy"]
    with tempfile.NamedTemporaryFile("w", encoding="utf-8") as config:
        yaml.safe_dump_all(documents, config)
        config.flush()
        output = subprocess.check_output(
            [*command, "--print-manifest", "--config", config.name], timeout=60
        )
    objects = yaml.load_all(output, yaml.CSafeLoader)
    return next(dict(obj["data"]) for obj in objects if obj["kind"] == "ConfigMap")
