"""Recognize the IP sets of kube-proxy's ipvs mode.

iptables mode takes them as the sign that ipvs mode's chains may exist, and removes those chains.
``agent.migration.ipvs`` then removes the sets.
"""

from agent.addresses import Family
from agent.linux import ip_sets

#: The name of each of kube-proxy's IP sets is ``KUBE-`` (``KUBE-6-`` for IPv6) and one of these.
#: Looking them up is quicker than listing all sets, of which session affinity can make thousands.
_SUFFIXES = (
    "CLUSTER-IP",
    "EXTERNAL-IP",
    "EXTERNAL-IP-LOCAL",
    "HEALTH-CHECK-NODE-PORT",
    "IPVS-IPS",
    "LOAD-BALANCER",
    "LOAD-BALANCER-FW",
    "LOAD-BALANCER-LOCAL",
    "LOAD-BALANCER-SOURCE-CIDR",
    "LOAD-BALANCER-SOURCE-IP",
    "LOOP-BACK",
    "NODE-PORT-LOCAL-SCTP-HASH",
    "NODE-PORT-LOCAL-TCP",
    "NODE-PORT-LOCAL-UDP",
    "NODE-PORT-SCTP-HASH",
    "NODE-PORT-TCP",
    "NODE-PORT-UDP",
)
#: kube-proxy cuts a longer name to the kernel's limit.
_MAX_NAME_CHARS = 31


def ipvs_set_names(family: Family) -> list[str]:
    """Return the names of kube-proxy's IP sets. Raises KernelError if they can't be looked up."""
    prefix = "KUBE-" if family is Family.V4 else "KUBE-6-"
    return ip_sets.existing([(prefix + suffix)[:_MAX_NAME_CHARS] for suffix in _SUFFIXES])
