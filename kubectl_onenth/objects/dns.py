"""Build the DNS names of Services, and work out which DNS server a pod uses.

Source: https://kubernetes.io/docs/concepts/services-networking/dns-pod-service/
"""

import re
from collections.abc import Sequence

import msgspec

from agent.addresses import parse_ip
from agent.proxy.cluster.objects import Struct
from kubectl_onenth.objects.pod_object import PodObject

#: The name of the cluster DNS Service under kubeadm and most providers.
DNS_SERVICE = "kube-system/kube-dns"
#: The DNS Service has this label even where it isn't named kube-dns, as in RKE2 and Kubespray.
DNS_LABEL = "k8s-app=kube-dns"
#: A lowercase DNS name that is safe to pass as a command-line argument.
_VALID_NAME = re.compile(r"(?=.{1,253}$)[a-z0-9_][a-z0-9_-]{0,62}(\.[a-z0-9_-]{1,63})*")


def is_dns_name(name: str) -> bool:
    """Return whether ``name`` is a lowercase DNS name with no trailing dot, and not an IP."""
    return bool(_VALID_NAME.fullmatch(name)) and not parse_ip(name)


def short_name(service: str) -> str:
    """Return ``name.namespace`` for ``namespace/name``."""
    namespace, _, name = service.partition("/")
    return f"{name}.{namespace}"


def full_name(service: str, domain: str) -> str:
    """Return ``name.namespace.svc.domain`` for ``namespace/name``."""
    return f"{short_name(service)}.svc.{domain}"


def uses_node_resolver(pod: PodObject) -> bool:
    """Return whether the pod's dnsPolicy gives it the node's resolver instead of cluster DNS."""
    policy = pod.spec.dns_policy
    return policy == "Default" or (pod.spec.host_network and policy == "ClusterFirst")


def configured_dns_servers(pod: PodObject | None, kubelet: KubeletDns) -> Sequence[str]:
    """Return the DNS servers of ``pod``, or of a typical pod if it is None. Empty if unknown."""
    if pod and pod.spec.dns_policy == "None":
        return pod.spec.dns_config.nameservers or ()
    return kubelet.servers or ()


class KubeletDns(Struct, frozen=True):
    """The DNS servers and cluster domain that a kubelet gives its pods; None or "" if unknown."""

    servers: list[str] | None = msgspec.field(default=None, name="clusterDNS")
    cluster_domain: str = ""

    @property
    def domain(self) -> str:
        """The cluster domain without leading or trailing dots, defaulting to ``cluster.local``."""
        return self.cluster_domain.strip(".") or "cluster.local"
