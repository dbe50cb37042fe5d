"""Build the DNS names of Services, and work out which DNS server a pod uses.

Source: https://kubernetes.io/docs/concepts/services-networking/dns-pod-service/
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from agent.plugin.objects.pod_object import PodObject, ips_by_family
from agent.state.addresses import parse_ip

if TYPE_CHECKING:
    from collections.abc import Sequence

    from agent.diagnostics.checks.explain_target import ExplainTarget
    from agent.plugin.objects.kubelet_dns import KubeletDns

#: The name of the cluster DNS Service under kubeadm and most providers.
DNS_SERVICE = "kube-system/kube-dns"
#: The DNS Service has this label even where it isn't named kube-dns, as in RKE2 and Kubespray.
DNS_LABEL = "k8s-app=kube-dns"
#: Services that can be reached without DNS, because the kubelet passes their IPs to pods.
_KNOWN_BY_ADDRESS = ("default/kubernetes", DNS_SERVICE)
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


def connects_by_address(pod: PodObject, target: ExplainTarget) -> bool:
    """Return whether the pod can be assumed to reach ``target`` by IP, without cluster DNS.

    This is only assumed for a pod that uses its node's resolver, and only in two cases:

    - The pod is a cluster component. Such pods avoid cluster DNS on purpose: they must start before
      DNS is available, and CoreDNS must not query itself.
    - The target is the API server or the DNS Service, whose IPs the kubelet gives to pods. If the
      user gave the target as an FQDN, however, we assume that the pod needs to resolve that name.
    """
    needs_no_name = target.service in _KNOWN_BY_ADDRESS and not target.domain
    return uses_node_resolver(pod) and (pod.is_cluster_component or needs_no_name)


def first_dns_server(pod: PodObject, kubelet: KubeletDns, dns_ips: Sequence[str]) -> str:
    """Return the IP of the pod's first DNS server, or an empty string if it is unknown.

    Don't call this for a pod that uses its node's resolver. If the kubelet's ``clusterDNS`` setting
    is unknown, it is assumed to be ``dns_ips``, the cluster IPs of the DNS Service.
    """
    servers = kubelet.servers or dns_ips
    if pod.spec.dns_policy == "None":
        servers = pod.spec.dns_config.nameservers or ()
    return next(iter(ips_by_family(servers).values()), "")
