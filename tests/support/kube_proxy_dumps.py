"""Paths to kube-proxy's rule dumps, and to the manifests that produced them."""

from tests.support.paths import DATA

KUBE_PROXY_DUMPS = DATA / "kube-proxy"


#: With these arguments, an onenth command sees the same Services and node settings that kube-proxy
#: did when the dumps were recorded.
SERVICES = (
    *("-f", str(KUBE_PROXY_DUMPS / "objects.yaml")),
    *("--node-name", "node-1", "--cluster-cidr", "10.64.0.0/16"),
)
